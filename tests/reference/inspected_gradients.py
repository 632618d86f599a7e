"""Compares a batch of `--inspect` with transformers and PyTorch: `inspected_gradients.py RLHF FIXTURES`.

Only tokens and rewards are taken from the record. The loss, its terms and their gradients are computed anew.
"""

import json
import sys
import tempfile
from contextlib import chdir
from pathlib import Path
from typing import Any

import torch
from executable import read_metrics, succeed
from transformers import AutoModelForCausalLM, AutoTokenizer

sys.path.append(str(Path(__file__).resolve().parents[1] / "combinations"))
from files import write_checkpoint

BETA = 0.3
GROUP = 4
RUN = [
    "grpo",
    "base=./model",
    "prompts=prompts.csv",
    "score=reward.py:score",
    "batch=3",
    "limit=8",
    "steps=3",
    "lr=1e-2",
]


def token_logps(model: Any, prompt: list[int], response: list[int]) -> torch.Tensor:
    logits = model(torch.tensor([prompt + response])).logits[0, len(prompt) - 1 : -1]
    return torch.log_softmax(logits.double(), -1)[range(len(response)), response]


def main(rlhf: Path, fixtures: Path) -> None:
    write_checkpoint(fixtures / "llama-tied-gqa", Path("model"), {})
    Path("prompts.csv").write_text("prompt\n" + "".join(f"what is {row}?\n" for row in range(9)))
    Path("reward.py").write_text("def score(response):\n    return sum(response.encode()) % 7\n")

    # After one update the policy differs from its reference, so both terms have a gradient.
    run = ["run", "--quiet", "--threads=1"]
    succeed(rlhf, *run, *RUN, f"beta={BETA}", f"group={GROUP}", "--out=run", "--iterations=1")
    policy, reference = (
        AutoModelForCausalLM.from_pretrained(path, dtype=torch.float64) for path in ("run/policy", "model")
    )
    succeed(rlhf, *run, "--resume=run", "--iterations=2", "--inspect=2", "--ranks=3")

    record = json.loads(Path("run/inspect-2-policy.json").read_text())
    values = {value["name"]: value["value"] for value in record["values"]}
    tokenizer = AutoTokenizer.from_pretrained("model")
    responses = record["rollouts"][0]["responses"]
    sequences = [
        (tokenizer.encode(response["context"], add_special_tokens=False), response["ids"]) for response in responses
    ]

    logps = [token_logps(policy, *sequence) for sequence in sequences]
    gaps = [token_logps(reference, *sequence).detach() - logp for sequence, logp in zip(sequences, logps, strict=True)]
    rewards = torch.tensor(values["r"], dtype=torch.float64)
    advantages = (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)
    penalty = BETA * torch.stack([(gap.exp() - gap - 1).mean() for gap in gaps]).mean()
    objective = (torch.stack([(logp - logp.detach()).exp().mean() for logp in logps]) * advantages.flatten()).mean()

    terms = {"roll.push": penalty - objective, "roll.push_1": penalty, "roll.push_2": -objective}
    for (name, term), recorded in zip(terms.items(), record["terms"], strict=True):
        expected = -torch.cat(torch.autograd.grad(term, logps, retain_graph=True))
        pushes = torch.tensor([push for group in values[name] for response in group for push in response])
        error = float((pushes - expected).abs().max() / expected.abs().max())
        print(f"{name}: relative error {error:.1e}")
        assert error < 1e-4, name
        assert abs(term.item() - recorded["value"]) < 1e-5, name

    # They are also the gradients that the run has applied.
    gradients = torch.autograd.grad(terms["roll.push"], list(policy.parameters()))
    norm = float(torch.nn.utils.get_total_norm(gradients))
    steps = read_metrics("run", "step")
    assert abs(steps[1]["policy.grad_norm"] / norm - 1) < 1e-4, norm


if __name__ == "__main__":
    paths = [Path(word).resolve() for word in sys.argv[1:]]
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        main(*paths)
