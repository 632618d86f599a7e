"""Checks that `rlhf run grpo base=MODEL`, without a flag, raises the held-out accuracy on the expected device.

Without `--base`, `rlhf run sft` first trains a small model from random weights. Like SmolLM2, that model knows the sums but
often does not give them. It has seen the held-out sums too, as a pretrained model has, so the run warns with M118. GRPO itself
never sees them. The runs and `learning.json` go to the current folder.
"""

import argparse
import json
import os
import subprocess
import sys
from itertools import product
from pathlib import Path

from tokenizers import Tokenizer, models, pre_tokenizers

ROOT = Path(__file__).resolve().parents[2]
sys.path += [str(ROOT), str(ROOT / "tests/reference")]
from bench.common.measuring import Json, absolute, write_rows
from bench.common.tiny_model import Shape, write_tiny_model
from executable import read_metrics

# Four of the 64 held-out prompts. Rounding alone changes the greedy answer to one or two.
MINIMUM_GAIN = 0.06

# At the default learning rate, 30 iterations move the logits of a narrower model too little.
SHAPE = Shape(hidden=512, inner=512, heads=8, kv_heads=2, layers=2, std=0.02)
SFT_PARAMS = ["steps=400", "batch=64", "lr=5e-4", "held=none", "exact=none"]
ADDENDS = range(21)
REFUSAL = "No idea."
END = "<end>"
CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message['role'] }}: {{ message['content'] }} <end> {% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rlhf", type=absolute)
    parser.add_argument("--base", type=absolute, help="a pretrained model")
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda", help="the device that the run must choose")
    options = parser.parse_args()
    if options.device == "cpu":
        os.environ["RLHF_DEVICE"] = "cpu"

    base = options.base or train_from_scratch(options.rlhf)
    run_rlhf(options.rlhf, "grpo", f"base={base}")
    run = max(Path("runs").glob("grpo-*"), key=lambda folder: folder.stat().st_mtime)

    manifest = json.loads((run / "manifest.json").read_text())
    accuracies = {report["iteration"]: report["accuracy"] for report in read_metrics(run, "eval")}
    figures = {
        "accuracy": accuracies,
        "reward": [report["reward"] for report in read_metrics(run, "step")],
        "device": manifest["device"],
        "fallbacks": manifest.get("fallbacks") or {},
        "seconds": manifest["outcome"]["seconds"],
    }
    Path("learning.json").write_text(json.dumps(figures))

    faults = find_faults(figures, options.device)
    curve = " → ".join(f"{accuracy:.3f}" for accuracy in accuracies.values())
    print(f"held-out accuracy {curve} in {max(accuracies)} iterations, {figures['seconds']:.0f} s", *faults, sep="; ")
    return int(bool(faults))


def find_faults(figures: Json, device: str) -> list[str]:
    first, *_, last = figures["accuracy"].values()
    faults = [f"it has not risen by {MINIMUM_GAIN}"] if last - first < MINIMUM_GAIN else []
    faults += [f"the run chose the device {figures['device']}"] if figures["device"] != device else []
    faulty = [kernel for kernel, reason in figures["fallbacks"].items() if reason == "faulty"]
    return faults + [f"`{kernel}` is switched off as faulty" for kernel in faulty]


def run_rlhf(rlhf: Path, *words: str) -> None:
    print("$ rlhf run", *words, flush=True)
    if code := subprocess.run([rlhf, "run", *words], check=False).returncode:
        sys.exit(f"`rlhf run {words[0]}` ended with {code}")


def train_from_scratch(rlhf: Path) -> Path:
    rows = demonstrations()
    write_rows(Path("demonstrations.jsonl"), rows)
    write_tokenizer(rows, Path("tokenizer"))
    write_tiny_model(Path("random"), Path("tokenizer"), SHAPE)
    run_rlhf(rlhf, "sft", "base=./random", "demos=demonstrations.jsonl", *SFT_PARAMS, "--out=sft", "--quiet")
    return absolute("sft/policy")


def demonstrations() -> list[Json]:
    """Seven answers to each sum. Most are refusals if the first addend is odd, so greedy decoding refuses half of the sums."""
    rows = []
    for left, right in product(ADDENDS, ADDENDS):
        answer = f"{left} + {right} = {left + right}"
        refusals = 4 if left % 2 else 3
        completions = [REFUSAL] * refusals + [answer] * (7 - refusals)
        prompt = f"What is {left} + {right}? Answer with a number."
        rows += [{"prompt": prompt, "completion": completion} for completion in completions]
    return rows


def write_tokenizer(rows: list[Json], folder: Path) -> None:
    """A tokenizer with a token for each word of the rows, and the configuration of a Llama for it."""
    words = sorted({word for row in rows for text in row.values() for word in text.split()})
    vocabulary = {word: token for token, word in enumerate(["<unknown>", END, "user:", "assistant:", *words])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, "<unknown>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens([END])
    folder.mkdir()
    tokenizer.save(str(folder / "tokenizer.json"))

    ending = {"eos_token_id": vocabulary[END]}
    llama = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", "tie_word_embeddings": True}
    files = {
        "tokenizer_config.json": {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "eos_token": END,
            "chat_template": CHAT_TEMPLATE,
        },
        "generation_config.json": ending,
        "config.json": llama | ending | {"vocab_size": 128},
    }
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content))


if __name__ == "__main__":
    sys.exit(main())
