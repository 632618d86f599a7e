"""Trains tiny MoEs on stale samples, whose routing differs from the trained model's, and repeats every update in transformers.

There the experts of each token come from the weights that sampled it, and replace the result of the router's `torch.topk`. The loss,
the gradient and `policy.routing_drift` must agree, and the loss must differ from that with the other kind of routing.
`--all` takes every family and layout.

    python tests/reference/routing_replay.py RLHF interpreter/runtime/tests/fixtures [--all]
"""

import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import torch
from executable import read_metrics, read_samples, succeed
from family_training import DATA, PROMPT, load, prepare
from torch.overrides import TorchFunctionMode
from transformers.utils import logging

ITERATIONS = 4
TOKENS = 9
OLDEST = 2
RATE = 0.3
# Without moments and with an eps of 1, a step is RATE * g / (|g| + 1), so it shows the gradient.
PROGRAM = f"""
data kept = pool(size: 1) {{ said: rollout }}
model policy = causal("./model", balance: 0, optim: adamw({RATE}, betas: [0, 0], eps: 1, clip: 0))
step over d[B: 1], kept[R: 1], iterations: {ITERATIONS} {{
  roll = generate(policy, question, min_tokens: {TOKENS}, stale: 0..{OLDEST}, replay_routing: REPLAYS)[G: 3, T: ..{TOKENS}]
  scored = logp(policy, roll)
  train policy {{ minimize -mean(logp(policy, roll)) - mean(logp(policy, kept.said)) }}
  next kept = append(B, said: roll)
  log scored: mean(scored)
}}
data held = jsonl("held.jsonl") {{ question: text }}
eval every 1 over held {{
  greedy = generate(policy, question, temperature: 0)[T: ..1]
  log sure: mean(greedy.logp)
}}
"""


class Case(NamedTuple):
    family: str
    layout: str
    replays: bool = True


CASES = [
    Case("mixtral", "p2"),
    Case("mixtral", "d1", replays=False),
    Case("mixtral", "d2p2", replays=False),
    Case("mixtral", "d2e2"),
    Case("mixtral", "d2c2"),
    Case("qwen3-moe", "t2sp"),
    Case("qwen3-5-moe", "d2z3"),
    Case("gpt-oss", "rc"),
    Case("glm4-moe", "t2e2"),
    Case("deepseek-v3", "p2"),
]


class Routers(TorchFunctionMode):
    """Notes the experts that the routers select after the prompt, and replaces them by `forced`, `[layers, tokens, k]`."""

    def __init__(self, config, forced):
        super().__init__()
        names = ("num_local_experts", "num_experts", "n_routed_experts")
        self.experts = next(getattr(config, name) for name in names if hasattr(config, name))
        self.forced = forced
        self.selected = []

    def __torch_function__(self, function, _types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        if function is not torch.topk or args[0].shape[1:] != (self.experts,):
            return result
        experts = result.indices.clone()
        if self.forced is not None:
            experts[len(PROMPT) :] = self.forced[len(self.selected)]
        self.selected.append(result.indices[len(PROMPT) :].sort().values)
        return args[0].gather(1, experts), experts


def forward(model, response, forced=None):
    """The mean log-probability of a response, and the routers' choice for all its tokens but the first."""
    with Routers(model.config, forced) as routers:
        logits = model(torch.tensor([PROMPT + response[:-1]])).logits[0, len(PROMPT) - 1 :]
    return logits.log_softmax(-1).gather(1, torch.tensor(response)[:, None]).mean(), torch.stack(routers.selected)


def sampled_experts(versions, iteration, response):
    by_version = [forward(version, response)[1] for version in versions[:iteration]]
    samplers = [max(0, iteration - 1 - OLDEST + t * (OLDEST + 1) // TOKENS) for t in range(1, TOKENS)]
    return torch.stack([by_version[version][:, at] for at, version in enumerate(samplers)], 1)


def score(model, batch, replays):
    """The mean log-probability of a batch, and for each token whether a router leaves the sampled experts."""
    passes = [(*forward(model, response, experts if replays else None), experts) for response, experts in batch]
    differs = [(selected != experts).any(2).any(0) for _, selected, experts in passes]
    return torch.stack([logp for logp, _, _ in passes]).mean(), torch.cat(differs)


def train(rlhf, folder, case):
    """Stops once, so that the open responses and the pool pass through a resume state."""
    (folder / "p.rlhf").write_text(DATA + PROGRAM.replace("REPLAYS", str(case.replays).lower()))
    first = ["p.rlhf", "--out", "run", "--layout", case.layout, "--keep", str(ITERATIONS), "--iterations", "2"]
    for words in first, ["--resume", "run"]:
        succeed(rlhf, "run", *words, "--threads", "1", cwd=folder)


def compare(folder, replays):
    """The largest error, and the largest change of a batch's score with the other kind of routing."""
    saved = [f"run/checkpoint-{i}/policy" for i in range(1, ITERATIONS + 1)]
    versions = [load(folder / name) for name in ["model", *saved]]
    batches = [[] for _ in range(ITERATIONS)]
    for sample in read_samples(folder / "run"):
        response = [int(word[1:]) for word in sample["response"].split()]
        batches[sample["iteration"] - 1].append((response, sampled_experts(versions, sample["iteration"], response)))
    steps = read_metrics(folder / "run", "step")
    errors = []
    effects = []
    for index, metrics in zip(range(ITERATIONS), steps, strict=True):
        model = versions[index]
        logps, differs = zip(
            *(score(model, batch, replays) for batch in batches[max(0, index - 1) : index + 1]), strict=True
        )
        loss = -sum(logps)
        loss.backward()
        errors.append(metrics["policy.loss"] - loss.item())
        errors.append(metrics["scored"] - logps[-1].item())
        errors.append(metrics["policy.routing_drift"] - torch.cat(differs).float().mean().item())
        for before, after in zip(model.parameters(), versions[index + 1].parameters(), strict=True):
            errors.append(((before - after) / RATE - before.grad / (before.grad.abs() + 1)).abs().max().item())
        effects.append(abs(score(model, batches[index], not replays)[0] - logps[-1]).item())
    return max(map(abs, errors)), max(effects)


def main(rlhf, fixtures, *flags):
    logging.disable_progress_bar()
    torch.set_num_threads(1)
    for case in CASES if "--all" in flags else CASES[:2]:
        with tempfile.TemporaryDirectory() as folder:
            prepare(Path(fixtures, case.family), Path(folder))
            train(Path(rlhf).resolve(), Path(folder), case)
            error, effect = compare(Path(folder), case.replays)
        print(f"{case}: at most {error:.1e} from transformers; replay changes a score by {effect:.1e}")
        assert error < 5e-5 and effect > 1e-3


if __name__ == "__main__":
    main(*sys.argv[1:])
