"""Trains on losses over the whole vocabulary with `rlhf run`, under several layouts, and with PyTorch, and compares.

Compared are losses and gradient norms of two AdamW steps and the weights after them. The teacher reads another prompt.

    python tests/reference/vocabulary.py RLHF interpreter/runtime/tests/fixtures
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

import torch
from executable import call, read_metrics, succeed
from family_training import ANSWER, DATA, END, PROMPT, load, prepare, run, words
from tokenizers import Tokenizer
from torch.nn.functional import kl_div

PROGRAM = """
use std.kl { full_jsd, full_kl, renormalised }
model policy = causal("./model", optim: adamw(1e-3, eps: 1e-3, weight_decay: 0, clip: 1000))
model teacher = frozen(policy)
step over d[B: 2], iterations: 2 {
  gold = answer(question, answer)[T: ..12]
  q = logp(teacher, gold, temperature: 0.5, prompt: question + " w33")[V]
  likely = logp(teacher, gold, temperature: 0.5, prompt: question + " w33")[K: 5]
  train policy {
    p = logp(policy, gold)[V]
    own = logp(policy, gold)[K]
    few = full_kl(renormalised(likely, K), renormalised(own, K), K)
    more = full_jsd(q, p, V, 0.3) + few + mean((p - logp(policy, gold)) ^ 2, V)
    minimize mean(LOSS)
  }
}
"""
TAUGHT = """
use std.kl { full_kl }
model policy = causal("./model", optim: adamw(1e-3))
model teacher = causal("./teacher")
step over d[B: 1], iterations: 1 {
  gold = answer(question, answer)[T: ..12]
  q = logp(teacher, gold)[V]
  train policy { minimize mean(full_kl(logp(policy, gold)[V], q, V)) }
}
"""
ROWS = [(PROMPT, ANSWER), (PROMPT[2:], ANSWER[:3])]
CASES = [("seed-oss", False, ""), ("gemma2", True, ""), *(("smollm3", True, layout) for layout in ("d2z3", "t2", "p2"))]


def logp(model, hint=(), temperature=1):
    logits = [model(torch.tensor([[*prompt, *hint, *answer]])).logits[0, -len(answer) - 1 :] for prompt, answer in ROWS]
    return (torch.cat(logits) / temperature).log_softmax(-1)


def kl(p, q):
    return kl_div(q, p, log_target=True, reduction="none").sum(-1)


def more(p, q):
    middle = (0.3 * q.exp() + 0.7 * p.exp()).log()
    likely, tokens = q.topk(5)
    own = p.gather(1, torch.tensor([token for _, answer in ROWS for token in [*answer, END]])[:, None])
    few = kl(likely.log_softmax(-1), p.gather(1, tokens).log_softmax(-1))
    return 0.3 * kl(q, middle) + 0.7 * kl(p, middle) + few + ((p - own) ** 2).mean(-1)


def compare(rlhf, fixture, folder, has_more, layout):
    """The largest difference, relative to the loss, the norm and the largest change of a weight."""
    prepare(fixture, folder)
    rows = [json.dumps({"question": words(prompt), "answer": " " + words(answer)}) for prompt, answer in ROWS]
    (folder / "rows.jsonl").write_text("\n".join(rows))
    (folder / "kl.rlhf").write_text(DATA + PROGRAM.replace("LOSS", "full_kl(p, q, V)" + " + more" * has_more))
    flags = ["--layout", layout] if layout else []
    succeed(rlhf, "run", "kl.rlhf", "--out", "run", "--threads", "1", *flags, cwd=folder)
    model, gaps = load(fixture), []
    q = logp(model, [33], 0.5).detach()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, eps=1e-3, weight_decay=0)
    for step in read_metrics(folder / "run"):
        optimizer.zero_grad()
        p = logp(model)
        loss = (kl(p, q) + has_more * more(p, q)).mean()
        loss.backward()
        norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 1000).item()
        optimizer.step()
        gaps += [step["policy.loss"] / loss.item() - 1, step["policy.grad_norm"] / norm - 1]
    assert len(gaps) == 4
    weights = zip(load(folder / "run/policy").parameters(), model.parameters(), strict=True)
    return max(map(abs, gaps)), max((ours - theirs).abs().max().item() for ours, theirs in weights) / 2e-3


def compare_with_larger_teacher(rlhf, fixtures, folder):
    """A teacher with two more added tokens and rows. Distributions are compared over the student's rows."""
    prepare(fixtures / "seed-oss", folder)
    student, teacher = load(fixtures / "seed-oss"), load(fixtures / "qwen3")
    tokenizer, size = Tokenizer.from_file(str(folder / "model/tokenizer.json")), student.config.vocab_size
    teacher.resize_token_embeddings(size + tokenizer.add_tokens(["<think>", "</think>"]), mean_resizing=False)
    teacher.save_pretrained(folder / "teacher")
    tokenizer.save(str(folder / "teacher/tokenizer.json"))
    shutil.copy(folder / "model/tokenizer_config.json", folder / "teacher")
    out = run(rlhf, folder, "taught", TAUGHT)
    p, q = (m(torch.tensor([PROMPT + ANSWER])).logits[0, len(PROMPT) - 1 :, :size] for m in (student, teacher))
    # The student cannot read what the teacher may write.
    reverse = TAUGHT.replace("answer(question, answer)", "generate(teacher, question)")
    (folder / "reverse.rlhf").write_text(DATA + reverse)
    refused = call(rlhf, "check", "reverse.rlhf", cwd=folder)
    assert refused.returncode == 1 and "M120" in refused.stdout + refused.stderr, refused
    expected = kl(p.log_softmax(-1), q.log_softmax(-1)).mean().item()
    return abs(read_metrics(out)[0]["policy.loss"] / expected - 1)


if __name__ == "__main__":
    for name, has_more, layout in CASES:
        with tempfile.TemporaryDirectory() as folder:
            numbers, weights = compare(
                Path(sys.argv[1]).resolve(), Path(sys.argv[2], name), Path(folder), has_more, layout
            )
        print(f"{name} {layout}: losses and norms {numbers:.1e}, updates {weights:.1e}")
        assert numbers < 2e-5 and weights < 2e-3
    with tempfile.TemporaryDirectory() as folder:
        gap = compare_with_larger_teacher(Path(sys.argv[1]).resolve(), Path(sys.argv[2]), Path(folder))
    print(f"a teacher with more tokens: loss {gap:.1e}")
    assert gap < 2e-5
