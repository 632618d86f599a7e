"""Trains adapters with `rlhf run` and exchanges them with PEFT, which must give the run's numbers without a warning.

Also covered: runs that start from an adapter, PEFT's own adapters of experts, QLoRA, and merging in bf16.
`--all` takes every fixture of `family_parity.py` and every variant; without it, one of each kind.

    python tests/reference/adapter_runs.py RLHF interpreter/runtime/tests/fixtures [--all]
"""

import json
import re
import sys
import tempfile
import warnings
from pathlib import Path
from typing import NamedTuple

import torch
from executable import read_metrics, succeed
from family_parity import CONFIGS
from family_training import DATA, PROMPT, load, prepare
from family_training import logp as logp_after
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file

PROGRAM = """
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./START", OPTIONS)
model anchor = frozen(policy)
step over d[B: 1], iterations: 2 {
  gold = answer(question, answer)[T: ..12]
  train policy { minimize -mean(logp(policy, gold)) }
}
eval every 2 over held {
  gold = answer(question, answer)[T: ..12]
  own = logp(policy, gold)
  ref = logp(anchor, gold)
  log own: mean(own), squares: mean(own ^ 2), ref: mean(ref)
}
"""
TOLERANCE = 5e-5
USUAL = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
EXPERTS = ["mlp.experts.gate_up_proj", "mlp.experts.down_proj"]
# Targets whose last names select other layers too, or a part of what transformers stacks.
TARGETS = [
    ("qwen3-5-moe", USUAL),
    ("qwen3-5-moe", ["shared_expert.down_proj", "q_proj"]),
    ("qwen3-moe", ["gate_proj"]),
    ("qwen3-moe", ["layers.0.mlp.down_proj"]),
    ("glm4-moe", ["shared_experts.up_proj", "experts.1.down_proj", "experts.2.down_proj", "experts.3.down_proj"]),
    ("mixtral", ["w3", "layers.1.block_sparse_moe.gate"]),
    ("gpt2", ["attn.c_proj"]),
]
# Adapters that PEFT makes, and whether `lora: { rank: 4 }` continues them.
FROM_PEFT = [
    ("mixtral", {"target_modules": ["q_proj"], "target_parameters": [*EXPERTS, "mlp.gate.weight"]}, True),
    ("gpt-neox", {"target_modules": ["query_key_value", "dense"], "lora_bias": True}, False),
    ("qwen3-5-moe", {"target_modules": [], "target_parameters": EXPERTS[:1], "use_rslora": True}, True),
    ("gemma4-vision", {"target_modules": "all-linear"}, True),
    ("qwen4", {"target_modules": "all-linear"}, True),
    ("qwen3-5-moe-vision", {"target_modules": ["q_proj"], "target_parameters": EXPERTS[1:]}, True),
    ("glm4-moe", {"target_modules": USUAL}, False),
    ("gpt-neox", {"target_modules": "all-linear", "alpha_pattern": {"dense": 11}}, True),
    ("qwen3", {"target_modules": ["q_proj", "down_proj"], "use_dora": True}, False),
    ("qwen3", {"target_modules": ["q_proj"], "modules_to_save": ["lm_head"]}, False),
]


def logp(model):
    """Of the row in `held.jsonl`."""
    return logp_after(model, PROMPT[1:])


class Run(NamedTuple):
    """Evaluations before and after training, and everything that the command printed."""

    first: dict
    last: dict
    said: str


class Scene:
    """A folder with a fixture as `model`, and the largest difference that was seen in it."""

    def __init__(self, rlhf, folder):
        self.rlhf, self.folder, self.gap = rlhf, folder, 0.0

    def command(self, *words):
        done = succeed(self.rlhf, *words, cwd=self.folder)
        return " ".join(word for word in (done.stdout + done.stderr).split() if word != "│")

    def run(self, name, start, options, *flags, lr=2e-2, rounding="stochastic"):
        options = ", ".join(filter(None, [options, f"optim: adamw({lr}, rounding: {rounding})"]))
        (self.folder / f"{name}.rlhf").write_text(DATA + PROGRAM.replace("START", start).replace("OPTIONS", options))
        said = self.command("run", f"{name}.rlhf", "--out", name, "--threads", "1", *flags)
        assert "R420" not in said, said
        evaluations = read_metrics(self.folder / name, "eval")
        return Run(evaluations[0], evaluations[-1], said)

    def expect(self, ours, theirs):
        gap = abs(ours - theirs) / max(1, abs(theirs))
        assert gap < TOLERANCE, (ours, theirs)
        self.gap = max(self.gap, gap)

    def expect_logp(self, metrics, model):
        theirs = logp(model)
        self.expect(metrics["own"], theirs.mean().item())
        self.expect(metrics["squares"], theirs.square().mean().item())

    def base_of(self, adapter):
        return Path(json.loads((self.folder / adapter / "adapter_config.json").read_text())["base_model_name_or_path"])

    def in_peft(self, adapter, base=None):
        base = base or load(self.base_of(adapter))
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            return PeftModel.from_pretrained(base, self.folder / adapter)

    def expect_saved(self, name, run, base=None):
        assert abs(run.last["own"] - run.first["own"]) > 100 * TOLERANCE, "the adapter changes something"
        self.expect_logp(run.last, self.in_peft(f"{name}/policy-adapter", base))

    def expect_start(self, run, own):
        """The policy begins with these numbers, and its frozen copy keeps them."""
        for value in run.first["own"], run.first["ref"], run.last["ref"]:
            self.expect(value, own)

    def expect_way(self, name, is_continued):
        way = "continues the adapter" if is_continued else "is merged into the base"
        assert way in self.command("check", f"{name}.rlhf")
        base = self.base_of(f"{name}/policy-adapter").resolve()
        assert base == (self.folder / ("model" if is_continued else f"{name}/policy-base")).resolve(), base


def saved_and_continued(scene, targets=()):
    """PEFT reads the adapter of a run, and that of a second run which continues it."""
    lora = f"lora: {{ rank: 3, alpha: 5{f', targets: {json.dumps(targets)}' if targets else ''} }}"
    sft = scene.run("sft", "model", lora)
    scene.expect_saved("sft", sft)
    again = scene.run("again", "sft/policy-adapter", lora)
    scene.expect_start(again, sft.last["own"])
    scene.expect_saved("again", again)
    scene.expect_way("again", is_continued=True)


def other_options(scene, options, is_continued, *flags):
    sft = scene.run("sft", "model", 'lora: { rank: 3, targets: ["q_proj", "down_proj"] }')
    again = scene.run("again", "sft/policy-adapter", f"lora: {{ {options} }}", *flags)
    scene.expect_start(again, sft.last["own"])
    scene.expect_saved("again", again)
    scene.expect_way("again", is_continued)


def from_peft(scene, options, is_continued):
    torch.manual_seed(0)
    model = get_peft_model(load(scene.folder / "model"), LoraConfig(r=3, lora_alpha=4, **options))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter) * 0.2 * parameter.requires_grad)
    model.save_pretrained(scene.folder / "theirs")
    scene.expect_logp(scene.run("merged", "theirs", "").first, model)
    again = scene.run("again", "theirs", "lora: { rank: 4 }")
    scene.expect_start(again, logp(model).mean().item())
    scene.expect_saved("again", again)
    scene.expect_way("again", is_continued)


def on_four_bits(scene):
    """With a learning rate of 0, the merged checkpoint is the rounded base."""
    scene.run("rounded", "model", "lora: { rank: 3, bits: 4 }", lr=0)
    sft = scene.run("sft", "model", "lora: { rank: 3, bits: 4 }")
    scene.expect_saved("sft", sft, load(scene.folder / "rounded/policy"))
    assert abs(logp(scene.in_peft("sft/policy-adapter")).mean().item() - sft.last["own"]) > 20 * TOLERANCE
    start = "sft"
    for name, options in ("four", "lora: { rank: 3, bits: 4 }"), ("wide", "lora: { rank: 3 }"), ("whole", ""):
        again = scene.run(name, f"{start}/policy-adapter", options, lr=2e-3)
        scene.expect_start(again, sft.last["own"])
        start, sft = name, again


def merged_in_bf16(scene):
    """With `nearest`, the warning has the share that PEFT's own merge loses, and there is none where little is lost."""
    options = 'dtype: bf16, lora: { rank: 3, targets: ["q_proj", "down_proj"] }'
    small = scene.run("small", "model", options, lr=2e-4, rounding="nearest")
    before = load(scene.folder / "model").bfloat16().state_dict()
    adapted = scene.in_peft("small/policy-adapter", load(scene.folder / "model").bfloat16())
    after = adapted.merge_and_unload().state_dict()
    factors, kept, whole = load_file(scene.folder / "small/policy-adapter/adapter_model.safetensors"), 0, 0
    for name in (name for name in factors if "lora_A" in name):
        exact = factors[name.replace("lora_A", "lora_B")] @ factors[name]
        weight = name.removeprefix("base_model.model.").replace("lora_A.", "")
        kept += ((after[weight].float() - before[weight].float()) * exact).sum().item()
        whole += exact.square().sum().item()
    for run in small, scene.run("loaded", "small/policy-adapter", "dtype: bf16", rounding="nearest"):
        [percent] = re.findall(r"rounds away (\d+) %", run.said)
        assert abs(int(percent) - 100 * (1 - kept / whole)) < 2, (percent, kept / whole)
    assert "rounds away" not in scene.run("large", "small/policy-adapter", options, rounding="nearest").said


def checks(takes_all):
    """Each check with its fixture and arguments."""

    def some(variants):
        return variants if takes_all else variants[:1]

    ways = [
        ("rank: 2", False),
        ("rank: 5, alpha: 2", True, "--layout", "t2"),
        ('rank: 3, targets: ["q_proj"]', False, "--layout", "p2"),
    ]
    return [
        *((saved_and_continued, name) for name in (CONFIGS if takes_all else ["qwen3-5-moe"])),
        *((saved_and_continued, *case) for case in (TARGETS if takes_all else TARGETS[2:3])),
        *((other_options, "qwen3", *way) for way in some(ways)),
        *((from_peft, *case) for case in (FROM_PEFT if takes_all else FROM_PEFT[:2])),
        *((on_four_bits, name) for name in some(["qwen3", "gpt2", "qwen3-5-moe", "gemma4", "qwen4-moe"])),
        (merged_in_bf16, "qwen3"),
    ]


def main(rlhf, fixtures, *flags):
    torch.set_num_threads(1)
    for check, name, *arguments in checks("--all" in flags):
        print(f"{check.__name__:20} {name:20}", *arguments, end=" ", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            prepare(Path(fixtures, name), Path(folder))
            scene = Scene(Path(rlhf).resolve(), Path(folder))
            check(scene, *arguments)
        print(f"{scene.gap:.1e}")


if __name__ == "__main__":
    main(*sys.argv[1:])
