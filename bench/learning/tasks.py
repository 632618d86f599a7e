"""Trains the shipped programs on public tasks with three seeds each, for a table of docs/results/learning.md.

Runs that are complete in DIR/NAME are read instead of done again. The exit code is 1 if a gain is at most three
standard errors.
"""

import argparse
import sys
from math import hypot
from pathlib import Path

from bench.common.measuring import ROOT

from .sweeps import evaluations, local, outcome, rlhf

DTYPES = {"sentiment": "f32", "family": "f32", "calculator": "bf16", "digits": "f32"}
SEEDS = 3


def row(name: str, seed: int, run: Path) -> tuple[str, bool]:
    """A line of the table, and whether the gain is significant."""
    before, *_, after = evaluations(run)
    gain = after["held_reward"] - before["held_reward"]
    # Both evaluations read the same rows. Treating them as independent overestimates the error if they correlate.
    error = hypot(before["standard_error"], after["standard_error"])
    scores = f"{before['held_reward']:.2f} | {after['held_reward']:.2f} | {gain:+.2f} ± {error:.3f}"
    return f"| `{name}` | {seed} | {scores} | {outcome(run)['seconds'] / 60:.1f} |", gain > 3 * error


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", default=list(DTYPES), help=", ".join(DTYPES))
    parser.add_argument("--from", dest="source", type=Path, default=ROOT / "runs/tasks", metavar="DIR")
    parser.add_argument("--sst2", type=Path, metavar="DIR", help="a local copy of SST-2, instead of the hub's")
    parser.add_argument("--svamp", type=Path, metavar="DIR", help="a local copy of SVAMP, instead of the hub's")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in DTYPES]:
        parser.error(f"NAME is one of {', '.join(DTYPES)}, not {unknown[0]}")

    rows = []
    for name in options.names:
        folder = options.source / name
        runs = [folder / f"seed-{seed}" for seed in range(SEEDS)]
        data = local({"sentiment": options.sst2, "calculator": options.svamp}.get(name))
        flags = ["--seeds", str(SEEDS), "--dtype", DTYPES[name], "--no-save"]
        rlhf("sweep", ROOT / f"algorithms/{name}.rlhf", *data, *flags, "--out", folder)
        rows += [row(name, seed, run) for seed, run in enumerate(runs)]
    print("| program | seed | held out, before | after | gain ± standard error | minutes |\n|---|---|---|---|---|---|")
    print("\n".join(line for line, _ in rows))
    return 0 if all(significant for _, significant in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
