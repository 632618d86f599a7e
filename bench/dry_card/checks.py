"""Why a run on the dry card fails. Each check returns its failures as sentences."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import asdict
from itertools import zip_longest

from .jobs import Job
from .log import Channel, Checkpoint, RankLog
from .run import Outcome

# Largest difference between the memory forecast and the allocator's peak, as a fraction of the peak.
TOLERANCE = 0.1
# Limits of a rank that runs alone: bytes on the host, and the host's exposed work as a fraction of the forecast.
HOST_MEMORY = 100e9
HOST_SHARE = 0.1
# Bytes that a weight sync may allocate on a rank.
RESHARD_BUFFERS = 2e9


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

    failures = unmet_resharding(job, outcome)
    if outcome.only_rank:
        return failures + unmet_alone(job, outcome)
    if job.trains and not any(has_backward_pass(rank) for rank in outcome.ranks):
        failures.append("no backward pass computed a gradient")
    if outcome.trained_tokens > job.most_trained_tokens:
        failures.append(f"training computed {outcome.trained_tokens:,} tokens, over {job.most_trained_tokens:,}")
    if job.all_reduce == "symmetric" and "all-reduce in symmetric memory" not in outcome.output:
        failures.append("libtorch has refused the symmetric all-reduce")

    for rank in outcome.ranks:
        if rank.root.peak_allocated > job.most_memory:
            failures.append(f"rank {rank.gpu}: the peak is over {job.most_memory / 1e9:.1f} GB")
        if rank.root.bytes_to_device > job.most_loaded:
            failures.append(f"rank {rank.gpu}: over {job.most_loaded / 1e9:.1f} GB were sent to the device")
        error = outcome.forecast_error(rank)
        if error is None:
            failures.append(f"rank {rank.gpu}: there is no forecast or no peak to compare")
        elif not is_forecast_close(job, error):
            failures.append(f"rank {rank.gpu}: the forecast is {error:+.1%} off the allocator's peak")
    return failures


def too_slow(outcome: Outcome) -> list[str]:
    """The check of `--timed`, which alone depends on this machine's speed."""
    usage = outcome.host_usage()
    return [f"the host's work is {usage.share:.1%} of the forecast"] if usage and usage.share >= HOST_SHARE else []


def is_forecast_close(job: Job, error: float) -> bool:
    """A plain job's plan may be any, such as a pipeline, whose stages are all forecast like the fullest."""
    if job.is_plain:
        return 1 / (1 + error) <= 1 + TOLERANCE
    return -TOLERANCE <= error <= (job.known_overestimate or TOLERANCE)


def unmet_resharding(job: Job, outcome: Outcome) -> list[str]:
    buffers = max((rank.reshard_buffers() for rank in outcome.ranks), default=0)
    conditions = {f"resharding takes {buffers / 1e9:.1f} GB of buffers": buffers <= RESHARD_BUFFERS}
    if job.reshards:
        conditions["no weights were resharded"] = buffers > 0
        conditions["NCCL's communicators exceed their forecast"] = "less GPU memory than planned" not in outcome.output
    return [failure for failure, holds in conditions.items() if not holds]


def unmet_alone(job: Job, outcome: Outcome) -> list[str]:
    usage = outcome.host_usage()
    if usage is None:
        return ["the rank has reported no counts"]
    rank = outcome.ranks[0]
    trains = any(inner.name.startswith("call train ") for _, inner in rank.root.walk())
    error = outcome.forecast_error(rank) or 0
    conditions = {
        "no backward pass computed a gradient": has_backward_pass(rank) or not trains,
        "nothing was saved": rank.root.child("save") is not None,
        # Sizes are forecast at the limit of lengths, and every stage like the fullest.
        f"the forecast is {error:+.1%} off the allocator's peak": error >= -TOLERANCE,
        f"the host needs {usage.memory / 1e9:.0f} GB": usage.memory <= HOST_MEMORY,
    }
    for name, limit in asdict(job.most_host_work).items() if job.most_host_work else []:
        count = getattr(usage.work, name)
        conditions[f"{name}: {count:,.0f} an iteration, over the limit of {limit:,.0f}"] = count <= limit
    return [f"rank {rank.gpu}: {failure}" for failure, holds in conditions.items() if not holds]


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
