"""Faults of memory. These cases read or fill the whole card, so nothing else may run on it."""

import os
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

import torch

from .figures import Figure
from .models import RandomModel
from .reference import Reference
from .sampling import Grpo, Samples
from .trial import (
    INTERRUPTED_CODE,
    PROGRAM,
    RUN,
    Trial,
    await_iteration,
    descendants,
    expect_exit,
    free_cached_memory,
    latest_iteration,
    logged_steps,
    process_fields,
)

GB = 10**9
MAX_RISE_MB = 50
# The field of `process_fields` with the resident pages.
RESIDENT_PAGES = 21


def memory_growth(trial: Trial) -> list[Figure]:
    """GRPO with LoRA takes more memory in every iteration.

    unsloth issue 2470, AReaL pull request 1385.
    """
    model = RandomModel(trial, {})
    model.end_responses_after(20)
    model.save()

    prompts = [model.tokens(model.random.randrange(5, trial.sized(400, 20))) for _ in range(24)]
    iterations = trial.sized(80, 8)
    settings = Grpo(4, trial.sized(8, 2), trial.sized(80, 6), lr=1e-5, iterations=100_000, lora="{ rank: 16 }")
    settings.write(prompts)
    # In bf16, oneDNN's cache on a CPU keeps growing for hundreds of iterations.
    dtype = "bf16" if trial.device == "cuda" else "f32"
    process = trial.start(PROGRAM, f"--dtype={dtype}", f"--out={RUN}", "--no-save")

    resident_bytes: list[int] = []
    while len(resident_bytes) < iterations:
        await_iteration(process, latest_iteration() + 1)
        pages = [int(fields[RESIDENT_PAGES]) for fields in map(process_fields, descendants(process.pid)) if fields]
        resident_bytes.append(sum(pages) * os.sysconf("SC_PAGE_SIZE"))
    steps = logged_steps()
    process.terminate()
    expect_exit(process, INTERRUPTED_CODE)

    figures = [Figure("iterations", len(steps)), steady_rise("host", resident_bytes)]
    if trial.device == "cuda":
        figures.append(steady_rise("GPU", [step["gpu_memory"] for step in steps]))
    return figures


def steady_rise(memory: str, sizes: Sequence[int]) -> Figure:
    """The smaller of the last two rises from one quarter of the run to the next. A cache that grows once gives 0."""
    bounds = [len(sizes) * quarter // 4 for quarter in range(5)]
    megabytes = [round(median(sizes[bounds[quarter] : bounds[quarter + 1]]) / 1e6) for quarter in range(4)]
    rise = min(megabytes[2] - megabytes[1], megabytes[3] - megabytes[2])
    return Figure(f"{memory} memory of {' → '.join(map(str, megabytes))} MB rises by", rise, MAX_RISE_MB)


def full_card(trial: Trial) -> list[Figure]:
    """A run assumes that it has the whole card. With 14 GB free it must shrink its cache and its passes, and with 3 GB refuse.

    vLLM pull requests 54932 and 18858.
    """
    model = RandomModel(trial, {"num_hidden_layers": trial.sized(8, 2), "num_key_value_heads": 14})
    model.save()
    prompts = [model.tokens(trial.sized(4000, 20) + row) for row in range(trial.sized(64, 2))]
    Grpo(len(prompts), trial.sized(4, 2), trial.sized(128, 6), lr=1e-5, iterations=2).write(prompts)
    # The checks before a run must fit as well.
    trial = replace(trial, variables={})

    ballast = [occupy_all_but(trial, 14 * GB)]
    trial.run(PROGRAM, "--dtype=bf16", f"--out={RUN}", "--inspect=2")

    figures = []
    if trial.torch_device == "cuda":
        await_free_memory(13 * GB)
        ballast.append(occupy_all_but(trial, 3 * GB))
        with Path("refusal.log").open("w") as log:
            expect_exit(trial.start(PROGRAM, "--dtype=bf16", "--out=refused", "--no-save", log=log), 1)
        figures.append(Figure("refusals without P201", int("P201" not in Path("refusal.log").read_text()), 0))

    ballast.clear()
    return figures + Samples(prompts, count=8).errors(partial(Reference, RUN / "policy", trial.torch_device))


def occupy_all_but(trial: Trial, free_bytes: int) -> torch.Tensor:
    free_cached_memory()
    excess = torch.cuda.mem_get_info()[0] - free_bytes if trial.torch_device == "cuda" else 0
    return torch.empty(max(0, excess), dtype=torch.uint8, device=trial.torch_device)


def await_free_memory(free_bytes: int) -> None:
    """The driver frees a process's memory a moment after its end."""
    give_up = time.monotonic() + 5
    while torch.cuda.mem_get_info()[0] < free_bytes and time.monotonic() < give_up:
        time.sleep(0.1)
