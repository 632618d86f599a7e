"""The everyday jobs and their sizes."""

from dataclasses import dataclass, replace
from typing import Literal

from bench.step.short_jobs import JOBS as SHORT_JOBS

LORA_RANK = 16
LORA_TARGETS = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
LEARNING_RATE = 1e-6
BETA = {"grpo": 0.04, "ppo": 0.2, "dpo": 0.1}


@dataclass(frozen=True)
class Job:
    name: str
    title: str
    algorithm: Literal["grpo", "rlvr", "ppo", "sft", "dpo", "distill"]
    # Rows per step.
    batch: int
    # Responses per row.
    group: int
    # Tokens of the longest sampled response, or of the longest conversation.
    limit: int
    lengths: Literal["equal", "uneven"] = "equal"
    weights: Literal["all", "lora", "4bit"] = "all"
    # A Hugging Face id, if the model is not SmolLM2-135M.
    model: str | None = None
    # Tokens of a system prompt that all rows share, and of a document in each row's prompt. `limit` counts neither.
    system: int = 0
    document: int = 0
    # Rows whose responses all get the same reward.
    tied: int = 0
    # The Hugging Face id of the teacher in distillation. Without one, the teacher is a changed copy of the model.
    teacher: str | None = None

    @property
    def trainer(self) -> str:
        """The name of TRL's trainer."""
        return "grpo" if self.algorithm == "rlvr" else self.algorithm

    @property
    def row_tokens(self) -> int:
        return self.system + self.document + self.limit

    @property
    def is_sampled(self) -> bool:
        return self.trainer in ("grpo", "ppo", "distill")

    @property
    def has_samplers(self) -> bool:
        """Whether TRL's trainer offers a choice of samplers."""
        return self.trainer in ("grpo", "distill")

    @property
    def responses(self) -> int:
        return self.batch * self.group

    @property
    def temperature(self) -> float:
        """Uneven responses are sampled almost uniformly, so that the seed decides their lengths, and not the weights."""
        return 100.0 if self.lengths == "uneven" else 1.0


def with_adapters(job: Job) -> list[Job]:
    return [
        job,
        replace(job, name=f"{job.name}-lora", title=f"{job.title}, LoRA", weights="lora"),
        replace(job, name=f"{job.name}-4bit", title=f"{job.title}, QLoRA", weights="4bit"),
    ]


SHORT = SHORT_JOBS["grpo"]
OLMO = "allenai/OLMo-2-0425-1B-Instruct"
TEACHER = "HuggingFaceTB/SmolLM2-360M-Instruct"
JOBS = {
    job.name: job
    for job in [
        Job("short", "GRPO, 4 × 8 × 32 tokens", "grpo", SHORT.prompts, SHORT.responses, SHORT.tokens),
        *with_adapters(Job("long", "GRPO, 8 × 256", "grpo", batch=1, group=8, limit=256)),
        *with_adapters(Job("uneven", "GRPO, 4 × up to 1,024", "grpo", batch=1, group=4, limit=1024, lengths="uneven")),
        Job("ppo", "PPO, 8 × 1 × 128", "ppo", batch=8, group=1, limit=128),
        Job("sft", "SFT, 4 × up to 2,048", "sft", batch=4, group=1, limit=2048, lengths="uneven"),
        Job("dpo", "DPO, 2 pairs up to 2,048", "dpo", batch=2, group=2, limit=2048, lengths="uneven"),
        Job("distill", "Distillation from 360M, 8 × 256", "distill", batch=8, group=1, limit=256, teacher=TEACHER),
        Job("1b", "GRPO on OLMo 2 1B, 4 × 64, LoRA", "grpo", batch=1, group=4, limit=64, weights="lora", model=OLMO),
        Job("tied", "RLVR, 2 × 8 × 64 after 1,000, half tied", "rlvr", batch=2, group=8, limit=64, system=1000, tied=1),
        Job("sft-system", "SFT, 8 × 128 after 2,000", "sft", batch=8, group=1, limit=128, system=2000),
        Job("document", "GRPO, 8 × 32 after 4,200", "grpo", batch=1, group=8, limit=32, document=4200),
    ]
}
