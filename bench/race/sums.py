"""Trains the shipped `grpo` with its defaults, and TRL's GRPOTrainer with the same settings, until a reward is reached.

The target is a mean training reward over five iterations. No sum comes twice, so that reward is one of unseen prompts.
Each side shuffles the sums itself. Times are measured by this script, and exclude rlhf's evaluations.
"""

import argparse
import os
from collections.abc import Callable
from contextlib import closing
from dataclasses import asdict, dataclass
from functools import partial
from math import inf
from pathlib import Path
from statistics import mean

from bench.common.measuring import (
    RESULTS_HELP,
    ROOT,
    THREADS,
    Child,
    Json,
    Results,
    Spread,
    print_table,
    rlhf_run,
    say,
    scratch,
)
from bench.common.trl_process import trl_run

DTYPES = ["f32", "bf16"]
PRECISIONS = ["f32", "bf16 autocast", "bf16 weights"]
WINDOW = 5


@dataclass(frozen=True)
class SumsRace:
    """One seed's race."""

    base: str
    seed: int
    target: float


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench/run --race-sums", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--dtype", nargs="+", choices=DTYPES, default=DTYPES, help="rlhf's dtypes (default: both)")
    parser.add_argument("--trl", nargs="+", choices=PRECISIONS, default=PRECISIONS, help="TRL's (default: all)")
    parser.add_argument("--target", type=float, default=0.6, help="the reward to reach (default: %(default)s)")
    parser.add_argument("--seeds", type=int, default=3, help="runs of each side (default: %(default)s)")
    parser.add_argument("--results", type=Path, metavar="DIR", help=RESULTS_HELP)
    options = parser.parse_args()
    if options.seeds < 1:
        parser.error("--seeds must be at least 1")
    os.environ["OMP_NUM_THREADS"] = str(THREADS)

    sides: dict[str, Callable[[SumsRace], Json]] = {f"rlhf {dtype}": partial(rlhf, dtype) for dtype in options.dtype}
    sides |= {f"TRL {precision}": partial(trl, precision) for precision in options.trl}
    results = Results(options.results)
    runs: dict[str, list[Json]] = {name: [] for name in sides}
    for seed in range(options.seeds):
        race = SumsRace(os.environ["RLHF_SMOLLM2"], seed, options.target)
        for name, side in sides.items():
            runs[name].append(results.get(f"sums {name} seed {seed}", asdict(race), partial(side, race)))
    print(f"seeds: {options.seeds}; the target is a mean reward of {options.target} over {WINDOW} iterations")
    show(runs)


def rlhf(dtype: str, race: SumsRace) -> Json:
    with scratch() as folder:
        flags = {"seed": race.seed, "dtype": dtype, "threads": THREADS, "out": folder / "run"}
        return follow(race, rlhf_run(ROOT / "algorithms/grpo.rlhf", {"base": race.base}, flags))


def trl(precision: str, race: SumsRace) -> Json:
    with scratch() as folder:
        arguments = [race.base, race.seed, precision, folder]
        return follow(race, trl_run("sums_race", *arguments))


def follow(race: SumsRace, child: Child) -> Json:
    """Reads a run until it is at the target. Its figures are infinite if it ends below."""
    rewards: list[float] = []
    training = 0.0
    start = None
    previous = 0.0
    with closing(child):
        for event in child.events():
            if start is None:
                start = event["at"] - event["total_seconds"]
            elif event["event"] == "iteration":
                training += event["at"] - previous
                rewards.append(event["metrics"]["reward"])
                say(f"  iteration {len(rewards)}: {rewards[-1]:.3f} after {training:.1f} s")
            previous = event["at"]
            if len(rewards) >= WINDOW and mean(rewards[-WINDOW:]) >= race.target:
                return {"rewards": rewards, "iterations": len(rewards), "training": training, "all": start + training}
    return {"rewards": rewards, "iterations": inf, "training": inf, "all": inf}


def show(runs: dict[str, list[Json]]) -> None:
    titles = {"iterations": "iterations", "training": "seconds of training", "all": "with start-up"}
    spreads = {name: {key: Spread.of([run[key] for run in side]) for key in titles} for name, side in runs.items()}
    best = min((name for name in runs if name.startswith("TRL")), key=lambda name: spreads[name]["training"].middle)
    for name in runs:
        if name.startswith("rlhf"):
            spreads[f"{best} ÷ {name}"] = {key: spreads[best][key] / spreads[name][key] for key in titles}
    rows = ([name, *(f"{spread:.1f}" for spread in figures.values())] for name, figures in spreads.items())
    print_table([["to the target: median (range) over seeds", *titles.values()], *rows])


if __name__ == "__main__":
    main()
