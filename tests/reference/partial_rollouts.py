"""Keeps every weight version of runs with `stale: a..b`, and lets transformers score each token with each of them.

`roll.logp` must be that of the version that the manual's formula names, and no neighbour's; `roll.age` must name it too.

    python tests/reference/partial_rollouts.py RLHF interpreter/runtime/tests/fixtures
"""

import itertools
import sys
import tempfile
from pathlib import Path

import torch
from executable import read_metrics, read_samples, succeed
from family_training import DATA, PROMPT, load, prepare
from transformers.utils import logging

ITERATIONS, GROUP, TOKENS = 7, 2, 10
PROGRAM = """
model policy = causal("./model", {model}optim: adamw(2e-2))
step over d[B: 1], iterations: {iterations} {{
  roll = generate(policy, question, min_tokens: {tokens}, {options})[G: {group}, T: ..{tokens}]
  train policy {{ minimize mean(exp(logp(policy, roll) - roll.logp)) }}
{logs}}}
data held = jsonl("held.jsonl") {{ question: text }}
eval every 1 over held {{
  greedy = generate(policy, question, temperature: 0)[T: ..1]
  log sure: mean(greedy.logp)
}}
"""
# Family, ages, layout, model options, and a top-k after which the tokens are rescored.
CASES = [
    ("qwen3", (0, 3), "d1", "", None),
    ("qwen3", (1, 4), "d2z3", "", None),
    ("qwen3", (3, 3), "t2", "", None),
    ("qwen3-5", (2, 4), "p2", "lora: { rank: 4, alpha: 16 }, ", None),
    ("qwen3", (0, 2), "d2", "", 20),
]


def scores(model, response, top_k):
    logits = model(torch.tensor([PROMPT + response])).logits[0, len(PROMPT) - 1 : -1]
    targets = torch.tensor(response).view(-1, 1)
    if top_k:
        logits = logits.masked_fill((logits < logits.topk(top_k).values[:, -1:]).scatter(1, targets, False), -1e9)
    return logits.log_softmax(-1).gather(1, targets)[:, 0]


def compare(rlhf, fixture, folder, ages, layout, model, top_k):
    """The largest difference from the named version, and the smallest from a neighbouring one."""
    prepare(fixture, folder)
    (newest, oldest), places = ages, itertools.product(("logp", "age"), range(GROUP), range(TOKENS))
    logs = "".join(
        f"  log {of}_{g}_{t}: sum(pick(sum(if index(T) == {t} then roll.{of} else 0, T), G, {g}))\n"
        for of, g, t in places
    )
    options = f"stale: {newest}..{oldest}" + (f", top_k: {top_k}, renormalize: true" if top_k else "")
    text = PROGRAM.format(model=model, iterations=ITERATIONS, tokens=TOKENS, group=GROUP, options=options, logs=logs)
    (folder / "p.rlhf").write_text(DATA + text)
    flags = ["--threads", "1", "--layout", layout, "--keep", str(ITERATIONS)]
    succeed(rlhf, "run", "p.rlhf", "--out", "run", *flags, cwd=folder)
    versions = [load(fixture), *(load(folder / f"run/checkpoint-{i}/policy") for i in range(1, ITERATIONS + 1))]
    steps = {step["iteration"]: step for step in read_metrics(folder / "run", "step")}
    own, others = [], []
    for sample in read_samples(folder / "run"):
        i, g, response = sample["iteration"], sample["sample"], [int(word[1:]) for word in sample["response"].split()]
        by_version = [scores(version, response, top_k) for version in versions]
        for t in range(TOKENS):
            version = max(0, i - 1 - oldest + t * (oldest - newest + 1) // TOKENS)
            assert steps[i][f"age_{g}_{t}"] == i - 1 - version
            gaps = [abs(logp[t].item() - steps[i][f"logp_{g}_{t}"]) for logp in by_version]
            own.append(gaps[version])
            others += [gap for other, gap in enumerate(gaps) if abs(other - version) == 1]
    assert len(own) == ITERATIONS * GROUP * TOKENS
    return max(own), min(others)


def main():
    logging.disable_progress_bar()
    rlhf, fixtures = (Path(argument).resolve() for argument in sys.argv[1:3])
    for name, *case in CASES:
        with tempfile.TemporaryDirectory() as folder, torch.no_grad():
            own, other = compare(rlhf, fixtures / name, Path(folder), *case)
        print(f"{name} {case}: at most {own:.1e} from its version, at least {other:.1e} from the next")
        assert own < 1e-5 < other


if __name__ == "__main__":
    main()
