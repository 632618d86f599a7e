"""Compares an update of `centered_grpo` and one of `distill` with verl's loss functions, on logits from transformers.

The responses and advantages come from the record of `--inspect`. `run` starts this script.
"""

import ast
import importlib.util
import json
import subprocess
import sys
import tempfile
from contextlib import chdir
from pathlib import Path
from typing import Any

import torch
from executable import read_metrics, succeed
from files import FIXTURES, write_checkpoint
from transformers import AutoModelForCausalLM, AutoTokenizer

K = 6
TOLERANCE = 1e-5
TASK = """
data rows = jsonl("rows.jsonl") { question: text }
fn prompt() = question
fn score(roll: rollout) = chars(roll.text) % 3
"""
SETTINGS = ["task=task.rlhf", "base=./model", "batch=4", "group=4", "limit=8", "steps=3", f"k={K}", "--threads=1"]


def verl_functions() -> dict[str, Any]:
    """The loss functions, without the imports of their files, which need Ray and a GPU."""
    package = Path(importlib.util.find_spec("verl").origin).parent
    wanted = {"score_centering_weight_fn", "score_centering_correction", "_parse_rollout_is_threshold"}
    wanted |= {"tail_aware_kl_divergence", "compute_tail_bucket_kl"}

    source = "from __future__ import annotations\nimport torch\n"
    for file in [*package.glob("trainer/ppo/*.py"), *package.glob("trainer/distillation/**/*.py")]:
        functions = [node for node in ast.parse(file.read_text()).body if isinstance(node, ast.FunctionDef)]
        source += "".join(ast.unparse(function) + "\n" for function in functions if function.name in wanted)
    names: dict[str, Any] = {}
    exec(source, names)  # noqa: S102 - the functions under comparison
    return names


def load(folder: str) -> Any:
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float64)


def distributions(model: Any, responses: list[dict[str, Any]]) -> torch.Tensor:
    """The log-probabilities of the vocabulary at every token of the responses."""
    tokenizer = AutoTokenizer.from_pretrained("model")
    logits = []
    for response in responses:
        ids = tokenizer(response["context"], add_special_tokens=False).input_ids + response["ids"]
        logits.append(model(torch.tensor([ids])).logits[0, -len(response["ids"]) - 1 : -1])
    return torch.cat(logits).log_softmax(-1)


def compare(run: str, name: str, model: Any, loss: torch.Tensor) -> None:
    loss.backward()
    norm = torch.cat([weight.grad.flatten() for weight in model.parameters()]).norm()
    metrics = read_metrics(run, "step")[-1]
    for metric, expected in {f"{name}.loss": loss.item(), f"{name}.grad_norm": norm.item()}.items():
        print(f"{run} {metric}: {metrics[metric]:.8f}, and {expected:.8f} with verl")
        assert abs(metrics[metric] - expected) <= TOLERANCE * max(1, abs(expected))


def score_centering(rlhf: str, verl: dict[str, Any]) -> None:
    """The second iteration, whose responses were begun by the first weights and ended by the second."""
    succeed(rlhf, "run", "centered_grpo", *SETTINGS, "oldest=1", "lr=5e-2", "--iterations=1", "--out=centered")
    first, policy = load("model"), load("centered/policy")
    succeed(rlhf, "run", "--resume=centered", "--iterations=2", "--inspect=2", "--threads=1", "--ranks=2")

    record = json.loads(Path("centered/inspect-2-policy.json").read_text())
    responses = record["rollouts"][0]["responses"]
    values = {value["name"]: value["value"] for value in record["values"]}
    advantages = torch.tensor([values["adv"][r["index"][0]][r["index"][1]] for r in responses for _ in r["ids"]])
    tokens = torch.tensor([token for response in responses for token in response["ids"]])[:, None]
    # With two slices, the older weights sample the first half of the limit.
    is_old = torch.tensor([position < 4 for response in responses for position in range(len(response["ids"]))])
    assert read_metrics("centered", "step")[-1]["age"] == is_old.double().mean() < 1

    logp = distributions(policy, responses)
    sampler = torch.where(is_old[:, None], distributions(first, responses), logp).detach()
    head, ids = sampler.topk(K)
    weight = verl["score_centering_weight_fn"]("token", "0.5_5.0")
    correction, *_ = verl["score_centering_correction"](logp.gather(1, ids), head, weight)
    ratio = (logp - sampler).gather(1, tokens)[:, 0].detach().exp()
    assert (weight(ratio) == 0).any() and correction.abs().max() > 0.1, "the versions are too alike to test anything"

    loss = -(advantages * (weight(ratio) * logp.gather(1, tokens)[:, 0] - correction)).mean()
    compare("centered", "policy", policy, loss)


def distillation(rlhf: str, verl: dict[str, Any], run: str, *teacher: str) -> None:
    succeed(rlhf, "run", "distill", *SETTINGS, *teacher, "kl=forward", "--iterations=1", "--inspect=1", f"--out={run}")
    responses = json.loads(Path(run, "inspect-1-student.json").read_text())["rollouts"][0]["responses"]

    student = load("model")
    head, ids = distributions(load("teacher"), responses).detach().topk(K)
    per_token, *_ = verl["tail_aware_kl_divergence"](distributions(student, responses).gather(1, ids), head, 1e-6)
    means = [part.mean() for part in per_token.split([len(response["ids"]) for response in responses])]
    compare(run, "student", student, torch.stack(means).mean())


def main(rlhf: str) -> None:
    write_checkpoint(FIXTURES / "llama-tied-gqa", Path("model"), {})
    write_checkpoint(FIXTURES / "qwen3", Path("teacher"), {})
    Path("task.rlhf").write_text(TASK)
    Path("rows.jsonl").write_text("".join(json.dumps({"question": f"what{row}is"}) + "\n" for row in range(16)))

    verl = verl_functions()
    score_centering(rlhf, verl)
    distillation(rlhf, verl, "loaded", "teacher_at=./teacher")

    command = [sys.executable, "-m", "engine_server", "teacher"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        try:
            distillation(rlhf, verl, "served", "server=sglang", f"teacher_url={server.stdout.readline().strip()}")
        finally:
            server.kill()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        main(sys.argv[1])
