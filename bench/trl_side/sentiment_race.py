"""TRL's side of `bench/run --race`, with the settings of race/sentiment.rlhf. It prints lines like those of `rlhf run --json`.

python -m bench.trl_side.sentiment_race SETTINGS, a JSON object with that program's params, `seed` and `precision`
"""

import json
import sys
import time
from pathlib import Path
from statistics import mean
from typing import Any

import torch
from datasets import Dataset
from transformers import TrainerCallback
from trl import GRPOTrainer

from bench.common.measuring import Json
from bench.race.sentiment_reward import Positive

from .config import Setup

# TRL's metrics under the names that rlhf gives them.
METRICS = {
    "reward": "reward",
    "kl": "kl",
    "completions/mean_length": "length",
    "grad_norm": "policy.grad_norm",
    "seconds": "positive/seconds",
    "checksum": "positive/checksum",
}


class Report(TrainerCallback):  # type: ignore[misc]
    """Prints every step, and evaluates before the first and after each."""

    def __init__(self, trainer: Any, reward: Positive, settings: Json) -> None:
        self.trainer, self.reward, self.tokens = trainer, reward, settings["tokens"]
        self.held_out = [row["prompt"] for row in read_rows(settings["held_out"])]

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.evaluate()

    def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
        if "loss" in logs:
            metrics = {ours: logs[theirs] for theirs, ours in METRICS.items()}
            print(json.dumps({"event": "iteration", "metrics": metrics}), flush=True)
            self.evaluate()

    def evaluate(self) -> None:
        start, tokenizer = time.perf_counter(), self.trainer.processing_class
        inputs = tokenizer(self.held_out, padding=True, padding_side="left", return_tensors="pt")
        # One autocast region casts the weights once for all tokens.
        with torch.no_grad(), self.trainer.accelerator.autocast():
            ids = self.trainer.model.generate(
                **inputs, do_sample=False, min_new_tokens=self.tokens, max_new_tokens=self.tokens, use_cache=True
            )
        texts = tokenizer.batch_decode(ids[:, -self.tokens :], skip_special_tokens=True)
        metrics = {"held_reward": mean(self.reward(self.held_out, texts, lambda _name, _value: None))}
        print(
            json.dumps({"event": "eval", "metrics": metrics, "total_seconds": time.perf_counter() - start}), flush=True
        )


def read_rows(file: str) -> list[Json]:
    return [json.loads(line) for line in Path(file).read_text().splitlines()]


def main(settings: Json) -> None:
    reward = Positive(settings["classifier"], settings["dtype"], settings["threads"])
    setup = Setup(Path(settings["prompts"]).parent / "run", settings["precision"])
    config = setup.grpo_config(
        per_device_train_batch_size=settings["batch"] * settings["group"],
        num_generations=settings["group"],
        num_train_epochs=1,
        shuffle_dataset=False,
        seed=settings["seed"],
        max_completion_length=settings["tokens"],
        generation_kwargs={"min_new_tokens": settings["tokens"]},
        temperature=settings["temperature"],
        disable_dropout=True,
        beta=settings["beta"],
        use_bias_correction_kl=False,
        learning_rate=settings["lr"],
    )

    prompts = Dataset.from_list(read_rows(settings["prompts"]))
    trainer = GRPOTrainer(model=settings["base"], reward_funcs=reward, args=config, train_dataset=prompts)
    setup.verify(trainer, trainer.model)
    trainer.add_callback(Report(trainer, reward, settings))
    trainer.train()


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
