"""The jobs of `bench/run --gpu`, with their models and rows."""

import random
import shutil
import zlib
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

from bench.common.measuring import Json
from bench.common.prompts import one_token_words

LORA_RANK = 16
# Sizes that replace those of a shape in a rehearsal. The vocabulary is the smallest that holds SmolLM2's tokenizer.
TINY_WIDTHS: Json = {
    "hidden_size": 64,
    "intermediate_size": 64,
    "moe_intermediate_size": 64,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "num_global_key_value_heads": 1,
    "head_dim": 64,
    "global_head_dim": 128,
    "linear_num_key_heads": 1,
    "linear_num_value_heads": 2,
    # A token takes all experts. Among so few tokens, a route that rounding changes would dominate a comparison.
    "num_experts": 8,
    "num_local_experts": 4,
    "n_routed_experts": 4,
    "vocab_size": 49_664,
}


@dataclass(frozen=True)
class Job:
    # A shipped program, or `sampling.rlhf` of this folder.
    program: Literal["grpo", "ppo", "sft", "dpo", "distill", "sampling"]
    # A file of bench/dry_card/shapes.
    shape: str
    # Rows per step, and responses per row.
    batch: int
    group: int
    # Tokens of every response.
    tokens: int
    # The first step is dropped, and the last is traced.
    steps: int = 3
    has_lora: bool = False
    # Keeps only the first layers of a model that is too large for one GPU.
    layers: int | None = None
    # Rows in one of TRL's passes. Without it, the job is not run on TRL.
    trl_rows: int | None = None
    # Further params of rlhf's program.
    params: Json = field(default_factory=dict)
    prompt_words: int = 100
    is_tiny: bool = False

    @property
    def is_sampled(self) -> bool:
        return self.program not in ("sft", "dpo")

    @property
    def has_reward(self) -> bool:
        return self.program in ("grpo", "ppo")

    def tiny(self) -> "Job":
        """The same job at sizes that only show whether it runs."""
        return replace(
            self,
            batch=1 if self.is_sampled else 2,
            group=min(self.group, 2),
            tokens=3 if self.is_sampled else 16,
            steps=3,
            layers=self.layers or 1,
            trl_rows=self.trl_rows and 2,
            prompt_words=4,
            is_tiny=True,
        )


JOBS = {
    "small": Job("grpo", "Qwen2.5-0.5B-Instruct", batch=8, group=8, tokens=256, steps=5, trl_rows=64),
    "grpo": Job("grpo", "Qwen3-1.7B", batch=16, group=8, tokens=512, steps=4, trl_rows=16),
    "wide": Job("grpo", "Qwen3-1.7B", batch=64, group=8, tokens=512, params={"top_p": 0.95}),
    "long": Job("grpo", "Qwen3-1.7B", batch=2, group=8, tokens=4096),
    "ppo": Job("ppo", "Qwen3-1.7B", batch=16, group=8, tokens=512),
    "distill": Job("distill", "Qwen3-1.7B", batch=64, group=1, tokens=512),
    "sft": Job("sft", "Qwen3-1.7B", batch=32, group=1, tokens=2048, steps=4, trl_rows=8),
    "sft-16k": Job("sft", "Qwen3-1.7B", batch=4, group=1, tokens=16_384, trl_rows=1),
    "dpo": Job("dpo", "Qwen3-1.7B", batch=16, group=2, tokens=1024, steps=4, trl_rows=4),
    "grpo-8b": Job("grpo", "Qwen3-8B", batch=8, group=8, tokens=512, has_lora=True, trl_rows=8),
    "sft-8b": Job("sft", "Qwen3-8B", batch=16, group=1, tokens=2048, steps=4, has_lora=True, trl_rows=2),
    "qlora-8b": Job("grpo", "Qwen3-8B", batch=2, group=8, tokens=128, has_lora=True, params={"bits": 4}),
    "sample-8b": Job("sampling", "Qwen3-8B", batch=8, group=8, tokens=512),
    "sample-8b-2": Job("sampling", "Qwen3-8B", batch=1, group=2, tokens=256),
    "moe": Job("grpo", "Qwen3-30B-A3B", batch=16, group=8, tokens=512, layers=4),
    "deltanet": Job("grpo", "Qwen3.5-9B", batch=16, group=8, tokens=512, layers=4),
    "oss": Job("grpo", "gpt-oss-20b", batch=8, group=8, tokens=512, layers=2),
}


def ensure_model(job: Job, models: Path, role: Literal["policy", "teacher"] = "policy") -> Path:
    """The job's checkpoint in the folder `models`, which is written unless another job has left it there."""
    folder = models / f"{job.shape}-{job.layers or 'all'}-layers-{role}{'-tiny' if job.is_tiny else ''}"
    if not folder.exists():
        # A job that is killed here must not leave half a model to the next one.
        unfinished = models / "unfinished"
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir(parents=True)
        write_model(job, unfinished, seed=zlib.crc32(role.encode()))
        unfinished.rename(folder)
    return folder


def write_model(job: Job, folder: Path, seed: int) -> None:
    """A checkpoint with random weights. A GPU multiplies zeros faster, and a trained model would end its responses early."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM, logging

    from bench.dry_card.models import SHAPES, VACANT_IDS, keep_layers, read_json, write_padded_tokenizer

    config = read_json(SHAPES / f"{job.shape}.json")
    if job.layers:
        keep_layers(config, job.layers)
    if job.is_tiny:
        config |= {key: width for key, width in TINY_WIDTHS.items() if key in config}
    config["eos_token_id"] = write_padded_tokenizer(config["vocab_size"] - VACANT_IDS, folder)

    logging.disable_progress_bar()
    torch.manual_seed(seed)
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"):
        AutoModelForCausalLM.from_config(AutoConfig.for_model(**config), dtype=torch.bfloat16).save_pretrained(folder)
    torch.cuda.empty_cache()


def rows_of(job: Job, model: Path) -> list[Json]:
    """Conversations of random words, each of which is one token."""
    words = one_token_words(model)
    draw = random.Random(0)

    def turn(role: str, length: int) -> list[Json]:
        return [{"role": role, "content": " ".join(draw.choices(words, k=length))}]

    columns = {"sft": ["completion"], "dpo": ["chosen", "rejected"]}.get(job.program, [])
    # The template's end of a turn, and a first word without its space, take a few tokens.
    answer_words = job.tokens - 8
    return [
        {"prompt": turn("user", job.prompt_words)}
        | ({"is_tied": False} if job.has_reward else {})
        | {column: turn("assistant", answer_words) for column in columns}
        for _ in range(job.batch * job.steps)
    ]
