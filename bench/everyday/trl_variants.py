"""The settings of TRL that are tried for a job."""

from dataclasses import dataclass
from typing import Literal

from .jobs import Job

# TRL keeps about 3 MB of activations per token of SmolLM2-135M, so a larger micro-batch may not fit in 24 GiB.
MICRO_BATCH_TOKENS = 4096

Sampler = Literal["generate", "static cache", "continuous batching", "vLLM"]


@dataclass(frozen=True)
class Batching:
    # Responses, pairs or packed rows in a micro-batch.
    size: int
    form: Literal["padded", "padding-free", "packed"] = "padded"

    def __str__(self) -> str:
        return f"micro-batches of {self.size}" if self.form == "padded" else self.form


def samplers_of(job: Job) -> list[Sampler]:
    """TRL's default comes first."""
    if job.algorithm == "distill":
        return ["generate", "static cache", "vLLM"]
    return ["generate", "static cache", "continuous batching", "vLLM"] if job.trainer == "grpo" else ["generate"]


def batchings_of(job: Job) -> list[Batching]:
    if job.algorithm == "sft":
        return (
            [Batching(1)] if job.system else [Batching(1), Batching(1, "packed"), Batching(job.batch, "padding-free")]
        )
    if job.algorithm == "dpo":
        return [Batching(1)]

    sizes = [size for size in range(1, job.responses + 1) if job.responses % size == 0]
    return [Batching(size) for size in sizes if size == 1 or size * job.row_tokens <= MICRO_BATCH_TOKENS][-4:]


def untried(job: Job) -> list[str]:
    """The settings that are left out, with their reasons."""
    if job.algorithm == "ppo":
        return ["vLLM, continuous batching and packing (the PPO trainer has none of them)"]
    if job.algorithm == "distill":
        return ["continuous batching and packing (the distillation trainer has neither)"]
    if job.algorithm == "dpo":
        return ["padding-free (disabled in the DPO trainer)", "larger micro-batches (too much memory)"]
    if job.algorithm == "sft" and job.system:
        return ["packing and larger micro-batches (one row already has over 2,000 tokens, and no padding)"]
    if job.algorithm == "sft":
        return ["larger padded micro-batches (they mostly add padding)"]
    too_large = ["one micro-batch (too much memory)"] if job.responses * job.row_tokens > MICRO_BATCH_TOKENS else []
    return ["packing (the GRPO trainer has none)", *too_large]
