"""Compares the FLOPs that a run reports with PyTorch's own count for transformers: `flop_counts.py RLHF FIXTURES`."""

import json
import sys
import tempfile
from contextlib import chdir
from pathlib import Path

import torch
from executable import succeed
from inspected_gradients import write_checkpoint
from torch.utils.flop_counter import FlopCounterMode
from transformers import AutoModelForCausalLM

RESPONSE_TOKENS = 24
PROGRAM = f"""
data rows = jsonl("rows.jsonl") {{ prompt: text }}
model policy = causal("./model", optim: adamw(lr: 1e-3))
model anchor = frozen(policy)

step over rows[B: 1], iterations: 1 {{
  roll = generate(policy, prompt, min_tokens: {RESPONSE_TOKENS})[T: ..{RESPONSE_TOKENS}]
  ref  = logp(anchor, roll)
  train policy {{ minimize mean((logp(policy, roll) - ref - 1) * logp(policy, roll)) }}
}}
"""


def counted_by_torch(tokens: int, *, has_backward: bool) -> float:
    """The FLOPs of a sequence with a response. Eager attention multiplies all pairs, of which the causal ones count."""
    model = AutoModelForCausalLM.from_pretrained("model", attn_implementation="eager")
    with FlopCounterMode(display=False) as counter:
        logits = model(torch.zeros(1, tokens, dtype=torch.long), logits_to_keep=RESPONSE_TOKENS).logits
        if has_backward:
            logits.sum().backward()

    attention = counter.get_flop_counts()["Global"][torch.ops.aten.bmm]
    return counter.get_total_flops() - attention * (1 - (tokens + 1) / (2 * tokens))


def main(rlhf: Path, fixtures: Path) -> None:
    write_checkpoint(fixtures / "llama-tied-gqa", Path("model"), {})
    Path("rows.jsonl").write_text(json.dumps({"prompt": "count these words " * 2}) + "\n")
    Path("mine.rlhf").write_text(PROGRAM)

    for layout in ("d1", "t2", "p2"):
        succeed(
            rlhf, "run", "mine.rlhf", f"--layout={layout}", "--threads=1", "--no-save", "--quiet", f"--out={layout}"
        )
        step = json.loads(Path(layout, "metrics.jsonl").read_text())
        # The last token of a response is only predicted.
        tokens = step["tokens"]["roll"]["batch"] - 1

        for kind in ("sampling", "scoring", "training"):
            flops = step["flops"][kind]
            expected = counted_by_torch(tokens, has_backward=kind == "training")
            print(f"{layout} {kind}: {flops['total']:.0f} FLOPs, and {expected:.0f} by PyTorch")
            assert abs(flops["total"] / expected - 1) < 0.005
            assert abs(flops["per_second"] * flops["rank_seconds"] / flops["total"] - 1) < 1e-9
            assert "share_of_peak" not in flops


if __name__ == "__main__":
    paths = [Path(word).resolve() for word in sys.argv[1:]]
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        main(*paths)
