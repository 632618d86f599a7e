"""Trains with `renormalize: true` by `rlhf run`, under several layouts, and by PyTorch with transformers' logits warpers.

Compared are `roll.logp`, entropies, a reference's log-probabilities and the gradient norms of two AdamW steps.

    python tests/reference/truncation.py RLHF interpreter/runtime/tests/fixtures
"""

import sys
import tempfile
from pathlib import Path

import torch
from executable import read_metrics, read_samples, succeed
from family_training import DATA, PROMPT, load, prepare
from transformers import MinPLogitsWarper, TopKLogitsWarper, TopPLogitsWarper

PROGRAM = """
model policy = causal("./model", optim: adamw(2e-2, eps: 1e-3, weight_decay: 0, clip: 1000))
model anchor = frozen(policy)
step over d[B: 1], iterations: 2 {
  roll = generate(policy, question, temperature: 0.7, min_tokens: 6, FILTERS, renormalize: true)[G: 4, T: ..6]
  ref = logp(anchor, roll)
  train policy {
    h = entropy(policy, roll)
    ratio = exp(logp(policy, roll) - roll.logp)
    minimize -mean(ratio + 0.3 * h)
    log ratio: mean(ratio), entropy: mean(h)
  }
  log sampled: mean(roll.logp), ref: mean(ref)
}
"""
WARPERS = {"top_k": TopKLogitsWarper, "top_p": TopPLogitsWarper, "min_p": MinPLogitsWarper}
CASES = [
    ("qwen3", {"top_k": 5}, "d1"),
    ("qwen3", {"top_p": 0.97}, "t2"),
    ("gemma2", {"top_k": 30, "top_p": 0.7, "min_p": 0.1}, "t2"),
    ("smollm3", {"min_p": 0.3}, "p2"),
    ("smollm3", {"top_p": 0.5}, "d2z3"),
]


def scores(model, responses, filters):
    """The log-probability and the entropy at every token."""
    logits = model(torch.tensor([PROMPT + response for response in responses])).logits[:, len(PROMPT) - 1 : -1]
    logits, targets = logits.flatten(0, 1) / 0.7, torch.tensor(responses).view(-1, 1)
    warped = logits.detach()
    for name, value in filters.items():
        warped = WARPERS[name](value)(None, warped)
    is_removed = warped.isinf().scatter(1, targets, False)
    assert is_removed.any()
    distribution = torch.distributions.Categorical(logits=logits.masked_fill(is_removed, -1e9))
    return distribution.log_prob(targets[:, 0]), distribution.entropy()


def compare(rlhf, fixture, folder, filters, layout):
    """The largest relative difference."""
    prepare(fixture, folder)
    options = ", ".join(f"{name}: {value}" for name, value in filters.items())
    (folder / "p.rlhf").write_text(DATA + PROGRAM.replace("FILTERS", options))
    flags = ["--threads", "1", "--layout", layout]
    done = succeed(rlhf, "run", "p.rlhf", "--out", "run", *flags, cwd=folder, RLHF_TEST_SIZES="small")
    assert "M104" not in done.stderr, done.stderr
    model, anchor, gaps = load(fixture), load(fixture), []
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-2, eps=1e-3, weight_decay=0)
    for step in read_metrics(folder / "run"):
        samples = [sample for sample in read_samples(folder / "run") if sample["iteration"] == step["iteration"]]
        responses = [[int(word[1:]) for word in sample["response"].split()] for sample in samples]
        logp, entropy = scores(model, responses, filters)
        optimizer.zero_grad()
        (-(logp + 0.3 * entropy).mean()).backward()
        expected = {
            "ratio": 1,
            "sampled": logp.mean().item(),
            "entropy": entropy.mean().item(),
            "ref": scores(anchor, responses, filters)[0].mean().item(),
            "policy.grad_norm": torch.nn.utils.clip_grad_norm_(model.parameters(), 1000).item(),
        }
        optimizer.step()
        gaps += [abs(step[name] / value - 1) for name, value in expected.items()]
    assert len(gaps) == 10
    return max(gaps)


def main():
    rlhf, fixtures = (Path(argument).resolve() for argument in sys.argv[1:3])
    for name, filters, layout in CASES:
        with tempfile.TemporaryDirectory() as folder:
            gap = compare(rlhf, fixtures / name, Path(folder), filters, layout)
        print(f"{name} {filters} {layout}: {gap:.1e}")
        assert gap < 5e-5


if __name__ == "__main__":
    main()
