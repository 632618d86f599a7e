"""The jobs of bench/run: their sizes, their rows, and the arithmetic that they need."""

import json
import os
import random
from dataclasses import dataclass
from pathlib import Path

from bench.common.measuring import ROOT
from bench.common.prompts import one_token_words, templated, vocabulary_of

SUMS = ROOT / "algorithms/data/sums.jsonl"


@dataclass(frozen=True)
class Job:
    prompts: int
    # Per prompt.
    responses: int
    # Per response.
    tokens: int
    # A forward pass counts 1: sampling, the reference. Training counts 3.
    passes: int


JOBS = {"grpo": Job(4, 8, 32, 5), "sft": Job(16, 1, 120, 3), "dpo": Job(8, 2, 120, 4)}


def rows(name: str, model: Path) -> list[dict[str, str]]:
    """Sums for GRPO. Else one batch, whose answers are random words of one token each, so that none begin alike."""
    job = JOBS[name]
    sums = [json.loads(line) for line in SUMS.read_text().splitlines()]
    if name == "grpo":
        return sums
    words, vocabulary = one_token_words(model), vocabulary_of(model)
    firsts = iter(word for word in words if word in vocabulary)
    draw = random.Random(0)

    def answer() -> str:
        # The last token ends the answer.
        return " ".join([next(firsts), *draw.choices(words, k=job.tokens - 2)])

    return [row | {"chosen": answer(), "rejected": answer()} for row in sums[: job.prompts]]


def arithmetic(name: str, model: Path) -> float:
    """Operations in a step's products with weights. A prompt counts once, and so does the system message of all."""
    from tokenizers import Tokenizer

    job, config = JOBS[name], json.loads((model / "config.json").read_text())
    tokenizer, frame = Tokenizer.from_file(str(model / "tokenizer.json")), templated("{}", model)
    prompts = [tokenizer.encode(frame.format(row["question"])).ids for row in rows(name, model)[: job.prompts]]
    answers = job.prompts * job.responses
    lines = sum(map(len, prompts)) - (job.prompts - 1) * len(os.path.commonprefix(prompts)) + answers * (job.tokens - 1)
    hidden = config["hidden_size"]
    keys = hidden // config["num_attention_heads"] * config["num_key_value_heads"]
    body = config["num_hidden_layers"] * hidden * (2 * hidden + 2 * keys + 3 * config["intermediate_size"])
    return float(2 * job.passes * (lines * body + answers * job.tokens * hidden * config["vocab_size"]))
