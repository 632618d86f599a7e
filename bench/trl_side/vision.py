"""TRL's side of `bench/run --vision-step`. Each step prints a line like those of `rlhf run --json`.

python -m bench.trl_side.vision MODEL STEPS
"""

import base64
import io
import json
import sys

import torch
from datasets import Dataset
from PIL import Image
from transformers import AutoProcessor
from trl import GRPOTrainer

from bench.common.measuring import ROOT, THREADS, scratch
from bench.step.vision import GROUP, TOKENS

from .config import Setup
from .number_reward import reward
from .step import REPORT


def main(model: str, steps: str) -> None:
    torch.set_num_threads(THREADS)
    rows = [
        {
            "prompt": [{"role": "user", "content": "Which digit is this?"}],
            "image": Image.open(io.BytesIO(base64.b64decode(row["image"].partition(",")[2]))),
            "answer": row["digit"],
        }
        for row in map(json.loads, (ROOT / "algorithms/data/digits.jsonl").read_text().splitlines())
    ]

    with scratch() as folder:
        config = Setup(folder, "f32").grpo_config(
            per_device_train_batch_size=GROUP,
            num_generations=GROUP,
            max_completion_length=TOKENS,
            generation_kwargs={"min_new_tokens": TOKENS},
            beta=0.04,
            learning_rate=1e-5,
            max_steps=int(steps),
        )

        processor = AutoProcessor.from_pretrained(model, size={"longest_edge": 512}, padding_side="left")
        trainer = GRPOTrainer(
            model, reward, config, Dataset.from_list(rows), processing_class=processor, callbacks=[REPORT]
        )
        trainer.model.model.vision_model.requires_grad_(False)
        trainer.model.model.connector.requires_grad_(False)
        trainer.train()


if __name__ == "__main__":
    main(*sys.argv[1:])
