"""A job of bench/run on TRL. Each step prints a line like those of `rlhf run --json`.

python -m bench.trl_side.step grpo|sft|dpo MODEL STEPS cpu|cuda f32|"bf16 autocast"|"bf16 weights"
"""

import json
import re
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from transformers import TrainerCallback
from trl import DPOConfig, DPOTrainer, GRPOConfig, GRPOTrainer, SFTConfig, SFTTrainer

from bench.common.measuring import THREADS, expect
from bench.common.prompts import templated
from bench.step.short_jobs import JOBS, rows


class Report(TrainerCallback):  # type: ignore[misc]
    """Prints a step's line when the step has ended."""

    generating = 0.0
    length = 0.0

    def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
        if "loss" in logs:
            metrics = {"length": logs.get("completions/mean_length", self.length), "policy.loss": logs["loss"]}
            print(
                json.dumps({"event": "iteration", "seconds": {"roll": self.generating}, "metrics": metrics}), flush=True
            )
            self.generating = 0.0


REPORT = Report()


class Timed(GRPOTrainer):  # type: ignore[misc]
    def _generate_single_turn(self, *args: Any, **kwargs: Any) -> Any:
        start = time.perf_counter()
        result = super()._generate_single_turn(*args, **kwargs)
        REPORT.generating += time.perf_counter() - start
        return result


def reward(completions: list[Any], answer: list[str], **_: Any) -> list[float]:
    return [float(last_number(c[0]["content"]) == float(a)) for c, a in zip(completions, answer, strict=True)]


def last_number(text: str) -> float | None:
    found = re.findall(r"-?\d+(?:\.\d+)?", text)
    return float(found[-1]) if found else None


def grpo(model: Path, settings: dict[str, Any]) -> Any:
    job = JOBS["grpo"]
    data = [
        {"prompt": [{"role": "user", "content": row["question"]}], "answer": row["answer"]}
        for row in rows("grpo", model)
    ]
    config = GRPOConfig(
        per_device_train_batch_size=job.prompts * job.responses,
        num_generations=job.responses,
        max_completion_length=job.tokens,
        generation_kwargs={"min_new_tokens": job.tokens},
        temperature=1.0,
        top_p=1.0,
        top_k=0,
        beta=0.04,
        epsilon=0.2,
        loss_type="grpo",
        scale_rewards="group",
        learning_rate=1e-5,
        **settings,
    )
    return Timed(model=str(model), reward_funcs=reward, args=config, train_dataset=Dataset.from_list(data))


def sft(model: Path, settings: dict[str, Any]) -> Any:
    frame = templated("{}", model)
    data = [{"prompt": frame.format(row["question"]), "completion": row["chosen"]} for row in rows("sft", model)]
    config = SFTConfig(per_device_train_batch_size=len(data), learning_rate=1e-6, **settings)
    trainer = SFTTrainer(model=str(model), args=config, train_dataset=Dataset.from_list(data))
    batch = trainer.data_collator(list(trainer.train_dataset))
    REPORT.length = int((batch["labels"] >= 0).sum()) / len(data)
    return trainer


def dpo(model: Path, settings: dict[str, Any]) -> Any:
    frame = templated("{}", model)
    data = [
        {"prompt": frame.format(row["question"]), "chosen": row["chosen"], "rejected": row["rejected"]}
        for row in rows("dpo", model)
    ]
    config = DPOConfig(per_device_train_batch_size=len(data), beta=0.1, learning_rate=1e-6, **settings)
    trainer = DPOTrainer(model=str(model), args=config, train_dataset=Dataset.from_list(data))
    batch = trainer.data_collator(list(trainer.train_dataset))
    REPORT.length = int(batch["completion_mask"].sum()) / (2 * len(data))
    return trainer


def shared_settings(output: str, device: str, precision: str) -> dict[str, Any]:
    """TRL's defaults, except for rlhf's constant learning rate, and for activation checkpointing, which costs time."""
    return {
        "output_dir": output,
        "model_init_kwargs": {"dtype": "bfloat16" if precision == "bf16 weights" else "float32"},
        "use_cpu": device == "cpu",
        "bf16": precision == "bf16 autocast",
        "activation_checkpointing": False,
        "lr_scheduler_type": "constant",
        "max_grad_norm": 1.0,
        "logging_steps": 1,
        "save_strategy": "no",
        "report_to": "none",
        "disable_tqdm": True,
    }


def verify(trainer: Any, precision: str) -> None:
    expect("TRL's activation checkpointing", trainer.model.is_activation_checkpointing, False)
    expect("TRL's autocast", trainer.accelerator.native_amp, precision == "bf16 autocast")
    expect("TRL's weights", trainer.model.dtype, torch.bfloat16 if precision == "bf16 weights" else torch.float32)


def main(job: str, model: str, steps: str, device: str, precision: str) -> None:
    torch.set_num_threads(THREADS)
    with tempfile.TemporaryDirectory(prefix="rlhf-bench-") as output:
        settings = shared_settings(output, device, precision) | {"max_steps": int(steps), "seed": 0}
        trainer = {"grpo": grpo, "sft": sft, "dpo": dpo}[job](Path(model), settings)
        verify(trainer, precision)
        trainer.add_callback(REPORT)
        trainer.train()


if __name__ == "__main__":
    main(*sys.argv[1:])
