"""Faults of the forward and the backward pass. Each case compares one update with that of transformers."""

import math
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from .figures import BF16_FACTOR, Figure, logp_errors, non_finite_weights, relative_error
from .models import END, FOLDER, RandomModel, text_of
from .reference import Reference, Response
from .trial import PROGRAM, Record, Trial, UnexpectedRun, free_cached_memory, write_program

# Iteration 1 has a learning rate of 0, and only fills the GPU's memory with old values.
# Iteration 2 changes each weight by -g / (|g| + 1).
SECOND_STEP_UPDATES = """
data rows = jsonl("rows.jsonl") {{ prompt: text, filler: text, completion: text, weight: float }}
model policy = causal("./model", optim: adamw(lr: iteration - 1, betas: [0, 0], eps: 1, clip: 0, rounding: nearest))
step over rows[B: {batch}], iterations: 2 {{
  gold = answer(prompt, if iteration == 1 then filler else completion)[W: ..{limit}]
  train policy {{
    lp = logp(policy, gold)
    minimize -sum(weight * sum(lp, W))
  }}
}}
"""


class Update(NamedTuple):
    logps: Tensor
    changes: dict[str, Tensor]


def long_sequence(trial: Trial) -> list[Figure]:
    """Indices overflow: a sequence has over 65,535 tokens, and its logits and its MLP have over 2³¹ elements each.

    Liger-Kernel pull request 251, unsloth pull request 3614, vLLM pull request 52381.
    """
    config = {"num_hidden_layers": 1, "hidden_size": 512, "intermediate_size": 16_384, "num_attention_heads": 4}
    model = RandomModel(trial, config)
    model.save()

    response = Response(model.tokens(16), model.tokens(trial.sized(68_000, 1100)))
    figures, _ = compare_update(trial, [response], model.tokens(100), "bf16")
    return figures


def negative_scores(trial: Trial) -> list[Figure]:
    """Gradients are NaN if a head's scores are all near -120, as in Qwen2.5, and a kernel gives its padding a score of 0.

    TRL issue 7181, PyTorch issue 196678, flash-attention issue 334.
    """
    model = RandomModel(trial, {"vocab_size": 32_768})
    attention = model.layers[0].self_attn
    # Features 31 and 63 of the first head are the pair that RoPE rotates most slowly.
    for projection in (attention.q_proj, attention.k_proj):
        projection.weight[[31, 63]] = 0
    attention.q_proj.bias[31] = 8
    attention.k_proj.bias[31] = -120
    model.save()

    # Preference pairs. The fault needs a length of 64 modulo 128, which most have with or without their end token.
    lengths = [(64, 639, 640), (192, 127, 128), (3, 60, 61), (63, 1, 192)]
    responses = []
    for prompt_length, chosen, rejected in trial.sized(lengths, lengths[2:3]):
        prompt = model.tokens(prompt_length)
        responses.append(Response(prompt, model.tokens(chosen)))
        responses.append(Response(prompt, model.tokens(rejected), weight=-1))

    filler = model.tokens(127)
    return compare_update(trial, responses, filler, "bf16")[0] + compare_update(trial, responses, filler, "f32")[0]


def idle_experts(trial: Trial) -> list[Figure]:
    """An expert that gets no token has old memory as its gradient.

    transformers pull request 48205, PyTorch issue 172439.
    """
    team_size = 8
    config = {
        "model_type": "qwen3_moe",
        "num_hidden_layers": 1,
        "vocab_size": 32_768,
        "hidden_size": 1024,
        "num_attention_heads": 8,
        "head_dim": 128,
        "num_experts": 128,
        "num_experts_per_tok": team_size,
        "moe_intermediate_size": 384,
        "norm_topk_prob": True,
    }
    model = RandomModel(trial, config, {"moe_intermediate_size": 32})
    teams = model.fix_routes()
    model.save()

    busy_teams = [END, 9, 10]
    tokens = [token for token in model.tokens(4000) if token % teams in busy_teams]
    responses = [Response(tokens[:5], tokens[5:200]), Response(tokens[200:207], tokens[207:300], weight=-1)]
    figures, changes = compare_update(trial, responses, model.tokens(500), "bf16")

    moved = {
        expert
        for name, change in changes.items()
        if ".experts." in name
        for expert in change.flatten(1).count_nonzero(1).nonzero().flatten().tolist()
    }
    return [*figures, Figure("idle experts that moved", sum(e // team_size not in busy_teams for e in moved), 0)]


def compare_update(
    trial: Trial, responses: list[Response], filler: list[int], dtype: str
) -> tuple[list[Figure], dict[str, Tensor]]:
    """The errors of one update on these responses, and rlhf's change of each weight."""
    responses = [response._replace(tokens=[*response.tokens, END]) for response in responses]
    # Gradients are then near 0.3: far above the rounding of the weights, and below the saturation of the update.
    scale = 8 / math.sqrt(sum(len(response.tokens) for response in responses))
    responses = [response._replace(weight=response.weight * scale) for response in responses]

    run = Path(f"run-{dtype}")
    logps = train(trial, responses, filler, dtype, run)
    exact = reference_update(trial, responses, torch.float32)
    rounded = reference_update(trial, responses, torch.bfloat16) if dtype == "bf16" else exact

    before = Reference(FOLDER, trial.torch_device).weights()
    after = Reference(run / "policy", trial.torch_device).weights()
    changes = {name: after[name] - before[name] for name in before}

    def error_of(name: str) -> Figure:
        limit = BF16_FACTOR * relative_error(rounded.changes[name], exact.changes[name]) + 0.01
        matrix = name.removesuffix(".weight").split(".")[-1]
        return Figure(f"update of {matrix}", relative_error(changes[name], exact.changes[name]), limit)

    errors = [error_of(name) for name, change in changes.items() if change.dim() > 1]
    worst = max(errors, key=lambda error: (not error.is_within_limit, error.value / (error.limit or 1)))
    figures = logp_errors(f"{dtype} logp", logps, exact.logps, rounded.logps)
    return [*figures, worst, non_finite_weights(after.values())], changes


def train(trial: Trial, responses: list[Response], filler: list[int], dtype: str, run: Path) -> Tensor:
    """Runs rlhf, and returns its log-probabilities. rlhf adds the end token of each response itself."""
    rows = [
        {"prompt": text_of(prompt), "filler": text_of(filler), "completion": text_of(tokens[:-1]), "weight": weight}
        for prompt, tokens, weight in responses
    ]
    limit = max([len(filler) + 1] + [len(response.tokens) for response in responses])
    write_program(SECOND_STEP_UPDATES.format(batch=len(rows), limit=limit), rows)
    trial.run(PROGRAM, f"--dtype={dtype}", f"--out={run}", "--inspect=2")

    record = Record(run)
    recorded = sorted(record.responses["gold"], key=lambda response: response["row"])
    if [response["ids"] for response in recorded] != [response.tokens for response in responses]:
        raise UnexpectedRun("rlhf has trained on other tokens than those of its rows")
    return record.per_token("lp", recorded)


def reference_update(trial: Trial, responses: list[Response], dtype: torch.dtype) -> Update:
    free_cached_memory()
    reference = Reference(FOLDER, trial.torch_device, dtype)
    logps = reference.forward_backward(responses)

    changes = {}
    for name, tensor in reference.network.named_parameters():
        gradient = tensor.grad.float()
        old = tensor.detach().float()
        changes[name] = (old - gradient / (gradient.abs() + 1)).to(dtype).float() - old
    return Update(logps, changes)
