"""The table of the measured jobs, and the notes below it."""

from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench.common.measuring import THREADS, Json, Spread, print_table
from bench.common.mkl import fastest_mkl_variables

from .jobs import Job
from .limits import cpu_name, work_of
from .trl_variants import untried

COLUMNS = [
    "job",
    "TRL, s",
    "rlhf, s",
    "ratio",
    "TRL, GB",
    "rlhf, GB",
    "training, of the matrix peak",
    "decoding, of the bandwidth",
    "TRL's fastest settings",
]


@dataclass
class Comparison:
    job: Job
    model: Path
    ours: Json | None = None
    theirs: Json | None = None
    failure: str | None = None


def show(comparisons: list[Comparison], limits: Json) -> None:
    print(f"{cpu_name()}, {THREADS} threads, f32.")
    print(
        f"The matrix peak is {limits['flops'] / 1e9:.0f} GFLOP/s, and memory reads {limits['bandwidth'] / 1e9:.1f} GB/s."
    )

    rows = [cells_of(comparison, limits) for comparison in comparisons]
    columns = [column for column in COLUMNS if any(column in row for row in rows)]
    print_table([columns, *([row.get(column, "") for column in columns] for row in rows)])

    print()
    for comparison in comparisons:
        if notes := notes_of(comparison, limits):
            print(f"* `{comparison.job.name}`:", *notes)
    if any(comparison.theirs for comparison in comparisons) and fastest_mkl_variables():
        print("* For TRL, MKL uses its kernels for Intel's CPUs, which are faster on this CPU than its default ones.")
    if any(comparison.theirs and comparison.job.has_samplers for comparison in comparisons):
        print("* vLLM is its wheel from PyPI, which has no CPU kernels, with the PyTorch functions of tests/engines.")


def cells_of(comparison: Comparison, limits: Json) -> dict[str, str]:
    cells = {"job": comparison.job.title}
    if not comparison.ours:
        return cells

    ours = timed_steps(comparison.ours)
    shares = shares_of_limits(comparison, ours, limits)
    cells["rlhf, s"] = f"{Spread.of([step['seconds'] for step in ours]):.1f}"
    cells["rlhf, GB"] = f"{comparison.ours['peak_gb']:.1f}"
    cells["training, of the matrix peak"] = shares["training"]
    if comparison.job.is_sampled:
        cells["decoding, of the bandwidth"] = shares["bandwidth"]
    if not comparison.theirs:
        return cells

    # Steps may differ in their lengths, so each is compared with the other side's step of the same lengths.
    theirs = timed_steps(comparison.theirs)
    ratios = [their["seconds"] / our["seconds"] for their, our in zip(theirs, ours, strict=True)]
    return cells | {
        "TRL, s": f"{Spread.of([step['seconds'] for step in theirs]):.1f}",
        "ratio": f"{Spread.of(ratios):.1f}",
        "TRL, GB": f"{comparison.theirs['peak_gb']:.1f}",
        "TRL's fastest settings": f"{theirs[0]['version']}: {comparison.theirs['variant']}",
    }


def notes_of(comparison: Comparison, limits: Json) -> list[str]:
    notes = [f"{comparison.failure}."] if comparison.failure else []
    if comparison.ours and comparison.job.is_sampled:
        ours = timed_steps(comparison.ours)
        tokens = median(sum(step["lengths"]) for step in ours)
        seconds = median(step["sampling"] for step in ours)
        share = shares_of_limits(comparison, ours, limits)["sampling"]
        notes.append(f"rlhf samples {tokens:,.0f} tokens in {seconds:.1f} s, at {share} of the matrix peak.")
    if comparison.theirs and comparison.job.is_sampled:
        notes.append(f"TRL takes {median(step['sampling'] for step in timed_steps(comparison.theirs)):.1f} s.")

    if comparison.theirs and comparison.theirs["trials"]:
        notes.append(f"TRL's trials: {'; '.join(comparison.theirs['trials'])}.")
    if comparison.theirs:
        notes.append(f"Not tried: {'; '.join(untried(comparison.job))}.")
    return notes


def shares_of_limits(comparison: Comparison, steps: list[Json], limits: Json) -> dict[str, str]:
    """Median percentages: of the matrix peak in `training` and `sampling`, and of the `bandwidth` in sampling."""
    shares: dict[str, list[float]] = {"training": [], "sampling": [], "bandwidth": []}
    for step in steps:
        work = work_of(comparison.job, comparison.model, step["lengths"])
        shares["training"].append(work.training_flops / (step["seconds"] - step["sampling"]) / limits["flops"])
        if comparison.job.is_sampled:
            shares["sampling"].append(work.sampling_flops / step["sampling"] / limits["flops"])
            shares["bandwidth"].append(work.sampling_bytes / step["sampling"] / limits["bandwidth"])
    return {name: f"{100 * median(values):.0f} %" for name, values in shares.items() if values}


def timed_steps(run: Json) -> list[Json]:
    """The steps after the first, which warms up."""
    return list(run["steps"][1:])
