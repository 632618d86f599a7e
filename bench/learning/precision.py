"""Compares what five programs learn in bf16 and in f32, in short runs of SmolLM2-135M-Instruct that are paired by seed.

Each run is kept in DIR, so the script continues where it was interrupted.
"""

import argparse
import json
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, stdev

from bench.common.measuring import ROOT, print_table

from .sweeps import evaluations, outcome, rlhf

DRIFT_WARNING = "R404"


@dataclass(frozen=True)
class Comparison:
    params: tuple[str, ...]
    # A metric of the evaluations.
    held_out: str


COMPARISONS = {
    "sft": Comparison(("steps=10", "held_rows=32"), "held_nll"),
    "dpo": Comparison(("steps=10", "held_rows=32"), "held_margin"),
    "grpo": Comparison(("steps=8", "batch=2"), "accuracy"),
    "distill": Comparison(("steps=6", "batch=4", "group=2", "held_rows=32", "teacher_at=teacher/policy"), "held_kl"),
    "ppo": Comparison(("steps=6", "batch=2", "task=sums", "score=task"), "accuracy"),
}


def train(folder: Path, name: str, *words: str) -> Path:
    if not outcome(folder / name).get("completed"):
        rlhf("run", *words, "--threads=1", "--quiet", "--continue", f"--out={name}", cwd=folder)
    return folder / name


def has_drifted(run: Path) -> bool:
    file = run / "diagnostics.jsonl"
    return file.exists() and any(json.loads(line)["code"] == DRIFT_WARNING for line in file.read_text().splitlines())


def row(program: str, folder: Path, seeds: range) -> list[object]:
    comparison = COMPARISONS[program]
    if program == "distill":
        train(folder, "teacher", "sft", "steps=20", "held=none", "--dtype=f32")

    def runs(dtype: str) -> list[Path]:
        words = [program, *comparison.params, f"--dtype={dtype}", "--no-save"]
        return [train(folder, f"{program}-{dtype}-{seed}", *words, f"--seed={seed}") for seed in seeds]

    f32, bf16 = runs("f32"), runs("bf16")
    before = mean(evaluations(run)[0][comparison.held_out] for run in f32)
    exact, rounded = ([evaluations(run)[-1][comparison.held_out] for run in side] for side in (f32, bf16))
    differences = [ours - theirs for ours, theirs in zip(rounded, exact, strict=True)]
    figures = [before, mean(exact), mean(rounded), mean(differences), stdev(differences) / len(seeds) ** 0.5]
    return [program, comparison.held_out, *(f"{figure:.4f}" for figure in figures), sum(map(has_drifted, bf16))]


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench/precision", description=__doc__)
    parser.add_argument("programs", nargs="*", metavar="PROGRAM", default=list(COMPARISONS), help="by default all five")
    parser.add_argument("--first-seed", type=int, default=0, help="the first of five seeds (default: %(default)s)")
    parser.add_argument("--from", dest="folder", type=Path, default=ROOT / "runs/precision", metavar="DIR")
    options = parser.parse_args()

    options.folder.mkdir(parents=True, exist_ok=True)
    seeds = range(options.first_seed, options.first_seed + 5)
    heading = ["program", "held out", "before", "f32", "bf16", "difference", "standard error", "drift warnings"]
    print_table([heading, *(row(program, options.folder.resolve(), seeds) for program in options.programs)])


if __name__ == "__main__":
    main()
