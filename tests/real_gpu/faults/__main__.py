"""Tries one fault that users of other trainers have met on a GPU, in the current folder, and prints each figure with its limit.

A case writes a model with random weights and runs rlhf on it. Where no exact result is known, the reference is transformers in
f32, and the limit follows from the error that transformers itself has in bf16.
"""

import argparse
import json
import sys
from collections.abc import Callable
from pathlib import Path

import torch
from transformers import logging

from . import memory, resuming, rewards, sampler, sampling, updates
from .figures import Figure
from .trial import THREADS, Trial, UnexpectedRun

FUNCTIONS: list[Callable[[Trial], list[Figure]]] = [
    updates.long_sequence,
    updates.negative_scores,
    updates.idle_experts,
    sampling.large_cache,
    sampling.stale_graphs,
    sampling.stale_adapter,
    sampling.odd_sizes,
    sampler.top_p_draws,
    rewards.cuda_reward,
    resuming.killed,
    resuming.offloaded_resume,
    resuming.adam_8_bit,
    memory.memory_growth,
    memory.full_card,
]
CASES = {function.__name__: function for function in FUNCTIONS}
# Twelve cases share a card. Without a cap, the freed blocks that torch keeps for one would starve the others.
REFERENCE_BYTES = 19e9


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m faults", description=__doc__)
    parser.add_argument("rlhf", type=Path)
    parser.add_argument("case", choices=CASES)
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--size", choices=["real", "tiny"], default="real", help="tiny models only rehearse a case")
    options = parser.parse_args()
    trial = Trial(options.rlhf.absolute(), options.device, options.size)

    logging.disable_progress_bar()
    logging.set_verbosity_error()
    torch.set_num_threads(THREADS)
    # The reference must be exact, and cuDNN convolves in TF32.
    torch.backends.cudnn.enabled = False
    if trial.torch_device == "cuda" and options.case != "full_card":
        torch.cuda.set_per_process_memory_fraction(min(1.0, REFERENCE_BYTES / torch.cuda.mem_get_info()[1]))

    try:
        figures = CASES[options.case](trial)
    except UnexpectedRun as error:
        print(error)
        return 1
    Path("figures.json").write_text(json.dumps([figure._asdict() for figure in figures]))
    print(*figures, sep=", ")
    return int(not all(figure.is_within_limit for figure in figures))


if __name__ == "__main__":
    sys.exit(main())
