"""Trains shipped programs with their defaults on several seeds, for the tables of docs/results/learning.md.

Each program is a sweep in DIR/NAME, so the script continues where it was interrupted. The bands of each sweep are written to
docs/results/curves/NAME.svg. Programs that start from other runs read the first seed of `sft` and of `reward`.
"""

import argparse
import json
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.common.measuring import ROOT

from .sweeps import rlhf


@dataclass(frozen=True)
class Table:
    """Programs that log the same figures."""

    programs: Sequence[str]
    # A metric of the training iterations.
    training: str
    # A metric of the evaluations.
    held_out: str


RULE = ["grpo", "dr_grpo", "dapo", "gspo", "cispo", "dppo", "gdpo", "rloo", "remax", "reinforce_pp", "vineppo", "raft"]
# In the order in which they depend on each other.
TABLES = [
    Table(["sft"], "nll", "accuracy"),
    Table(["reward", "dpo", "ipo", "kto"], "loss", "held_accuracy"),
    Table(["orpo", "simpo"], "loss", "held_margin"),
    Table([*RULE, "async_grpo", "replay_grpo", "ttrl", "online_dpo", "retry", "guess", "gigpo"], "reward", "accuracy"),
    Table(["treepo", "prefix_rft"], "reward", "accuracy"),
    Table(["distill"], "reverse_kl", "accuracy"),
    Table(["opsd"], "right", "accuracy"),
    Table(["ppo"], "score", "accuracy"),
]
NAMES = [name for table in TABLES for name in table.programs]
SAVED = ("sft", "reward")


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench/curves", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="NAME", default=NAMES, help="programs (default: all)")
    parser.add_argument("--seeds", type=int, default=3, help="runs of each program (default: %(default)s)")
    parser.add_argument("--dtype", choices=["f32", "bf16"], default="f32", help="of all models (default: %(default)s)")
    parser.add_argument("--threads", type=int, help="threads of each run (default: all cores)")
    parser.add_argument("--from", dest="folder", type=Path, default=ROOT / "runs/curves", metavar="DIR")
    options = parser.parse_args()
    if unknown := sorted(set(options.names) - set(NAMES)):
        parser.error(f"no curve is taken of {', '.join(unknown)}; choose from {', '.join(NAMES)}")
    folder = options.folder.resolve()
    (folder / "runs").mkdir(parents=True, exist_ok=True)
    for name in ("sft", "reward"):
        # Where the defaults of `ppo` and `distill` look.
        if not (folder / "runs" / name).is_symlink():
            (folder / "runs" / name).symlink_to(f"../{name}/seed-0")
    flags = ["--dtype", options.dtype, *(["--threads", str(options.threads)] if options.threads else [])]
    lines = []
    for table in TABLES:
        if names := [name for name in table.programs if name in options.names]:
            lines += ["", f"| program | `{table.training}`, first | last | held out, before | after, by seed |"]
            lines += ["|---|---|---|---|---|", *(row(table, name, folder, options.seeds, flags) for name in names)]
    print("\n".join(lines))


def row(table: Table, name: str, folder: Path, seeds: int, flags: list[str]) -> str:
    params = ["base=runs/sft/policy"] if name == "reward" else []
    saving = [] if name in SAVED else ["--no-save"]
    summary = sweep(folder, ROOT / f"algorithms/{name}.rlhf", name, [*params, *saving, *flags, "--seeds", str(seeds)])
    shutil.copyfile(folder / name / "curves.svg", ROOT / f"docs/results/curves/{name}.svg")
    before, after = (summary["evals"][table.held_out][end]["values"] for end in ("first", "last"))
    first, last = (summary["steps"][table.training][end]["mean"] for end in ("first", "last"))
    held_out = f"{sum(before) / len(before):.2f} | {', '.join(f'{x:.2f}' for x in after)}"
    return f"| [{name}](curves/{name}.svg) | {first:.2f} | {last:.2f} | {held_out} |"


def sweep(folder: Path, program: Path, out: str, arguments: list[str]) -> Any:
    """Completes a sweep of one variant, and returns that variant's summary."""
    rlhf("sweep", program, *arguments, "--out", out, "--quiet", cwd=folder)
    return json.loads((folder / out / "summary.json").read_text())["variants"][0]


if __name__ == "__main__":
    main()
