"""Compares the time of sampling 1, 4, 8 and 32 responses with the least time that the CPU allows.

Sampling can be no faster than its arithmetic at the matrix peak, and no faster than its reads at the memory bandwidth. The
slower of the two is the limit that binds. The work is counted as for the everyday jobs, which bench/README.md describes.
"""

import argparse
import os
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from bench.common.measuring import (
    THREADS,
    Child,
    Json,
    Spread,
    absolute,
    expect,
    print_table,
    rlhf_command,
    scratch,
    write_rows,
)
from bench.everyday.checkpoints import model_of
from bench.everyday.jobs import JOBS, Job
from bench.everyday.limits import cpu_name, measure_limits, work_of
from bench.everyday.rlhf_side import adapter_params
from bench.everyday.rows import rows_of

PROGRAM = Path(__file__).resolve().parent / "sampling.rlhf"
# The program has one call for each of these numbers of responses.
GROUPS = [1, 4, 8, 32]
JOB_OF_WEIGHTS = {"all": JOBS["long"], "lora": JOBS["long-lora"], "4bit": JOBS["long-4bit"]}
COLUMNS = ["weights", "responses", "ms per step", "binding limit", "% of that limit"]
AGAINST_COLUMNS = ["the other build, ms", "ratio", "difference in mean logp"]


def main() -> None:
    options = parse_options()
    os.environ["OMP_NUM_THREADS"] = str(THREADS)
    print(f"{cpu_name()}, {THREADS} threads, f32, responses of {options.tokens} tokens.")

    rows = [COLUMNS + AGAINST_COLUMNS if options.against else COLUMNS]
    for weights in options.weights:
        job = replace(JOB_OF_WEIGHTS[weights], limit=options.tokens)
        model = options.model or model_of(job)

        # The limits are measured beside each run, because they drift on a machine that is shared with others.
        limits = measure_limits()
        peak = f"{limits['flops'] / 1e9:.0f} GFLOP/s"
        print(f"Before `{weights}`, the matrix peak is {peak}, and memory reads {limits['bandwidth'] / 1e9:.1f} GB/s.")
        ours = sample(job, model, options.steps)
        theirs = sample(job, model, options.steps, options.against) if options.against else None
        for group in GROUPS:
            group_job = replace(job, group=group)
            row = cells_of_limit(group_job, model, ours, limits)
            rows.append(row + cells_of_other_build(group_job, ours, theirs) if theirs else row)

    print_table(rows)


def sample(job: Job, model: Path, steps: int, executable: Path | None = None) -> list[Json]:
    """Runs the program, and returns the events of the iterations after the warm-up."""
    with scratch() as folder:
        file = write_rows(folder / "rows.jsonl", rows_of(job, model))
        params = {"base": model, "file": file, "limit": job.limit, "steps": steps} | adapter_params(job)
        flags = {"dtype": "f32", "device": "cpu", "threads": THREADS, "out": folder / "run"}
        default_executable, *arguments = rlhf_command(PROGRAM, params, flags)
        with closing(Child([executable or default_executable, *arguments])) as child:
            events = list(child.events())

    expect("the sampled tokens", [event["sampled_tokens"] for event in events], [sum(GROUPS) * job.limit] * steps)
    return events[1:]


def cells_of_limit(job: Job, model: Path, events: list[Json], limits: Json) -> list[str]:
    work = work_of(job, model, [job.limit] * job.group)
    least_seconds, binding_limit = max(
        (work.sampling_flops / limits["flops"], "arithmetic"), (work.sampling_bytes / limits["bandwidth"], "bandwidth")
    )
    measured = milliseconds_per_step(job, events)
    percentage = 100 * (1000 * least_seconds / job.limit) / measured.middle
    return [job.weights, str(job.group), f"{measured:.1f}", binding_limit, f"{percentage:.0f}"]


def cells_of_other_build(job: Job, ours: list[Json], theirs: list[Json]) -> list[str]:
    """Returns the other build's time, its ratio to this build's, and the largest difference in the mean log-probability.

    A single different token would change that mean by far more than rounding does.
    """
    metric = f"logp_{job.group}"
    pairs = zip(ours, theirs, strict=True)
    difference = max(abs(our["metrics"][metric] - their["metrics"][metric]) for our, their in pairs)
    other = milliseconds_per_step(job, theirs)
    return [f"{other:.1f}", f"{other / milliseconds_per_step(job, ours):.2f}", f"{difference:.1g}"]


def milliseconds_per_step(job: Job, events: list[Json]) -> Spread:
    """The time of the whole call, including its prefill, divided by the length of a response."""
    return Spread.of([1000 * event["seconds"][f"group_{job.group}"] / job.limit for event in events])


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench/run --sampling", description=__doc__)
    parser.add_argument(
        "--weights",
        nargs="+",
        choices=list(JOB_OF_WEIGHTS),
        default=list(JOB_OF_WEIGHTS),
        help="train all weights, LoRA adapters, or adapters on a 4-bit base; by default each of these",
    )
    parser.add_argument("--tokens", type=int, default=128, help="length of each response")
    parser.add_argument("--steps", type=int, default=4, help="iterations to run; the first is dropped")
    parser.add_argument("--model", type=absolute, metavar="DIR", help="checkpoint to use instead of SmolLM2-135M")
    parser.add_argument("--against", type=absolute, metavar="RLHF", help="also time this executable, and compare")

    options = parser.parse_args()
    if options.steps < 2:
        parser.error("--steps: at least 2, since the first is dropped")
    return options


if __name__ == "__main__":
    main()
