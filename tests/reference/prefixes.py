"""Compares the `.logp` of responses that have a prefix with transformers', for given and sampled tokens and several layouts.

python tests/reference/prefixes.py RLHF interpreter/runtime/tests/fixtures
"""

import sys
import tempfile
from pathlib import Path

import torch
from executable import read_metrics, read_samples, succeed
from family_training import ANSWER, DATA, PROMPT, load, prepare

PROGRAM = """
model policy = causal("./model")
step over d[B: 1], iterations: 1 {
  roll = generate(policy, question, temperature: 0.7, min_tokens: 9, prefix: answer, keep: 2 * index(G))[G: 4, T: ..9]
  weighted = roll.logp * (1 + index(T))
  log given: sum(if roll.given then weighted else 0), sampled: sum(if roll.given then 0 else weighted)
}
"""
CASES = [("qwen3", "d1"), ("gemma2", "t2"), ("qwen3-5", "d2"), ("deepseek-v3", "p2")]


def compare(rlhf, fixture, folder, layout):
    """The largest relative difference."""
    prepare(fixture, folder)
    (folder / "p.rlhf").write_text(DATA + PROGRAM)
    succeed(rlhf, "run", "p.rlhf", "--out", "run", "--quiet", "--layout", layout, cwd=folder)
    samples = read_samples(folder / "run")
    responses = torch.tensor([[int(word[1:]) for word in sample["response"].split()] for sample in samples])
    is_given = torch.arange(9) < 2 * torch.arange(4)[:, None]
    assert responses[is_given].tolist() == ANSWER[:2] + ANSWER[:4] + ANSWER[:6]
    logits = load(fixture)(torch.cat([torch.tensor([PROMPT] * 4), responses], 1)).logits[:, len(PROMPT) - 1 : -1]
    weighted = (logits / 0.7).log_softmax(-1).gather(2, responses[..., None])[..., 0] * torch.arange(1, 10)
    expected = {"given": weighted[is_given].sum().item(), "sampled": weighted[~is_given].sum().item()}
    metrics = read_metrics(folder / "run")[0]
    return max(abs(metrics[name] / value - 1) for name, value in expected.items())


def main():
    rlhf, fixtures = (Path(argument).resolve() for argument in sys.argv[1:3])
    for name, layout in CASES:
        with tempfile.TemporaryDirectory() as folder:
            gap = compare(rlhf, fixtures / name, Path(folder), layout)
        print(f"{name} {layout}: {gap:.1e}")
        assert gap < 1e-5


if __name__ == "__main__":
    main()
