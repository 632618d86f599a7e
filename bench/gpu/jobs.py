"""The jobs of `bench/run --gpu`, with their models and rows."""

import random
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from bench.common.measuring import Json
from bench.common.prompts import one_token_words

PROMPT_WORDS = 100
LORA_RANK = 16


@dataclass(frozen=True)
class Job:
    algorithm: Literal["grpo", "sft", "dpo", "distill"]
    # A file of bench/dry_card/shapes.
    shape: str
    # Rows per step, and responses per row.
    batch: int
    group: int
    # Tokens of every response.
    tokens: int
    has_lora: bool = False
    # Keeps only the first layers of a model that is too large for one GPU.
    layers: int | None = None
    # Rows in one of TRL's passes. Without it, the job is not run on TRL.
    trl_rows: int | None = None

    @property
    def is_sampled(self) -> bool:
        return self.algorithm in ("grpo", "distill")


JOBS = {
    "grpo": Job("grpo", "Qwen3-1.7B", batch=16, group=8, tokens=512, trl_rows=16),
    "sft": Job("sft", "Qwen3-1.7B", batch=32, group=1, tokens=2048, trl_rows=8),
    "dpo": Job("dpo", "Qwen3-1.7B", batch=16, group=2, tokens=1024, trl_rows=4),
    "distill": Job("distill", "Qwen3-1.7B", batch=64, group=1, tokens=512),
    "long": Job("grpo", "Qwen3-1.7B", batch=2, group=8, tokens=4096),
    "grpo-8b": Job("grpo", "Qwen3-8B", batch=8, group=8, tokens=512, has_lora=True, trl_rows=8),
    "sft-8b": Job("sft", "Qwen3-8B", batch=16, group=1, tokens=2048, has_lora=True, trl_rows=2),
    "moe": Job("grpo", "Qwen3-30B-A3B", batch=16, group=8, tokens=512, layers=4),
    "deltanet": Job("grpo", "Qwen3.5-9B", batch=16, group=8, tokens=512, layers=4),
}


def write_model(job: Job, folder: Path) -> None:
    """A checkpoint with random weights. A GPU multiplies zeros faster, and a trained model would end its responses early."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    from bench.dry_card.models import SHAPES, VACANT_IDS, keep_layers, read_json, write_padded_tokenizer

    folder.mkdir()
    config = read_json(SHAPES / f"{job.shape}.json")
    if job.layers:
        keep_layers(config, job.layers)
    config["eos_token_id"] = write_padded_tokenizer(config["vocab_size"] - VACANT_IDS, folder)
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"):
        AutoModelForCausalLM.from_config(AutoConfig.for_model(**config), dtype=torch.bfloat16).save_pretrained(folder)
    torch.cuda.empty_cache()


def rows_of(job: Job, model: Path, steps: int) -> list[Json]:
    """Conversations of random words, each of which is one token."""
    words, draw = one_token_words(model), random.Random(0)

    def turn(role: str, length: int) -> list[Json]:
        return [{"role": role, "content": " ".join(draw.choices(words, k=length))}]

    columns = {"sft": ["completion"], "dpo": ["chosen", "rejected"]}.get(job.algorithm, [])
    # The template's end of a turn, and a first word without its space, take a few tokens.
    answer_words = job.tokens - 8
    return [
        {"prompt": turn("user", PROMPT_WORDS)}
        | ({"is_tied": False} if job.algorithm == "grpo" else {})
        | {column: turn("assistant", answer_words) for column in columns}
        for _ in range(job.batch * steps)
    ]
