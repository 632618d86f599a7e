"""A Python reward that computes on the GPU."""

import json
import math
from pathlib import Path

import torch

from .figures import Figure
from .models import RandomModel, text_of
from .trial import RUN, Trial, write_rows

REWARD = """
import torch

SINES = torch.arange(2**24, dtype=torch.float64, device="{device}").sin()


def sines(response):
    tokens = [int(word[1:]) for word in response.split()]
    return {{"score": SINES[tokens].sum().item(), "device": SINES.device.type}}
"""


def cuda_reward(trial: Trial) -> list[Figure]:
    """A reward function that puts its own model on `cuda` does not see the GPU.

    verl issues 2416 and 2042.
    """
    model = RandomModel(trial, {"vocab_size": 32_768})
    model.end_responses_after(20)
    model.save()

    Path("reward.py").write_text(REWARD.format(device=trial.torch_device))
    write_rows({"prompt": text_of(model.tokens(9))} for _ in range(8))
    sizes = {"steps": 3, "batch": trial.sized(4, 2), "group": trial.sized(8, 2)}
    params = {"base": "./model", "prompts": "rows.jsonl", "score": "reward.py:sines", "form": "plain", "held": "none"}
    words = [f"{name}={value}" for name, value in (params | sizes | {"limit": trial.sized(32, 8)}).items()]
    trial.run("grpo", *words, "--dtype=bf16", f"--out={RUN}", "--no-save")

    samples = [json.loads(line) for line in (RUN / "samples.jsonl").read_text().splitlines()]
    errors = []
    for sample in samples:
        expected = sum(math.sin(int(word[1:])) for word in sample["response"].split())
        errors.append(math.nan if sample["reward"] is None else sample["reward"] - expected)
    devices = [(sample.get("extra") or {}).get("score", {}).get("device") for sample in samples]
    return [
        Figure("missing responses", math.prod(sizes.values()) - len(samples), 0),
        Figure("error of a reward", torch.tensor(errors).abs().max().item(), 1e-4),
        Figure("scored on another device", len(devices) - devices.count(trial.torch_device), 0),
    ]
