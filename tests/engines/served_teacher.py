"""The scenario of a served teacher. In each variant, the server gives the scores of a loaded teacher, or the run is refused."""

import itertools
import json
import shutil
import string
from pathlib import Path
from typing import Protocol

import numpy
from safetensors.numpy import load_file, save_file
from servers import CONTEXT_OPTION, Run, Server, free_url

# vLLM decodes at most 131,072 tokens in one request.
LARGE_VOCABULARY = 140_032
# The name under which a server holds the adapter. No folder on the run's machine has it.
SERVED_ADAPTER = "team/expert"
ADAPTER_OPTIONS = {
    "vllm": f"--enable-lora --max-lora-rank 8 --lora-modules {SERVED_ADAPTER}={{}}",
    "sglang": f"--enable-lora --max-lora-rank 8 --lora-paths {SERVED_ADAPTER}={{}}",
}
# 24 likeliest tokens are more than vLLM gives by default.
PROGRAM = """
use std.kl {{ top_kl }}
param student: checkpoint = "{teacher}"
param served_at: checkpoint = "{teacher}"
data sums = jsonl("sums.jsonl") {{ question: text }}
env counter() = python("tools.py:Counter", turns: 3, timeout: 900, otherwise: 0)
model policy = causal(student, optim: adamw(1e-2))
model loaded = causal(student)
model served = causal(served_at, dtype: f32, engine: {kind}("{url}", token: "ENGINE_KEY"))
step over sums[B: 4], iterations: 2 {{
  roll = generate(policy, chat(question), with: counter())[G: 4, T: ..{limit}]
  q = logp(served, roll)[V: 24]
  same = logp(loaded, roll)[V]
  own = logp(loaded, roll)[K: 24]
  sampled = logp(served, roll)
  expected = logp(loaded, roll)
  train policy {{
    minimize mean(top_kl(q, logp(policy, roll)[V], V)) - mean(logp(policy, roll) * roll.reward)
  }}
  log apart: max(abs(sampled - expected)), top_apart: max(max(abs(q - same), V))
  log mass: mean(sum(exp(q), V) - sum(exp(own), K)), turns: max(roll.turns)
}}
"""
EXPERT = """
data sums = jsonl("sums.jsonl") {{ question: text, answer: text }}
model policy = causal("{base}", dtype: f32, lora: {{ rank: 4, alpha: 16 }}, optim: adamw(3e-2))
step over sums[B: 4], iterations: 3 {{
  shown = answer(chat(question), answer)[T: ..8]
  train policy {{ minimize -mean(logp(policy, shown)) }}
}}
"""


class Scene(Protocol):
    kind: str
    folder: Path


class Teacher:
    """A program that compares a checkpoint behind a server with the loaded one."""

    def __init__(self, scene: Scene, checkpoint: str, limit: int) -> None:
        self.scene = scene
        self.checkpoint = checkpoint
        self.program = scene.folder / f"taught-by-{Path(checkpoint).name}.rlhf"
        self.program.write_text(PROGRAM.format(teacher=checkpoint, kind=scene.kind, url=free_url(), limit=limit))

    def server(self, options: str = "") -> Server:
        return Server(self.scene.kind, self.program, f"{CONTEXT_OPTION[self.scene.kind]} {options}")

    def run(self, out: str, *arguments: str) -> Run:
        flags = ["--out", out, "--threads", "1", "--no-save"]
        return Run(self.scene.folder, "run", self.program.name, *arguments, *flags, variables={"HF_HUB_OFFLINE": "1"})

    def run_with_tokens(self, out: str, replacements: dict[str, str]) -> Run:
        """A run whose student is the teacher, with other texts for some of its tokens."""
        student = self.scene.folder / f"{out}-student"
        shutil.copytree(self.scene.folder / self.checkpoint, student)

        tokenizer = json.loads((student / "tokenizer.json").read_text())
        vocabulary = tokenizer["model"]["vocab"]
        tokenizer["model"]["vocab"] = {replacements.get(text, text): at for text, at in vocabulary.items()}
        for token in tokenizer["added_tokens"]:
            token["content"] = replacements.get(token["content"], token["content"])
        (student / "tokenizer.json").write_text(json.dumps(tokenizer))
        return self.run(out, f"student=./{student.name}")


def teacher(scene: Scene) -> float:
    return max(beside_adapter(scene), with_large_vocabulary(scene))


def beside_adapter(scene: Scene) -> float:
    """A server that also holds an adapter scores as its base, in episodes. Any other model or tokenizer is refused."""
    expert = train_expert(scene, "./caller", "expert")
    base = Teacher(scene, "./caller", limit=40)
    with base.server(ADAPTER_OPTIONS[scene.kind].format(expert / "policy-adapter")):
        run = base.run("teacher", "--layout", "d2").wait()

        base.run("local-adapter", "served_at=./expert/policy-adapter").wait(1, "name the merged model")
        base.run("served-adapter", f"served_at={SERVED_ADAPTER}").wait(1, "as an adapter")
        base.run("merged", "served_at=./expert/policy").wait(1, "but `served` is `./expert/policy`")

        base.run_with_tokens("letters", {"b": "c", "c": "b"}).wait(1, 'its token 6 is "b", and the run\'s is "c"')
        base.run_with_tokens("special", {"<|b|>": "<|d|>"}).wait(1, 'its token 3 is "<|b|>", and the run\'s is "<|d|>"')
    assert max(run.curve("turns")) > 1
    return largest_difference(run)


def with_large_vocabulary(scene: Scene) -> float:
    """A merged adapter with a large vocabulary scores as the loaded one. A difference in its last tokens is refused."""
    last_word = write_large_checkpoint(scene.folder / "caller", scene.folder / "large")
    train_expert(scene, "./large", "large-expert")
    merged = Teacher(scene, "./large-expert/policy", limit=6)
    with merged.server():
        run = merged.run("large-teacher", "student=./large-expert/policy-adapter").wait()

        last = LARGE_VOCABULARY - 1
        merged.run_with_tokens("last-word", {last_word: "other"}).wait(1, f'its token {last - 1} is "{last_word}"')
        merged.run_with_tokens("last-special", {"<|y|>": "<|z|>"}).wait(1, f'its token {last} is "<|y|>"')
    return largest_difference(run)


def train_expert(scene: Scene, base: str, out: str) -> Path:
    """Trains an adapter. Returns the run's folder, which has the adapter and the merged model."""
    (scene.folder / f"{out}.rlhf").write_text(EXPERT.format(base=base))
    Run(scene.folder, "run", f"{out}.rlhf", "--out", out, "--threads", "1").wait()
    return scene.folder / out


def write_large_checkpoint(source: Path, folder: Path) -> str:
    """Copies a checkpoint, and extends its vocabulary by words and one final special token. Returns the last word."""
    shutil.copytree(source, folder)
    config = json.loads((folder / "config.json").read_text())
    added = LARGE_VOCABULARY - config["vocab_size"]
    (folder / "config.json").write_text(json.dumps(config | {"vocab_size": LARGE_VOCABULARY}))

    tensors = load_file(folder / "model.safetensors")
    embedding = tensors["model.embed_tokens.weight"]
    rows = numpy.random.default_rng(0).normal(0, embedding.std(), (added, embedding.shape[1]))
    tensors["model.embed_tokens.weight"] = numpy.concatenate([embedding, rows.astype(embedding.dtype)])
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})

    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    spellings = itertools.islice(itertools.product(string.ascii_lowercase, repeat=4), added - 1)
    words = ["".join(letters) for letters in spellings]
    tokenizer["added_tokens"].append(tokenizer["added_tokens"][0] | {"id": LARGE_VOCABULARY - 1, "content": "<|y|>"})
    # An added token keeps its id only if the vocabulary lists it.
    tokenizer["model"]["vocab"] |= {token["content"]: token["id"] for token in tokenizer["added_tokens"]}
    tokenizer["model"]["vocab"] |= {word: at for at, word in enumerate(words, config["vocab_size"])}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    return words[-1]


def largest_difference(run: Run) -> float:
    return float(max(*run.curve("apart"), *run.curve("top_apart"), *map(abs, run.curve("mass"))))
