"""Why a run on the dry card fails. Each check returns its failures as sentences."""

from collections import defaultdict
from collections.abc import Iterable
from itertools import zip_longest

from .jobs import Job
from .log import Channel, Checkpoint, RankLog
from .run import Outcome

# Largest difference between the memory forecast and the allocator's peak, as a fraction of the peak.
TOLERANCE = 0.1


def illegal(outcome: Outcome) -> list[str]:
    """What would crash, hang or corrupt the run on real GPUs."""
    failures = [f"rank {rank.gpu}: {violation}" for rank in outcome.ranks for violation in rank.violations]
    failures += [f"rank {rank.gpu}: out of memory" for rank in outcome.ranks if rank.allocation_failures]
    if outcome.exit_code != 0:
        # Ranks that were stopped midway differ in their NCCL calls for that reason alone.
        return [f"`rlhf run` exited with {outcome.exit_code}", *failures]
    if not outcome.ranks:
        return ["no rank has used the dry card"]
    return failures + mismatched_nccl_calls(outcome.ranks)


def unmet(job: Job, outcome: Outcome) -> list[str]:
    """What `--check` asks beyond a legal run."""
    finished = len(outcome.sampled_tokens)
    if finished < job.iterations:
        return [f"{finished} of {job.iterations} iterations finished"]
    failures = []
    if job.trains and not any(has_backward_pass(rank) for rank in outcome.ranks):
        failures.append("no backward pass computed a gradient")
    for rank in outcome.ranks:
        error = outcome.forecast_error(rank)
        if error is None:
            failures.append(f"rank {rank.gpu}: there is no forecast or no peak to compare")
        elif abs(error) > TOLERANCE:
            failures.append(f"rank {rank.gpu}: the forecast is {error:+.1%} off the allocator's peak")
    return failures


def has_backward_pass(rank: RankLog) -> bool:
    # A backward pass whose gradient is all zero has its range, but no matrix product.
    return any(inner.name == "backward pass" and inner.gemm_flops > 0 for _, inner in rank.root.walk())


def mismatched_nccl_calls(ranks: list[RankLog]) -> list[str]:
    views: dict[str, dict[int, Channel]] = defaultdict(dict)
    for rank in ranks:
        for channel in rank.channels:
            views[channel.name][rank.gpu] = channel
    failures = []
    for name, by_rank in views.items():
        participants = next(iter(by_rank.values())).participants
        if len(by_rank) < participants:
            failures.append(f"NCCL would hang: of {participants} ranks only {sorted(by_rank)} took part in the {name}")
        elif differ([channel.checkpoints[-1] for channel in by_rank.values()]):
            failures.append(f"NCCL would hang: the {name} differ in number, kind or size: {first_difference(by_rank)}")
    return failures


def differ(checkpoints: Iterable[Checkpoint | None]) -> bool:
    return len({checkpoint and (checkpoint.calls, checkpoint.hash) for checkpoint in checkpoints}) > 1


def first_difference(by_rank: dict[int, Channel]) -> str:
    rows = zip_longest(*(channel.checkpoints for channel in by_rank.values()))
    return "; ".join(
        f"rank {rank} has made " + (f"{checkpoint.calls} after `{checkpoint.range}`" if checkpoint else "no more")
        for rank, checkpoint in zip(by_rank, next(row for row in rows if differ(row)))
    )
