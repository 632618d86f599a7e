"""TRL's side of `bench/run --race-sums`, with the defaults of algorithms/grpo.rlhf. It prints lines like those of `rlhf run --json`.

python -m bench.trl_side.sums_race MODEL SEED PRECISION FOLDER
"""

import json
import sys
from pathlib import Path
from typing import Any

from datasets import Dataset
from torch.optim.lr_scheduler import LambdaLR
from transformers import TrainerCallback
from trl import GRPOTrainer

from bench.common.measuring import ROOT

from .config import Setup
from .number_reward import reward

WARMUP = 2


class Report(TrainerCallback):  # type: ignore[misc]
    """Prints every step. An empty evaluation marks the end of start-up."""

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        print(json.dumps({"event": "eval", "total_seconds": 0}), flush=True)

    def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
        if "loss" in logs:
            print(json.dumps({"event": "iteration", "metrics": {"reward": logs["reward"]}}), flush=True)


class WarmupTrainer(GRPOTrainer):  # type: ignore[misc]
    """A trainer with rlhf's warm-up. That of transformers would spend a step at a rate of 0."""

    def create_scheduler(self, *_: Any, **__: Any) -> LambdaLR:
        self.lr_scheduler = LambdaLR(self.optimizer, lambda step: min(1, (step + 1) / WARMUP))
        return self.lr_scheduler


def main(model: str, seed: str, precision: str, folder: str) -> None:
    rows = map(json.loads, (ROOT / "algorithms/data/sums.jsonl").read_text().splitlines())
    sums = [{"prompt": [{"role": "user", "content": row["question"]}], "answer": row["answer"]} for row in rows]

    setup = Setup(Path(folder), precision)
    config = setup.grpo_config(
        per_device_train_batch_size=4 * 8,
        num_generations=8,
        max_steps=30,
        seed=int(seed),
        max_completion_length=16,
        beta=0.04,
        use_bias_correction_kl=False,
        learning_rate=4e-6,
    )

    trainer = WarmupTrainer(model=model, reward_funcs=reward, args=config, train_dataset=Dataset.from_list(sums))
    setup.verify(trainer, trainer.model)
    trainer.add_callback(Report())
    trainer.train()


if __name__ == "__main__":
    main(*sys.argv[1:])
