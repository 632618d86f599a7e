"""The rows of a job, and their tokens. They are one batch, so every step has the same rows however a side shuffles."""

import random
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from bench.common.measuring import Json
from bench.common.prompts import one_token_words
from bench.step.short_jobs import rows as short_rows

from .jobs import Job

# The messages of each conversation, as shares of the job's limit. The user begins.
DEMONSTRATIONS = [[0.05, 0.25, 0.05, 0.3, 0.05, 0.3], [0.04, 0.11, 0.03, 0.12], [0.04, 0.11], [0.03, 0.05]]
ONE_TURN = [0.4, 0.6]
# The same for a pair's prompt, and then its chosen and its rejected response.
PAIRS = [([0.05, 0.15, 0.05], 0.75, 0.4), ([0.04], 0.06, 0.1)]


@dataclass(frozen=True)
class Response:
    """A response from the data, which may have several turns."""

    ids: list[int]
    # Whether the loss reads each token.
    trained: list[bool]


def rows_of(job: Job, model: Path) -> list[Json]:
    """Rows in TRL's conversational form: sums for a job that samples, and else conversations of random words."""
    words = one_token_words(model)
    draw = random.Random(0)
    system = [{"role": "system", "content": " ".join(draw.choices(words, k=job.system))}] if job.system else []

    if job.is_sampled:
        rows = []
        for index, row in enumerate(short_rows("grpo", model)[: job.batch]):
            question = " ".join([*draw.choices(words, k=job.document), row["question"]])
            rows.append({"prompt": [*system, {"role": "user", "content": question}], "is_tied": index < job.tied})
        return rows

    def continued(messages: list[Json], shares: list[float]) -> list[Json]:
        for share in shares:
            role = "assistant" if len(messages) % 2 else "user"
            first = draw.choice(words)
            framing = len(tokens(model, [*messages, {"role": role, "content": first}])) - len(tokens(model, messages))
            content = " ".join([first, *draw.choices(words, k=int(share * job.limit) - framing)])
            messages = [*messages, {"role": role, "content": content}]
        return messages

    if job.algorithm == "sft":
        shapes = DEMONSTRATIONS if job.lengths == "uneven" else [ONE_TURN] * job.batch
        conversations = [continued([], shares) for shares in shapes]
        return [{"prompt": system + messages[:1], "completion": messages[1:]} for messages in conversations]

    pairs = []
    for history, *shares in PAIRS:
        prompt = continued([], history)
        chosen, rejected = (continued(prompt, [share])[-1:] for share in shares)
        pairs.append({"prompt": prompt, "chosen": chosen, "rejected": rejected})
    return pairs


def prompt_tokens(model: Path, messages: list[Json]) -> list[int]:
    return list(tokenizer_of(model).apply_chat_template(messages, add_generation_prompt=True)["input_ids"])


def given_responses(model: Path, row: Json) -> list[Response]:
    """The two responses of a pair, or the one of a demonstration, in which only the assistant's turns are trained."""
    start = len(prompt_tokens(model, row["prompt"]))
    if "chosen" in row:
        pair = [tokens(model, row["prompt"] + row[column])[start:] for column in ("chosen", "rejected")]
        return [Response(ids, [True] * len(ids)) for ids in pair]

    messages = row["prompt"] + row["completion"]
    ids = tokens(model, messages)
    trained: set[int] = set()
    for turn in range(len(row["prompt"]), len(messages), 2):
        first = len(prompt_tokens(model, messages[:turn]))
        trained.update(range(first, ids.index(tokenizer_of(model).eos_token_id, first) + 1))
    return [Response(ids[start:], [position in trained for position in range(start, len(ids))])]


def tokens(model: Path, messages: list[Json]) -> list[int]:
    return list(tokenizer_of(model).apply_chat_template(messages)["input_ids"]) if messages else []


@cache
def tokenizer_of(model: Path) -> Any:
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(model)
