"""Measures whether training on preferences gives more correct answers, for two tables of docs/results/learning.md.

`dpo` trains on 300 pairs of a correct and a wrong sum. `ppo` runs `sft`, `reward` and `ppo` in that order. Every policy is
judged on the 64 held-out sums. Runs that are complete in DIR are read instead of done again.
"""

import argparse
import json
from collections.abc import Sequence
from math import sqrt
from pathlib import Path
from statistics import mean, stdev

from bench.common.measuring import ROOT

from .sweeps import evaluations, outcome, rlhf

BASE = "HuggingFaceTB/SmolLM2-135M-Instruct"
PAIRS = 300
DPO_SETTINGS = ["", "sft_weight=1", "lora=16 epochs=2", "lora=16 epochs=2 sft_weight=1"]
# The second limit tells longer responses from wrong ones.
DPO_LIMITS = (16, 96)
PPO_SETTINGS = ["", "lr=4e-6"]
MEASURES = ("greedy", "sampled")

# For each of `MEASURES`, the accuracy on each held-out prompt.
Accuracies = dict[str, list[float]]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench/preferences", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("table", choices=["dpo", "ppo"])
    parser.add_argument("--seeds", type=int, default=5, help="runs of the three stages (default: %(default)s)")
    parser.add_argument("--from", dest="folder", type=Path, default=ROOT / "runs/preferences", metavar="DIR")
    options = parser.parse_args()

    folder = options.folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    print("\n".join(dpo_table(folder) if options.table == "dpo" else ppo_table(folder, options.seeds)))


def dpo_table(folder: Path) -> list[str]:
    for name in ("pairs.jsonl", "pairs.held.jsonl"):
        rows = (ROOT / "algorithms/data" / name).read_text().splitlines(keepends=True)
        wrong_sums = [row for row in rows if "=" in json.loads(row)["rejected"]]
        (folder / name).write_text("".join(wrong_sums[:PAIRS]))
    before = {limit: judge(folder, BASE, f"base-{limit}", seed=0, limit=limit) for limit in DPO_LIMITS}

    header = "| settings | `held_accuracy` | `held_chosen_logp` | tokens | greedy | gain | sampled | gain |"
    lines = [header, "|---" * 8 + "|"]
    for settings in DPO_SETTINGS:
        name = run_name("dpo", settings)
        params = ["pairs=pairs.jsonl", "held=pairs.held.jsonl", *settings.split()]
        run(folder, name, "dpo", *params)

        first, *_, last = evaluations(folder / name)
        logged = [f"{first[metric]:.2f} → {last[metric]:.2f}" for metric in ("held_accuracy", "held_chosen_logp")]
        for limit in DPO_LIMITS:
            after = judge(folder, name, f"{name}-{limit}", seed=0, limit=limit)
            lines.append(table_row(label(settings), *logged, str(limit), *changes([before[limit]], [after])))
    return lines


def ppo_table(folder: Path, seeds: int) -> list[str]:
    before = []
    after: dict[str, list[Accuracies]] = {settings: [] for settings in PPO_SETTINGS}
    for seed in range(seeds):
        # The defaults of `ppo` look in `runs/` of the working directory.
        stages = folder / f"seed-{seed}"
        stages.mkdir(exist_ok=True)
        run(stages, "runs/sft", "sft", f"--seed={seed}")
        run(stages, "runs/reward", "reward", "base=runs/sft/policy", f"--seed={seed}")
        before.append(judge(stages, "runs/sft", "sft", seed))

        for settings, judged in after.items():
            name = run_name("ppo", settings)
            run(stages, f"runs/{name}", "ppo", *settings.split(), f"--seed={seed}")
            judged.append(judge(stages, f"runs/{name}", name, seed))

    rows = {str(seed): slice(seed, seed + 1) for seed in range(seeds)}
    rows |= {f"0 to {count - 1}": slice(count) for count in (3, seeds) if 1 < count <= seeds}
    lines = ["| `ppo` | seeds | greedy | gain | sampled | gain |", "|---" * 6 + "|"]
    for settings, judged in after.items():
        lines += [table_row(label(settings), row, *changes(before[part], judged[part])) for row, part in rows.items()]
    return lines


def run(folder: Path, out: str, program: str | Path, *arguments: str) -> None:
    if not outcome(folder / out).get("completed"):
        rlhf("run", program, *arguments, "--dtype=f32", "--continue", "--out", out, cwd=folder)


def judge(folder: Path, policy: str, name: str, seed: int, limit: int = 16) -> Accuracies:
    """Evaluates a policy. The result is kept, so that its weights may be deleted."""
    out = f"judged/{name}"
    file = folder / out / "eval-rows/0.jsonl"
    if not file.exists():
        program = ROOT / "bench/learning/true_accuracy.rlhf"
        run(folder, out, program, f"base={policy}", f"limit={limit}", f"--seed={seed}", "--iterations=0")

    rows = sorted(map(json.loads, file.read_text().splitlines()), key=lambda row: int(row["row"]))
    return {measure: [row["metrics"][measure] for row in rows] for measure in MEASURES}


def changes(before: Sequence[Accuracies], after: Sequence[Accuracies]) -> list[str]:
    """Two cells per measure: its means over some runs, and the gain with its paired standard error.

    All runs answer the same prompts. So each prompt is averaged over the runs, and counts once in the error.
    """
    cells = []
    for measure in MEASURES:
        old, new = (
            [mean(values) for values in zip(*(run[measure] for run in runs), strict=True)] for runs in (before, after)
        )
        gains = [b - a for a, b in zip(old, new, strict=True)]
        cells += [f"{mean(old):.2f} → {mean(new):.2f}", f"{mean(gains):+.3f} ± {stdev(gains) / sqrt(len(gains)):.3f}"]
    return cells


def run_name(program: str, settings: str) -> str:
    return "-".join([program, *settings.split()]).replace("=", "")


def label(settings: str) -> str:
    return f"`{settings}`" if settings else "defaults"


def table_row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


if __name__ == "__main__":
    main()
