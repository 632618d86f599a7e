"""The jobs of bench/run: their sizes, their rows, and the arithmetic that they need."""

import json
import os
import random
from dataclasses import dataclass
from pathlib import Path

SUMS = Path(__file__).resolve().parent.parent / "algorithms" / "data" / "sums.jsonl"
THREADS = 2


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


def one_token_words(model: Path) -> list[str]:
    """Common words that are one token after a space."""
    tokens = vocabulary_of(model)
    return [token[1:] for token in tokens if token[0] == "Ġ" and token[1:].isascii() and token[1:].isalpha()][:5000]


def vocabulary_of(model: Path) -> dict[str, int]:
    return dict(json.loads((model / "tokenizer.json").read_text())["model"]["vocab"])


def templated(question: str, model: Path) -> str:
    from transformers import AutoTokenizer

    messages = [{"role": "user", "content": question}]
    return str(
        AutoTokenizer.from_pretrained(model).apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
    )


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
