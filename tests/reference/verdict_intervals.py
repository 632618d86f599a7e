"""Computes with SciPy the intervals that a verdict must give for the rows of tests/stored/sweep-0.4.0.

Run it in any environment with `pip install scipy`, and commit the file `intervals.json` that it writes there.
"""

import json
from pathlib import Path

import numpy
from numpy.typing import NDArray
from scipy import stats

SWEEP = Path(__file__).resolve().parents[1] / "stored/sweep-0.4.0"

Scores = NDArray[numpy.float64]
Interval = tuple[float, float]


def scores(runs: list[str]) -> Scores:
    """The held-out reward of each run on each prompt, of shape [seeds, prompts]."""
    files = [(SWEEP / run / "eval-rows/3.jsonl").read_text().splitlines() for run in runs]
    return numpy.array([[json.loads(line)["metrics"]["held_reward"] for line in lines] for lines in files])


def over_prompts(baseline: Scores, variant: Scores, level: float) -> Interval:
    return tuple(stats.ttest_rel(variant[0], baseline[0]).confidence_interval(level))


def over_seeds_and_prompts(baseline: Scores, variant: Scores, level: float) -> Interval:
    """The interval of a two-way analysis of variance with random effects, or the seeds' t interval if that is wider."""
    differences = variant - baseline
    seeds, prompts = differences.shape
    by_seed = differences.mean(axis=1)
    by_prompt = differences.mean(axis=0)
    residuals = differences - by_seed[:, None] - by_prompt + differences.mean()
    residual_square = (residuals**2).sum() / ((seeds - 1) * (prompts - 1))

    of_seeds = stats.sem(by_seed) ** 2
    of_prompts = max(stats.sem(by_prompt) ** 2 - residual_square / differences.size, 0)
    freedom = (of_seeds + of_prompts) ** 2 / (of_seeds**2 / (seeds - 1) + of_prompts**2 / (prompts - 1))
    low, high = stats.t.interval(level, freedom, differences.mean(), (of_seeds + of_prompts) ** 0.5)

    of_seeds_alone = stats.ttest_1samp(by_seed, 0).confidence_interval(level)
    return min(low, of_seeds_alone.low), max(high, of_seeds_alone.high)


def comparison(*variants: list[str]) -> dict[str, object]:
    baseline, *others = map(scores, variants)
    level = 1 - 0.05 / len(others)
    # A single run of the baseline is subtracted from each seed of a variant.
    intervals = [
        (over_seeds_and_prompts if len(other) > 1 else over_prompts)(baseline, other, level) for other in others
    ]
    return {"runs": [run for variant in variants for run in variant], "intervals": intervals}


def main() -> None:
    slow, fast = ([f"lr={rate}/seed-{seed}" for seed in range(3)] for rate in ("1e-3", "3e-3"))
    comparisons = [
        comparison(slow[:1], fast[:1]),
        comparison(slow[1:], fast[1:]),
        comparison(slow, fast),
        comparison(slow[:1], fast),
        # A run that is named twice is a variant of its own.
        comparison(slow[1:2], fast[1:2], fast[1:2]),
    ]
    (SWEEP / "intervals.json").write_text(json.dumps(comparisons, indent=1) + "\n")


if __name__ == "__main__":
    main()
