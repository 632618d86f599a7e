"""Times a GRPO step on SmolVLM in rlhf and in TRL, in f32, with a frozen vision tower and a reference model.

A step has one new image of one tile, so rlhf's cache holds none from an earlier step, and 8 responses of 32 tokens.
The first step is not counted.
"""

import argparse
from itertools import pairwise
from pathlib import Path

from huggingface_hub import snapshot_download

from bench.common.measuring import THREADS, Child, Spread, expect, print_table, rlhf_run, scratch
from bench.common.trl_process import trl_run

PROGRAM = Path(__file__).with_name("vision.rlhf")
MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
GROUP = 8
TOKENS = 32


def step_seconds(child: Child) -> Spread:
    steps = list(child.events())
    expect("the lengths of the responses", {step["metrics"]["length"] for step in steps}, {TOKENS})
    return Spread.of([later["at"] - earlier["at"] for earlier, later in pairwise(steps)])


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench/run --vision-step", description=__doc__)
    parser.add_argument("--steps", type=int, default=3, help="timed steps of each side")
    options = parser.parse_args()

    model = snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    theirs = step_seconds(trl_run("vision", model, options.steps + 1))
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
