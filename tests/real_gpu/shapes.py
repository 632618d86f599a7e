"""Compares a training step on a GPU with transformers, for the published shapes of `bench/dry_card/shapes`.

    shapes.py RLHF [SHAPE…] [--dtype bf16 f32] [--device cuda] [--size real]

Each model keeps its first layers, and gets random weights. Only the tokens are taken from rlhf's run. transformers computes their
log-probabilities and one update in f32, which is the reference, and in bf16, which shows how much rounding costs.
"""

import argparse
import json
import math
import random
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, logging

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT), str(ROOT / "tests/reference")]
from bench.dry_card.models import SHAPES, keep_layers
from bench.gpu.jobs import TINY_WIDTHS
from executable import succeed

# The fewest layers that include each kind of layer.
LAYERS = {
    "Qwen2.5-0.5B-Instruct": 4,
    "Qwen3-8B": 2,
    "Llama-3-70B": 1,
    "Qwen3-30B-A3B": 2,
    "Qwen3.5-9B": 4,
    "gemma-3-4b": 6,
    "gemma-4-31B": 6,
    "gpt-oss-20b": 2,
    "GLM-4.7-Flash": 2,
}
# With this rate and epsilon, the update is g / (|g| + 1), which is far above the rounding of the saved weights.
PROGRAM = """
data rows = jsonl("rows.jsonl") {{ question: text }}
model policy = causal("./model", optim: adamw(1, eps: 1, weight_decay: 0, clip: 1e9))
step over rows[B: 2], iterations: 1 {{
  roll    = generate(policy, question, min_tokens: {min_tokens})[G: 4, T: ..{limit}]
  sampled = roll.logp
  weight  = uniform([B, G]) - 0.5
  train policy {{
    lp = logp(policy, roll)
    minimize sum(weight * sum(lp, T), [B, G])
  }}
  log sampled: mean(sampled)
}}
"""
F32_TOLERANCE = 2e-3
# rlhf's error in bf16 may be this many times that of transformers.
BF16_FACTOR = 1.5


class Size(NamedTuple):
    vocabulary: int
    prompt_tokens: tuple[int, int]
    response_tokens: int
    # Sizes that replace those of the shape.
    widths: dict[str, int]

    def prompts(self) -> list[list[int]]:
        return [random.Random(length).sample(range(3, self.vocabulary), length) for length in self.prompt_tokens]


SIZES = {
    # The second prompt is longer than the sliding windows of Gemma.
    "real": Size(32_768, (37, 1100), 200, {}),
    "tiny": Size(512, (5, 37), 12, TINY_WIDTHS),
}


class Response(NamedTuple):
    prompt: list[int]
    tokens: list[int]
    weight: float


class Step(NamedTuple):
    """The log-probability of each response token, and the change of each weight."""

    logps: torch.Tensor
    update: dict[str, torch.Tensor]


def write_model(shape: str, size: Size, folder: Path, device: str) -> None:
    config = json.loads((Path(shape) if shape.endswith(".json") else SHAPES / f"{shape}.json").read_text())
    config = config.get("text_config", config)
    keep_layers(config, LAYERS.get(shape, 2))
    config.pop("quantization_config", None)
    config |= {key: width for key, width in size.widths.items() if key in config}
    config |= {"vocab_size": size.vocabulary, "bos_token_id": 1, "eos_token_id": 2, "pad_token_id": None}
    torch.manual_seed(0)
    with torch.device(device):
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**config), dtype=torch.bfloat16)
    model.save_pretrained(folder)

    tokenizer = Tokenizer(models.WordLevel({words([token]): token for token in range(size.vocabulary)}, words([0])))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": words([2])}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))


def words(tokens: list[int]) -> str:
    return " ".join(f"w{token:05}" for token in tokens)


def load(folder: Path, dtype: torch.dtype, device: str) -> Any:
    return AutoModelForCausalLM.from_pretrained(folder, dtype=dtype, attn_implementation="eager", device_map=device)


def step_of_transformers(folder: Path, responses: list[Response], dtype: torch.dtype, device: str) -> Step:
    model = load(folder, dtype, device)
    logps = []
    for prompt, tokens, weight in responses:
        logits = model(torch.tensor([prompt + tokens], device=device), use_cache=False).logits[0, len(prompt) - 1 : -1]
        logp = logits.float().log_softmax(-1)[range(len(tokens)), tokens]
        (weight * logp.sum()).backward()
        logps.append(logp.detach())
    gradients = {name: weights.grad.float() for name, weights in model.named_parameters() if weights.grad is not None}
    return Step(torch.cat(logps), {name: -gradient / (gradient.abs() + 1) for name, gradient in gradients.items()})


def update_error(update: dict[str, torch.Tensor], reference: dict[str, torch.Tensor]) -> float:
    wrong = sum((update[name] - reference[name]).square().sum().item() for name in reference)
    return math.sqrt(wrong / sum(change.square().sum().item() for change in reference.values()))


def run_step(rlhf: Path, folder: Path, dtype: str, device: str) -> None:
    flags = [f"--device={device}", f"--dtype={dtype}", f"--out={dtype}", "--inspect=1", "--threads=2"]
    torch.cuda.empty_cache()
    # The checks before a run would replace a faulty kernel by its fallback.
    succeed(rlhf, "run", "step.rlhf", *flags, cwd=folder, RLHF_DOCTOR="off")


def compare(folder: Path, size: Size, dtype: str, device: str) -> dict[str, tuple[float, float]]:
    """Each error of the step that rlhf has run, with its limit."""
    prompts = size.prompts()
    record = json.loads((folder / dtype / "inspect-1-policy.json").read_text())
    values = {
        value["name"]: [row for group in value["value"] for row in group]
        for value in record["values"]
        if value["name"] in ("sampled", "lp", "weight")
    }
    responses = [
        Response(prompts[response["row"]], response["ids"], weight)
        for response, weight in zip(record["rollouts"][0]["responses"], values["weight"], strict=True)
    ]

    exact = step_of_transformers(folder / "model", responses, torch.float32, device)

    def logp_error(logps: torch.Tensor) -> float:
        return float((logps - exact.logps).abs().mean())

    logp_limit = update_limit = F32_TOLERANCE
    if dtype == "bf16":
        rounded = step_of_transformers(folder / "model", responses, torch.bfloat16, device)
        logp_limit = BF16_FACTOR * logp_error(rounded.logps)
        update_limit = BF16_FACTOR * update_error(rounded.update, exact.update)
        del rounded

    before, after = (
        load(of, torch.float32, device).state_dict() for of in (folder / "model", folder / dtype / "policy")
    )
    update = {name: after.pop(name) - before.pop(name) for name in exact.update}
    sampled, trained = (
        torch.tensor([logp for row in values[name] for logp in row], device=device) for name in ("sampled", "lp")
    )
    return {
        "sampling": (logp_error(sampled), logp_limit),
        "training": (logp_error(trained), logp_limit),
        "update": (update_error(update, exact.update), update_limit),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rlhf", type=Path)
    parser.add_argument("shapes", nargs="*", default=list(LAYERS), help="names of shapes, or config.json files")
    parser.add_argument("--dtype", nargs="+", choices=["bf16", "f32"], default=["bf16", "f32"])
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--size", choices=SIZES, default="real", help="tiny models only rehearse this script")
    options = parser.parse_args()
    size = SIZES[options.size]
    # transformers cannot use a simulated GPU.
    torch_device = options.device if torch.cuda.is_available() else "cpu"

    logging.disable_progress_bar()
    has_failed = False
    for shape in options.shapes:
        with tempfile.TemporaryDirectory() as scratch:
            folder = Path(scratch)
            write_model(shape, size, folder / "model", torch_device)
            (folder / "step.rlhf").write_text(
                PROGRAM.format(min_tokens=size.response_tokens * 3 // 4, limit=size.response_tokens)
            )
            rows = ({"question": words(prompt)} for prompt in size.prompts())
            (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
            for dtype in options.dtype:
                run_step(options.rlhf.resolve(), folder, dtype, options.device)
                errors = compare(folder, size, dtype, torch_device)
                # The saved weights of the largest shapes take over 10 GB.
                shutil.rmtree(folder / dtype)

                agrees = all(error <= limit for error, limit in errors.values())
                figures = ", ".join(f"{name} {error:.1e} of {limit:.1e}" for name, (error, limit) in errors.items())
                print(f"{shape} {dtype} {'agrees' if agrees else 'DIFFERS'}: {figures}", flush=True)
                has_failed |= not agrees
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
