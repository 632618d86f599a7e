"""The example reward of `rlvr`. `std.maths:equal` also compares formulas."""

import re


def is_right(final_response: str, answer: str) -> bool:
    """Whether the response ends with the same number as the answer. A thought does not count."""
    expected = last_number(str(answer))
    if expected is None:
        raise ValueError(f"the answer {answer!r:.60} has no number; give your own reward as `score=FILE.py:NAME`")
    return last_number(final_response) == expected


def last_number(text: str) -> float | None:
    numbers = re.findall(r"-?\d+(?:,\d{3})*(?:\.\d+)?", text)
    return float(numbers[-1].replace(",", "")) if numbers else None
