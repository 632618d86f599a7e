"""Times steps of the shipped programs on one GPU, beside rlhf's forecast and beside TRL, and lists the time of each kernel.

The models have published shapes and random weights, so nearly every response reaches its limit. rlhf runs at its defaults.
TRL runs in bf16 without activation checkpointing, and samples with transformers. The first step of a run is dropped. The last
one is not timed either, because the kernels are traced in it.
"""

import argparse
from functools import partial
from pathlib import Path

from bench.common.measuring import RESULTS_HELP, Json, Results, absolute, scratch

from .jobs import JOBS
from .sides import TRL_OPTIONS, Bench
from .tables import kernel_tables, step_table, trl_name


def main() -> None:
    options = parse_arguments()
    results = Results(options.results)
    settings = {"steps": options.steps, "device": options.device, "size": options.size}

    measured: dict[str, dict[str, Json]] = {}
    with scratch() as folder:
        bench = Bench(options.models or folder, options.device, options.size, options.steps)
        for name in options.jobs or JOBS:
            sides = {} if options.only == "trl" else {"rlhf": partial(bench.rlhf, name)}
            if JOBS[name].trl_rows and options.only != "rlhf":
                for variant in options.trl or [["liger"]]:
                    sides[trl_name(variant)] = partial(bench.trl, name, variant)
            measured[name] = {side: results.get(f"{name} {side}", settings, run) for side, run in sides.items()}

    print(step_table(measured), kernel_tables(measured), sep="\n")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench/run --gpu", description=__doc__)
    add = parser.add_argument
    add("jobs", nargs="*", metavar="JOB", help=f"some of {', '.join(JOBS)}; by default all")
    add("--only", choices=["rlhf", "trl"], help="run one side")
    add(
        "--trl",
        action="append",
        type=trl_variant,
        metavar="VARIANT",
        help=f"`plain`, or some of {', '.join(TRL_OPTIONS)} joined by +; repeatable; by default `liger`",
    )
    add("--steps", type=int, help="steps of every job, at least 3")
    add("--device", choices=["cuda", "cpu"], default="cuda")
    add("--size", choices=["real", "tiny"], default="real", help="tiny jobs only show that they run")
    add("--models", type=absolute, metavar="DIR", help="folder that keeps the checkpoints for later commands")
    add("--results", type=Path, metavar="DIR", help=RESULTS_HELP)

    options = parser.parse_args()
    if unknown := [name for name in options.jobs if name not in JOBS]:
        parser.error(f"no job is called {', '.join(unknown)}")
    if options.only == "trl" and (missing := [name for name in options.jobs if not JOBS[name].trl_rows]):
        parser.error(f"TRL has no job {', '.join(missing)}")
    if options.steps is not None and options.steps < 3:
        parser.error("--steps is at least 3, since the first and the last step are not timed")
    return options


def trl_variant(text: str) -> list[str]:
    names = [] if text == "plain" else text.split("+")
    if unknown := [name for name in names if name not in TRL_OPTIONS]:
        raise argparse.ArgumentTypeError(f"TRL has no option {', '.join(unknown)}")
    return names


if __name__ == "__main__":
    main()
