"""The user's reward functions."""

import json
import zlib
from typing import Any


def checksum(*values: Any) -> float:
    """A number from 0 to 1 that f32 holds exactly."""
    return zlib.crc32(json.dumps(values, sort_keys=True).encode()) % 2**23 / 2**23


def of_answer(response: str, answer: str) -> float:
    return checksum(answer)


def of_verl_row(data_source: str, solution_str: str, ground_truth: str, extra_info: dict[str, Any]) -> float:
    return checksum(data_source, ground_truth, extra_info["split"])


def of_tokens(
    completions: list[Any], completion_ids: list[list[int]], answer: list[str], **_: Any
) -> list[float | None]:
    """A reward in TRL's convention, which leaves a fifth of the responses unscored."""
    scores = [checksum(*pair) for pair in zip(completion_ids, answer, strict=True)]
    return [score if score > 0.2 else None for score in scores]


def recorded(
    completions: list[Any], completion_ids: list[list[int]], answer: list[str], log: str, **_: Any
) -> list[float | None]:
    """`of_tokens`, with a log of the responses for TRL to train on."""
    with open(log, "ab", buffering=0) as file:
        file.writelines(
            json.dumps({"solution": solution, "ids": ids}).encode() + b"\n"
            for ids, solution in zip(completion_ids, answer, strict=True)
        )
    return of_tokens(completions, completion_ids, answer)
