"""A job of bench/run on TRL. Each step prints a line like those of `rlhf run --json`.

python -m bench.trl_side.step grpo|sft|dpo MODEL STEPS cpu|cuda f32|"bf16 autocast"|"bf16 weights"
"""

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from transformers import TrainerCallback
from trl import DPOTrainer, GRPOTrainer, SFTTrainer

from bench.common.measuring import THREADS, Json, scratch
from bench.common.prompts import templated
from bench.step.short_jobs import JOBS, rows

from .config import Setup
from .number_reward import reward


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


def grpo(model: Path, setup: Setup, options: Json) -> Any:
    job = JOBS["grpo"]
    data = [
        {"prompt": [{"role": "user", "content": row["question"]}], "answer": row["answer"]}
        for row in rows("grpo", model)
    ]
    config = setup.grpo_config(
        per_device_train_batch_size=job.prompts * job.responses,
        num_generations=job.responses,
        max_completion_length=job.tokens,
        generation_kwargs={"min_new_tokens": job.tokens},
        beta=0.04,
        learning_rate=1e-5,
        **options,
    )
    return Timed(model=str(model), reward_funcs=reward, args=config, train_dataset=Dataset.from_list(data))


def sft(model: Path, setup: Setup, options: Json) -> Any:
    frame = templated("{}", model)
    data = [{"prompt": frame.format(row["question"]), "completion": row["chosen"]} for row in rows("sft", model)]
    config = setup.sft_config(per_device_train_batch_size=len(data), learning_rate=1e-6, **options)
    trainer = SFTTrainer(model=str(model), args=config, train_dataset=Dataset.from_list(data))
    batch = trainer.data_collator(list(trainer.train_dataset))
    REPORT.length = int((batch["labels"] >= 0).sum()) / len(data)
    return trainer


def dpo(model: Path, setup: Setup, options: Json) -> Any:
    frame = templated("{}", model)
    data = [
        {"prompt": frame.format(row["question"]), "chosen": row["chosen"], "rejected": row["rejected"]}
        for row in rows("dpo", model)
    ]
    config = setup.dpo_config(per_device_train_batch_size=len(data), beta=0.1, learning_rate=1e-6, **options)
    trainer = DPOTrainer(model=str(model), args=config, train_dataset=Dataset.from_list(data))
    batch = trainer.data_collator(list(trainer.train_dataset))
    REPORT.length = int(batch["completion_mask"].sum()) / (2 * len(data))
    return trainer


def main(job: str, model: str, steps: str, device: str, precision: str) -> None:
    torch.set_num_threads(THREADS)
    with scratch() as output:
        setup = Setup(output, precision, device)
        options = {"max_steps": int(steps), "seed": 0}
        trainer = {"grpo": grpo, "sft": sft, "dpo": dpo}[job](Path(model), setup, options)
        setup.verify(trainer, trainer.model)
        trainer.add_callback(REPORT)
        trainer.train()


if __name__ == "__main__":
    main(*sys.argv[1:])
