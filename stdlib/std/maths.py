"""`python("std.maths:equal")`: whether a response comes to a mathematical answer."""

try:
    from math_verify import parse, verify
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("std.maths needs `pip install math-verify`") from error


def equal(response: str | None, answer: str) -> bool:
    gold = formula(answer)
    if not gold:
        raise ValueError(f"the answer {answer[-60:]!r} is no formula")
    return bool(verify(gold, formula(response or "")))


def formula(text: str) -> list[object]:
    """Math-Verify looks for LaTeX only between its delimiters, which a bare answer such as `\\frac12` lacks."""
    text = text.rpartition("####")[2].strip() if "####" in text.rstrip().rpartition("\n")[2] else text.strip()
    has_words = any(len(word) > 2 and word.strip(".,:").isalpha() for word in text.split())
    is_bare = not has_words and not any(mark in text for mark in ("$", "\n", "\\boxed", "\\(", "\\["))
    return list(parse(f"${text}$" if is_bare else text))
