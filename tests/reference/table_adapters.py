"""LoRA on token rows, the embedding and the LM head: outputs and gradients equal PEFT's, in both directions.

`--all` takes more families and layouts.

    python tests/reference/table_adapters.py RLHF interpreter/runtime/tests/fixtures [--all]
"""

import sys
import tempfile
import warnings
from pathlib import Path
from typing import Any

import torch
from adapter_runs import Scene, from_peft
from executable import read_metrics
from family_training import ANSWER, DATA, END, PROMPT, SCALAR, load, logp, prepare
from peft import PeftModel
from transformers import AutoModelForSequenceClassification

# One token of the prompt, one of the answer, and the end token. Under `tp: 2` they are on both ranks.
TOKENS = f'tokens: ["w09", "w44", "w{END:02}"]'
HEAD = 'targets: ["all-linear", "lm_head"]'
TABLES = 'targets: ["embed_tokens", "lm_head"]'
TIED = "llama-tied-gqa"
UNTIED = "mistral-window"

# The loss reads the whole vocabulary, and the metrics compare decoding with training.
PROBE = """
model policy = causal("./sft/policy-adapter", OPTIONS, optim: adamw(1e-3))
step over d[B: 1], iterations: 1 {
  gold = answer(question, answer)[T: ..12]
  roll = generate(policy, question)[G: 4, U: ..8]
  scored = logp(policy, roll)
  train policy {
    lp = logp(policy, gold)[V]
    minimize mean(sum(exp(2 * lp), V)) - mean(logp(policy, gold))
  }
  log apart: max(abs(scored - roll.logp))
}
"""


def trained_here(scene: Scene, options: str, *flags: str) -> None:
    lora = f"lora: {{ rank: 3, alpha: 5, {options} }}"
    sft = scene.run("sft", "model", lora, *flags)
    adapted = PeftModel.from_pretrained(
        load(scene.folder / "model"), scene.folder / "sft/policy-adapter", is_trainable=True
    )
    scene.expect(sft.last["ref"], sft.first["own"])
    scene.expect_logp(sft.first, load(scene.folder / "model"))
    scene.expect_logp(sft.last, adapted.eval())
    scene.expect_logp(sft.last, load(scene.folder / "sft/policy"))

    for name, start_options in ("merged", ""), ("again", lora):
        run = scene.run(name, "sft/policy-adapter", start_options, *flags)
        scene.expect_start(run, sft.last["own"])
    scene.expect_way("again", is_continued=True)

    (scene.folder / "probe.rlhf").write_text(DATA + PROBE.replace("OPTIONS", lora))
    scene.command("run", "probe.rlhf", "--out", "probe", "--threads", "1", *flags)
    metrics = read_metrics(scene.folder / "probe")[0]
    scene.expect(metrics["apart"], 0)

    probabilities = adapted(torch.tensor([PROMPT + ANSWER])).logits[0, len(PROMPT) - 1 :].softmax(-1)
    (probabilities.square().sum(-1).mean() - logp(adapted).mean()).backward()
    scene.expect(metrics["policy.grad_norm"], gradient_norm(adapted))


def gradient_norm(model: torch.nn.Module) -> float:
    """PEFT's tied factors are two parameters over one storage, of which one is transposed."""
    gradients: dict[int, torch.Tensor] = {}
    for parameter in model.parameters():
        if parameter.grad is not None:
            gradient = parameter.grad if parameter.is_contiguous() else parameter.grad.T
            gradients[parameter.data_ptr()] = gradient + gradients.get(parameter.data_ptr(), 0)
    return float(torch.cat([gradient.flatten() for gradient in gradients.values()]).norm())


def reward_model(scene: Scene) -> None:
    """It continues the rows of a language model's adapter, except those of the LM head."""
    scene.run("sft", "model", f"lora: {{ rank: 3, {TOKENS} }}")
    program = SCALAR.replace('"./model"', '"./sft/policy-adapter", lora: { rank: 3 }')
    (scene.folder / "reward.rlhf").write_text(DATA + program)
    scene.command("run", "reward.rlhf", "--out", "reward", "--threads", "1")

    base = AutoModelForSequenceClassification.from_pretrained(scene.folder / "model", num_labels=1, pad_token_id=0)
    adapted = scene.in_peft("reward/judge-adapter", base)
    assert adapted.peft_config["default"].trainable_token_indices == {"model.embed_tokens": [END, 9, 44]}
    score = adapted(torch.tensor([[*PROMPT[1:], *ANSWER, END]])).logits.item()
    scene.expect(read_metrics(scene.folder / "reward")[-1]["s"], score)


QUERIES = {"target_modules": ["q_proj"]}
QUICK: list[tuple[Any, ...]] = [
    (trained_here, TIED, TOKENS, "--layout", "p2"),
    (trained_here, UNTIED, f"{HEAD}, {TOKENS}", "--layout", "t2"),
    (from_peft, TIED, QUERIES | {"trainable_token_indices": [44, 9]}, True),
]
MORE: list[tuple[Any, ...]] = [
    (trained_here, TIED, HEAD),
    (trained_here, UNTIED, TOKENS, "--layout", "d2z3"),
    (trained_here, UNTIED, TABLES, "--layout", "t2p2"),
    *((trained_here, name, TOKENS) for name in ("gemma2", "gpt2", "gpt-neox", "granite")),
    *((trained_here, name, TABLES) for name in ("gemma2", "gpt2", "gpt-neox", "qwen3-5-moe-vision")),
    (trained_here, "qwen3-5-moe-vision", f'targets: ["q_proj"], {TOKENS}'),
    (from_peft, UNTIED, QUERIES | {"trainable_token_indices": [44, 9]}, True),
    (from_peft, TIED, QUERIES | {"trainable_token_indices": {"embed_tokens": [9], "lm_head": [44]}}, False),
    (from_peft, TIED, QUERIES | {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}, False),
    (from_peft, TIED, {"target_modules": ["embed_tokens"], "ensure_weight_tying": True}, False),
    (reward_model, TIED),
    (reward_model, UNTIED),
]


def main(rlhf: str, fixtures: str, *flags: str) -> None:
    torch.set_num_threads(1)
    warnings.filterwarnings("error", message=".*missing adapter keys")
    for check, name, *arguments in QUICK + (MORE if "--all" in flags else []):
        print(f"{check.__name__:14} {name:20}", *arguments, end=" ", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            prepare(Path(fixtures, name), Path(folder))
            scene = Scene(Path(rlhf).resolve(), Path(folder))
            check(scene, *arguments)
        print(f"{scene.gap:.1e}")


if __name__ == "__main__":
    main(*sys.argv[1:])
