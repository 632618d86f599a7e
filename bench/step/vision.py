"""Times a GRPO step on SmolVLM in rlhf and in TRL, in f32, with a frozen vision tower and a reference model.

A step has one new image of one tile, so rlhf's cache holds none from an earlier step, and 8 responses of 32 tokens.
The first step is not counted.
"""

import argparse
import base64
import io
import json
import sys
from itertools import pairwise
from pathlib import Path

from huggingface_hub import snapshot_download

from bench.common.measuring import ROOT, THREADS, Child, Spread, expect, print_table, rlhf_run, scratch

PROGRAM = Path(__file__).with_name("vision.rlhf")
MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
GROUP = 8
TOKENS = 32


def train_with_trl(model: str, steps: int) -> None:
    import torch
    from datasets import Dataset
    from PIL import Image
    from transformers import AutoProcessor
    from trl import GRPOConfig, GRPOTrainer

    from bench.trl_side.step import REPORT, reward, shared_settings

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
        config = GRPOConfig(
            per_device_train_batch_size=GROUP,
            num_generations=GROUP,
            max_completion_length=TOKENS,
            generation_kwargs={"min_new_tokens": TOKENS},
            beta=0.04,
            loss_type="grpo",
            learning_rate=1e-5,
            max_steps=steps,
            **shared_settings(str(folder), "cpu", "f32"),
        )

        processor = AutoProcessor.from_pretrained(model, size={"longest_edge": 512}, padding_side="left")
        trainer = GRPOTrainer(
            model, reward, config, Dataset.from_list(rows), processing_class=processor, callbacks=[REPORT]
        )
        trainer.model.model.vision_model.requires_grad_(False)
        trainer.model.model.connector.requires_grad_(False)
        trainer.train()


def step_seconds(child: Child) -> Spread:
    steps = list(child.events())
    expect("the lengths of the responses", {step["metrics"]["length"] for step in steps}, {TOKENS})
    return Spread.of([later["at"] - earlier["at"] for earlier, later in pairwise(steps)])


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench/run --vision-step", description=__doc__)
    parser.add_argument("--steps", type=int, default=3, help="timed steps of each side")
    parser.add_argument("--as-trl", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()

    model = snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    if options.as_trl:
        train_with_trl(model, options.steps + 1)
        return

    theirs = step_seconds(Child([sys.executable, "-m", "bench.step.vision", *sys.argv[1:], "--as-trl"]))
    with scratch() as folder:
        flags = {
            "iterations": options.steps + 1,
            "threads": THREADS,
            "dtype": "f32",
            "device": "cpu",
            "out": folder / "run",
        }
        ours = step_seconds(rlhf_run(PROGRAM, {"base": model}, flags))
    print_table([["TRL, s", "rlhf, s", "ratio"], [f"{seconds:.1f}" for seconds in (theirs, ours, theirs / ours)]])


if __name__ == "__main__":
    main()
