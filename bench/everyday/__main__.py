"""Times everyday jobs in rlhf's shipped programs and in TRL at its fastest settings, and prints one table.

rlhf runs first, and TRL then repeats its steps with responses of the same lengths. bench/README.md describes the method.
"""

import argparse
import os
import shlex
import sys
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from bench.common.measuring import RESULTS_HELP, THREADS, Results, RunFailed, absolute

from . import rlhf_side
from .checkpoints import download, model_of
from .jobs import JOBS, Job
from .limits import cpu_name, measure_limits
from .table import Comparison, show
from .trl_trials import Peer


def main() -> None:
    options = parse_options()
    os.environ["OMP_NUM_THREADS"] = str(THREADS)
    jobs = [JOBS[name] for name in options.jobs]
    if options.model:
        jobs = [replace(job, teacher=None) for job in jobs]

    if options.command:
        for job in jobs:
            folder = options.command / job.name
            folder.mkdir(parents=True)
            print(shlex.join(rlhf_side.prepare(job, options.model or model_of(job), options.steps, folder)))
        return

    # Models are downloaded before anything is timed.
    models = {job: options.model or model_of(job) for job in jobs}
    for job in jobs:
        if job.teacher:
            download(job.teacher)

    results = Results(options.results)
    limits = results.get("everyday limits", {"cpu": cpu_name(), "threads": THREADS}, measure_limits)
    comparisons = [compare(job, model, options, results) for job, model in models.items()]

    print(f"Medians of the steps after the first of {options.steps}, with their ranges.")
    print(f"Every job has the model {options.model}." if options.model else "The model is SmolLM2-135M unless named.")
    show(comparisons, limits)
    if any(comparison.failure for comparison in comparisons):
        sys.exit(1)


def compare(job: Job, model: Path, options: argparse.Namespace, results: Results) -> Comparison:
    comparison = Comparison(job, model)
    settings = {"job": asdict(job), "model": str(model), "steps": options.steps}
    try:
        measure = partial(rlhf_side.measure, job, model, options.steps)
        comparison.ours = results.get(f"everyday {job.name} rlhf", settings, measure)
        if not options.only:
            comparison.theirs = Peer(job, model, comparison.ours["steps"], results).at_its_best(options.trial_share)
    except RunFailed as failure:
        comparison.failure = f"{'TRL' if comparison.ours else 'rlhf'} failed: {failure}"
    return comparison


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="bench/run --everyday",
        description=__doc__,
        epilog="jobs:\n" + "\n".join(f"  {name:14}{job.title}" for name, job in JOBS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("jobs", nargs="*", default=list(JOBS), metavar="JOB", help="the jobs to time; by default all")
    parser.add_argument("--only", choices=["rlhf"], help="time only rlhf")
    parser.add_argument("--steps", type=int, default=4, help="steps to run; the first is dropped")
    parser.add_argument("--model", type=absolute, metavar="DIR", help="checkpoint that stands in for every job's model")
    parser.add_argument(
        "--trial-share",
        type=float,
        default=0.25,
        metavar="SHARE",
        help="share of each response's length that TRL samples in the trials of its settings; by default 0.25",
    )
    parser.add_argument("--results", type=Path, metavar="DIR", help=RESULTS_HELP)
    parser.add_argument(
        "--command",
        type=absolute,
        metavar="DIR",
        help="only write each job's files to DIR/JOB, and print rlhf's command",
    )

    options = parser.parse_args()
    for name in options.jobs:
        if name not in JOBS:
            parser.error(f"there is no job {name}; choose from {', '.join(JOBS)}")
        if options.command and (options.command / name).exists():
            parser.error(f"--command: {options.command / name} exists already")
    if options.steps < 2:
        parser.error("--steps: at least 2, since the first is dropped")
    if not 0 < options.trial_share <= 1:
        parser.error("--trial-share: above 0 and at most 1")
    if options.model and not (options.model / "config.json").exists():
        parser.error(f"--model: {options.model} has no config.json")
    return options


if __name__ == "__main__":
    main()
