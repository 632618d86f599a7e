"""The reward of the jobs on sums and digits: 1 if the last number of a response is the answer."""

import re
from typing import Any


def reward(completions: list[Any], answer: list[str], **_: Any) -> list[float]:
    return [float(last_number(c[0]["content"]) == float(a)) for c, a in zip(completions, answer, strict=True)]


def last_number(text: str) -> float | None:
    found = re.findall(r"-?\d+(?:\.\d+)?", text)
    return float(found[-1]) if found else None
