"""The text that `bench/dry` prints for a job."""

from collections.abc import Iterator

from .cards import CARDS
from .jobs import Job
from .log import Range, RankLog
from .run import Outcome

DISCLAIMER = "The dry card computes nothing: it shows no model outputs and no GPU time. Responses are synthetic."

RANGE_COLUMNS = [
    "range",
    "times",
    "launches",
    "in graphs",
    "syncs",
    "NCCL",
    "collectives",
    "overlapped",
    "to GPU",
    "to host",
    "host time",
    "exposed",
    "longest gap",
    "peak memory",
]
MEMORY_COLUMNS = ["rank", "peak", "forecast", "error", "reserved", "whole forecast", "forecast for", "peak in"]
ALONE_COLUMNS = [
    "job",
    "GPU peak",
    "reserved",
    "host memory",
    "saved",
    "passes",
    "values sent",
    "to text",
    "host time",
    "exposed",
    "forecast",
    "share",
]


def heading(name: str, job: Job) -> str:
    card = CARDS[job.card]
    return (
        f"== {name}{': ' + job.summary if job.summary else ''}\n"
        f"{job.nodes * job.gpus} × {card.name} (capability {card.capability / 10}, {size(card.free_mib << 20)} free); "
        f"mean length of sampled responses {job.mean_length:,} before truncation.\n{DISCLAIMER}"
    )


def text(outcome: Outcome, failures: list[str]) -> str:
    # The metrics of a run that succeeds are made up, so only the plan before them is worth showing.
    is_whole = outcome.exit_code != 0 or outcome.only_rank
    parts = [outcome.output.rstrip() if is_whole else outcome.output.partition("\nrun ")[0]]
    # Ranks with the same ranges do about the same work, so the first stands for them.
    by_ranges = {ranges_of(rank): rank for rank in reversed(outcome.ranks)}
    parts += [range_table(rank) for rank in sorted(by_ranges.values(), key=lambda rank: rank.gpu)]
    if outcome.ranks:
        parts.append(memory_table(outcome))
    if buffers := max((rank.reshard_buffers() for rank in outcome.ranks), default=0):
        parts.append(f"Resharding takes at most {size(buffers)} of buffers on a rank.")
    if unmodelled := sorted({function for rank in outcome.ranks for function in rank.unmodelled}):
        parts.append(f"warning: not counted, since the card has only stubs for them: {', '.join(unmodelled)}")

    summary = (
        f"{len(outcome.sampled_tokens)} iterations and {sum(outcome.sampled_tokens):,} sampled tokens "
        f"in {outcome.wall_seconds:.0f} s of wall time"
    )
    parts.append("\n".join([summary, *([f"FAILED: {failure}" for failure in failures] or ["ok"])]))
    return "\n" + "\n\n".join(parts) + "\n"


def ranges_of(rank: RankLog) -> frozenset[str]:
    return frozenset(inner.name for _, inner in rank.root.walk())


def range_table(rank: RankLog) -> str:
    rows = [row for depth, inner in rank.root.walk() for row in range_rows(depth, inner)]
    legend = f"Rank {rank.gpu}, mean per occurrence; gap and memory are maxima. Times are the host's CPU time."
    return f"{legend}\n{table([RANGE_COLUMNS, *rows], left={0})}"


def range_rows(depth: int, inner: Range) -> Iterator[list[str]]:
    yield range_row("  " * depth + inner.name, inner, inner.occurrences)
    # The host syncs and refills its tables once for the steps of a round.
    for child in inner.children:
        if child.name == "decode step":
            yield range_row("  " * depth + f"{inner.name}, per step", inner, child.occurrences)


def range_row(label: str, inner: Range, occurrences: int) -> list[str]:
    counts = (inner.launches, inner.graph_nodes, inner.syncs, inner.nccl_calls)
    return [
        label,
        f"{occurrences:,}",
        *(number(count / occurrences) for count in counts),
        size(inner.collective_bytes / occurrences),
        f"{inner.overlapped_bytes / inner.collective_bytes:.0%}" if inner.collective_bytes else "-",
        size(inner.bytes_to_device / occurrences),
        size(inner.bytes_to_host / occurrences),
        duration(inner.host_seconds / occurrences),
        duration(inner.exposed_seconds / occurrences),
        duration(inner.longest_gap),
        size(inner.peak_allocated),
    ]


def memory_table(outcome: Outcome) -> str:
    rows = []
    for rank in outcome.ranks:
        forecast, error = outcome.forecasts.get(rank.gpu), outcome.forecast_error(rank)
        rows.append(
            [
                str(rank.gpu),
                size(rank.root.peak_allocated),
                size(forecast.in_allocator) if forecast else "-",
                "-" if error is None else f"{error:+.1%}",
                size(rank.peak_reserved),
                size(forecast.total) if forecast else "-",
                forecast.largest_call if forecast else "-",
                rank.peak_range,
            ]
        )
    legend = "Memory in libtorch's allocator. The whole forecast adds the CUDA context, NCCL's buffers and CUDA graphs."
    return f"{legend}\n{table([MEMORY_COLUMNS, *rows], left={6, 7})}"


def alone_table(outcomes: dict[str, Outcome]) -> str:
    """One row for each rank that ran alone, or nothing."""
    rows = []
    for name, outcome in outcomes.items():
        usage, only = outcome.host_usage(), outcome.only_rank
        if not (usage and only and (iteration := outcome.ranks[0].root.child("iteration"))):
            continue
        rows.append(
            [
                name,
                size(outcome.ranks[0].root.peak_allocated),
                size(outcome.ranks[0].peak_reserved),
                size(usage.memory),
                size(only.counts["saved_bytes"] / iteration.occurrences),
                number(usage.micro_batches),
                size(usage.work.value_bytes),
                number(usage.work.text_tokens),
                duration(iteration.host_seconds / iteration.occurrences),
                duration(usage.exposed_seconds),
                duration(only.forecast_seconds),
                f"{usage.share:.1%}",
            ]
        )
    legend = "Ranks that ran alone, per iteration. The share is the host's exposed time over the planner's estimate."
    return f"{legend}\n{table([ALONE_COLUMNS, *rows], left={0})}\n" if rows else ""


def table(rows: list[list[str]], left: set[int]) -> str:
    """Columns aligned to the right, except those in `left`."""
    widths = [max(map(len, column)) for column in zip(*rows)]

    def line(row: list[str]) -> str:
        return "  ".join(cell.ljust(widths[i]) if i in left else cell.rjust(widths[i]) for i, cell in enumerate(row))

    return "\n".join(line(row).rstrip() for row in rows)


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def size(count: float) -> str:
    for unit, factor in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= factor:
            return f"{count / factor:.1f} {unit}"
    return f"{count:.0f} B"


def duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds * 1e3:.2f} ms"
