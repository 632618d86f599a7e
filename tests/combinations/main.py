"""Runs the program, model, plan and interruption that each seed draws, and compares the runs."""

import argparse
import json
import os
import shutil
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import NamedTuple

from cases import Case, draw_case, simplifications, without_server
from failure import Cancelled, Failure, Property, Refused, UnfitEngine
from features import REAL_GPU, SAVINGS, SEVERAL_GPUS
from fixed_seeds import FIXED_SEEDS, uncovered
from plans import moves_weights
from processes import cancel_on_signals, cancelled
from runs import INTERRUPTED_CODE, CaseRuns

MAX_SKIPPED_SHARE = 0.2


class Result(NamedTuple):
    status: str  # "passed", "failed" or "skipped"
    message: str
    violated: Property | None = None
    logs: str = ""


def main() -> int:
    options = parse_arguments()
    if options.fixed and (missing := uncovered(FIXED_SEEDS)):
        print(f"The fixed seeds do not cover {', '.join(missing)}. fixed_seeds.py prints a list that does.")
        return 1

    cancel_on_signals()

    seeds = options.seeds + (FIXED_SEEDS if options.fixed else [])
    if options.moving_weights:
        seeds = [seed for seed in seeds if moves_weights(case_of(seed, options).plan)]
    counts: Counter[str] = Counter()
    with ThreadPoolExecutor(options.jobs) as pool:
        try:
            seed_of = {pool.submit(run_seed, seed, options): seed for seed in seeds}
            for future in as_completed(seed_of):
                if result := future.result():
                    counts[result.status] += 1
                    message = f": {result.message}" if result.message else ""
                    print(f"seed {seed_of[future]} {result.status}{message}{result.logs}", flush=True)
        finally:
            cancelled.set()

    too_many_skipped = counts["skipped"] > MAX_SKIPPED_SHARE * counts.total()
    if too_many_skipped:
        print(f"`rlhf check` refuses more than {MAX_SKIPPED_SHARE:.0%} of the programs.")
    skipped = f", {counts['skipped']} skipped" if counts["skipped"] else ""
    unfinished = f", {len(seeds) - counts.total()} not finished" if counts.total() < len(seeds) else ""
    print(f"{counts['passed']} passed, {counts['failed']} failed{skipped}{unfinished}")
    if counts["failed"] or too_many_skipped:
        return 1
    return 0 if counts.total() == len(seeds) else INTERRUPTED_CODE


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rlhf", type=executable, help="the executable `rlhf`")
    parser.add_argument("seeds", nargs="*", type=seed_range, help="N, or FIRST..END without END")
    parser.add_argument("--fixed", action="store_true", help="run the fixed seeds, which cover every feature")
    parser.add_argument("--several-gpus", action="store_true", help="draw only runs on two to four stand-in GPUs")
    parser.add_argument("--real-gpu", action="store_true", help="draw only runs on one GPU of this machine")
    parser.add_argument("--savings", action="store_true", help="compare runs that save work with runs that save none")
    parser.add_argument("--moving-weights", action="store_true", help="run only the seeds that reshard the policy")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="seeds that run at a time")
    parser.add_argument("--shrink", action="store_true", help="print the smallest program that fails in the same way")
    parser.add_argument("--into", type=Path, metavar="DIR", help="keep the files and runs of each seed in DIR/SEED")
    parser.add_argument("--stop-at-first", action="store_true", help="stop at the first failure")
    options = parser.parse_intermixed_args()
    options.seeds = [seed for seeds in options.seeds for seed in seeds]
    if not (options.seeds or options.fixed):
        parser.error("name some seeds, or --fixed")
    if options.several_gpus and not os.environ.get("RLHF_CUDA"):
        parser.error("--several-gpus needs RLHF_CUDA, the folder of the stand-in GPU")
    if options.jobs < 1:
        parser.error("--jobs is at least 1")
    return options


def executable(name: str) -> Path:
    if path := shutil.which(name):
        return Path(path).absolute()
    raise argparse.ArgumentTypeError(f"no executable {name}")


def seed_range(text: str) -> range:
    first, dots, end = text.partition("..")
    return range(int(first), int(end) if dots else int(first) + 1)


def case_of(seed: int, options: argparse.Namespace) -> Case:
    if options.real_gpu:
        return draw_case(seed, REAL_GPU)
    return draw_case(seed, SEVERAL_GPUS if options.several_gpus else SAVINGS if options.savings else None)


def run_seed(seed: int, options: argparse.Namespace) -> Result | None:
    """None if the test run was cancelled first."""
    if cancelled.is_set():
        return None
    case = case_of(seed, options)
    folder = options.into and options.into.absolute() / str(seed)
    try:
        result = run_case(case, options.rlhf, folder)
        if result.violated and options.shrink:
            case = shrink(case, result.violated, options.rlhf)
            smallest = run_case(case, options.rlhf, folder and folder / "shrunk")
            details = f"\nshrunk: {smallest.message}\n{json.dumps(case.features)}\n{case.text()}"
            result = result._replace(message=result.message + details)
    except Cancelled:
        return None
    if result.violated and options.stop_at_first:
        cancelled.set()
    return result


def run_case(case: Case, rlhf: Path, keep_in: Path | None = None) -> Result:
    with tempfile.TemporaryDirectory(prefix="rlhf-combinations-") as scratch:
        if keep_in:
            shutil.rmtree(keep_in, ignore_errors=True)
            keep_in.mkdir(parents=True)
        runs = CaseRuns(rlhf, case, keep_in or Path(scratch))
        try:
            return Result("passed", "; ".join(runs.check()))
        except Refused as refusal:
            return Result("skipped", str(refusal))
        except Failure as failure:
            # A machine with a GPU has its own packages. Elsewhere they are the project's, which must serve every family.
            if isinstance(failure, UnfitEngine) and case.features.get("cuda") == "real":
                result = run_case(without_server(case), rlhf, keep_in)
                notes = [result.message, f"without the engine, since {failure}"]
                return result._replace(message="; ".join(filter(None, notes)))
            return Result("failed", f"[{failure.violated.value}] {failure}", failure.violated, runs.logs())


def shrink(case: Case, violated: Property, rlhf: Path) -> Case:
    """Simplifies the case for as long as it violates the same property. No simplification is tried twice."""
    tried: set[str] = set()
    while untried := [(change, smaller) for change, smaller in simplifications(case) if change not in tried]:
        change, smaller = untried[0]
        tried.add(change)
        if smaller != case and run_case(smaller, rlhf).violated is violated:
            case = smaller
    return case
