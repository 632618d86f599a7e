"""Trains with `rlhf` and with TRL's GRPOTrainer until a held-out reward is reached, and compares the curves and the times.

The task is sentiment steering: SmolLM2-135M continues the first four words of a film review from SST-2 (Socher et al., 2013),
and a classifier's probability of "positive" is the reward. For each seed both sides get the same prompts in the same order, the
same reward code and the same settings (sentiment.rlhf, trl_side/sentiment_race.py); only their random numbers differ.

After every iteration a side continues the held-out prompts greedily, so the result depends on its weights and not on its sampler.
Times are measured by this script, and exclude the evaluations.

The ratio depends on the length of the prompts, since rlhf computes a prompt once for its group and TRL once for each response.
"""

import argparse
import json
import os
import random
import sys
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import asdict, dataclass
from functools import partial
from math import inf, sqrt
from pathlib import Path
from statistics import mean, variance

from bench.common.measuring import (
    RESULTS_HELP,
    THREADS,
    Child,
    Json,
    Results,
    Spread,
    expect,
    print_table,
    rlhf_run,
    say,
    scratch,
    write_rows,
)
from bench.common.prompts import templated
from bench.common.trl_process import trl_run

PROGRAM = Path(__file__).with_name("sentiment.rlhf")
PROMPT_WORDS = 4
INSTRUCTION = "Write a film review."
# Learning rates by the form of the prompt. The model learns faster in its chat template.
LEARNING_RATES = {"plain": 3e-4, "chat": 1e-4}
# Curves agree if no iteration differs by more than this many standard errors.
NOISE = 3


@dataclass(frozen=True)
class Settings:
    """The params of sentiment.rlhf, without its files."""

    base: str
    dtype: str
    threads: int
    lr: float
    classifier: str = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
    batch: int = 4
    group: int = 8
    tokens: int = 12
    temperature: float = 0.7
    beta: float = 0.04


@dataclass(frozen=True)
class Race:
    """One seed's race."""

    settings: Settings
    seed: int
    target: float
    prompts: list[str]
    held_out: list[str]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench/run --race", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--data",
        default="SetFit/sst2",
        metavar="ID|DIR",
        help="SST-2 on the hub, or a directory with `train` and `test` files and a column `text` (default: %(default)s)",
    )
    parser.add_argument(
        "--prompt",
        choices=LEARNING_RATES,
        default="plain",
        help=f"the words alone, or as the beginning of the answer to {INSTRUCTION!r} in the model's chat template "
        "(default: %(default)s)",
    )
    parser.add_argument("--dtype", choices=["f32", "bf16"], default="bf16", help="of all models (default: %(default)s)")
    parser.add_argument(
        "--trl",
        choices=["f32", "bf16 autocast", "bf16 weights"],
        help="the precision of TRL's policy; by default --dtype, with f32 master weights as in rlhf",
    )
    parser.add_argument("--target", type=float, default=0.9, help="the held-out reward to reach (default: %(default)s)")
    parser.add_argument("--lr", type=float, help=f"learning rate (default, by --prompt: {LEARNING_RATES})")
    parser.add_argument("--seeds", type=int, default=3, help="runs of each side (default: %(default)s)")
    parser.add_argument(
        "--limit", type=int, default=16, help="iterations after which a run gives up (default: %(default)s)"
    )
    parser.add_argument("--held-out", type=int, default=64, metavar="N", help="held-out prompts (default: %(default)s)")
    parser.add_argument("--threads", type=int, default=THREADS, help="threads of each side (default: %(default)s)")
    parser.add_argument("--only", choices=["trl", "rlhf"], help="run only one side")
    parser.add_argument("--results", type=Path, metavar="DIR", help=RESULTS_HELP)

    options = parser.parse_args()
    if min(options.seeds, options.limit, options.held_out, options.threads) < 1:
        parser.error("--seeds, --limit, --held-out and --threads must be at least 1")
    os.environ["OMP_NUM_THREADS"] = str(options.threads)

    lr = options.lr or LEARNING_RATES[options.prompt]
    settings = Settings(os.environ["RLHF_SMOLLM2"], options.dtype, options.threads, lr)
    precision = options.trl or {"f32": "f32", "bf16": "bf16 autocast"}[options.dtype]
    sides: dict[str, Callable[[Race], Json]] = {}
    if options.only != "trl":
        sides[f"rlhf {options.dtype}"] = rlhf
    if options.only != "rlhf":
        sides[f"TRL {precision}"] = partial(trl, precision)

    frame = templated(INSTRUCTION, Path(settings.base)) if options.prompt == "chat" else ""
    training, held_out = ([frame + words for words in split] for split in read_prompts(options.data, options.held_out))
    results = Results(options.results)
    runs: dict[str, list[Json]] = {name: [] for name in sides}
    for seed in range(options.seeds):
        prompts = shuffled(training, seed)[: options.limit * settings.batch]
        race = Race(settings, seed, options.target, prompts, held_out)
        for name, side in sides.items():
            runs[name].append(
                results.get(f"race {options.prompt} {name} seed {seed}", asdict(race), partial(side, race))
            )

    for seed, same_seed in enumerate(zip(*runs.values(), strict=True)):
        for checksums in zip(*(run["positive/checksum"] for run in same_seed), strict=False):
            expect(f"the checksum of a batch of prompts of seed {seed}", checksums[-1], checksums[0])

    print(", ".join(f"{name} {value}" for name, value in asdict(settings).items()))
    print(
        f"{options.prompt} prompts, seeds: {options.seeds}; the target is a reward of {options.target} on {len(held_out)} held-out prompts"
    )
    show_curves(runs)
    show_times(runs, options.target)


def read_prompts(data: str, held_out: int) -> tuple[list[str], list[str]]:
    """The distinct beginnings of reviews: those to train on, and held-out ones that are not among them."""
    from datasets import load_dataset

    try:
        splits = load_dataset(data)
        reviews = [[review.split() for review in splits[split]["text"]] for split in ("train", "test")]
    except (OSError, KeyError, ValueError) as error:
        sys.exit(f"cannot read the column `text` of `train` and `test` in {data}: {error}\n--data names a local copy")
    training, test = (
        {" ".join(words[:PROMPT_WORDS]) for words in split if len(words) > PROMPT_WORDS} for split in reviews
    )
    return sorted(training), shuffled(test - training, 0)[:held_out]


def shuffled(prompts: Iterable[str], seed: int) -> list[str]:
    ordered = sorted(prompts)
    random.Random(seed).shuffle(ordered)
    return ordered


def rlhf(race: Race) -> Json:
    with scratch() as folder:
        flags = {
            "seed": race.seed,
            "dtype": race.settings.dtype,
            "threads": race.settings.threads,
            "out": folder / "run",
        }
        return follow(race, rlhf_run(PROGRAM, params(race, folder), flags))


def trl(precision: str, race: Race) -> Json:
    with scratch() as folder:
        settings = params(race, folder) | {"seed": race.seed, "precision": precision}
        return follow(race, trl_run("sentiment_race", json.dumps(settings)))


def params(race: Race, folder: Path) -> Json:
    return asdict(race.settings) | {
        name: str(write_rows(folder / f"{name}.jsonl", ({"prompt": prompt} for prompt in prompts)))
        for name, prompts in (("prompts", race.prompts), ("held_out", race.held_out))
    }


def follow(race: Race, child: Child) -> Json:
    """Reads a run until it is at the target. Returns `start`, the seconds before its first evaluation, and lists by iteration."""
    run: Json = {"held_reward": [], "seconds": []}
    evaluated = 0.0
    with closing(child):
        for event in child.events():
            metrics = event["metrics"]
            if event["event"] == "iteration":
                expect("the response tokens", metrics["length"], race.settings.tokens)
                expect("the share of failed rewards", metrics.get("positive/failed", 0), 0)
                run["seconds"].append(event["at"] - evaluated)
                for name in ("reward", "kl", "policy.grad_norm", "positive/seconds", "positive/checksum"):
                    run.setdefault(name, []).append(metrics[name])
                continue

            evaluated = event["at"]
            run.setdefault("start", evaluated - event["total_seconds"])
            say(
                f"  iteration {len(run['held_reward'])}: {metrics['held_reward']:.3f} after {sum(run['seconds']):.1f} s"
            )
            run["held_reward"].append(metrics["held_reward"])
            if metrics["held_reward"] >= race.target:
                break

    if not run["seconds"]:
        sys.exit(f"the untrained model is at the target of {race.target}; raise --target")
    return run


def show_curves(runs: dict[str, list[Json]]) -> None:
    for metric, title, first in (("held_reward", "held-out reward", 0), ("reward", "training reward", 1)):
        curves = [[run[metric] for run in side] for side in runs.values()]
        table = [["iteration", *(f"{name}: {title}, mean (range)" for name in runs)]]
        for index in range(max(len(curve) for side in curves for curve in side)):
            table.append([str(first + index), *(cell(side, index) for side in curves)])
        print_table(table)
        if len(curves) == 2 and len(curves[0]) > 1:
            # Before training every seed has the same weights, so iteration 0 says nothing about the noise of seeds.
            ours, theirs = ([curve[1 - first :] for curve in side] for side in curves)
            print("\n" + agreement(ours, theirs))


def cell(curves: list[list[float]], index: int) -> str:
    values = [curve[index] for curve in curves if index < len(curve)]
    if not values:
        return ""
    rest = f", {len(values)} still running" if len(values) < len(curves) else ""
    return f"{Spread(mean(values), min(values), max(values)):.3f}{rest}"


def agreement(ours: list[list[float]], theirs: list[list[float]]) -> str:
    """Compares the iterations that every run has, since the runs that remain later are the slow learners."""
    seeds, length = len(ours), min(map(len, ours + theirs))
    # The runs of a seed share their prompts, so they are compared in pairs.
    by_seed = [[a[i] - b[i] for i in range(length)] for a, b in zip(ours, theirs, strict=True)]
    by_iteration = list(zip(*by_seed, strict=True))
    # A few seeds give a poor estimate of one iteration's variance, so it is pooled over the iterations.
    error = sqrt(mean(variance(differences) for differences in by_iteration) / seeds)
    largest = max(abs(mean(differences)) for differences in by_iteration)
    averages = [mean(differences) for differences in by_seed]
    return (
        f"Over iterations 1 to {length} the curves {'agree within' if largest <= NOISE * error else 'DIFFER by more than'} "
        f"{NOISE} standard errors: the largest difference is {largest:.3f}, and the standard error {error:.3f}. "
        f"On average rlhf − TRL is {mean(averages):+.3f} ± {sqrt(variance(averages) / seeds):.3f}."
    )


def show_times(runs: dict[str, list[Json]], target: float) -> None:
    def to_target(run: Json) -> float:
        return float(sum(run["seconds"])) if run["held_reward"][-1] >= target else inf

    figures: dict[str, Callable[[Json], float]] = {
        "seconds of training to the target": to_target,
        "the same with start-up: imports and loading": lambda run: run["start"] + to_target(run),
        "iterations": lambda run: len(run["seconds"]) if to_target(run) < inf else inf,
        "seconds per iteration": lambda run: mean(run["seconds"]),
        "seconds per iteration in the reward": lambda run: mean(run["positive/seconds"]),
        "the reward's share of training, %": lambda run: 100 * sum(run["positive/seconds"]) / sum(run["seconds"]),
    }
    table = [["median (range) over seeds", *runs, "TRL ÷ rlhf"]]
    for title, figure in figures.items():
        spreads = [Spread.of([figure(run) for run in side]) for side in runs.values()]
        comparable = len(spreads) == 2 and max(spread.high for spread in spreads) < inf and "reward" not in title
        table.append([title, *(f"{s:.2f}" for s in spreads), f"{spreads[1] / spreads[0]:.2f}" if comparable else ""])
    print_table(table)
    for name, side in runs.items():
        for seed, run in enumerate(side):
            if to_target(run) == inf:
                print(f"{name} did not reach the target with seed {seed}")


if __name__ == "__main__":
    main()
