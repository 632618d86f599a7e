"""Seeded tool calls whose arguments hold marks, quotes, long numbers and nested values."""

import random
import re

PIECES = [
    *["<tool_call>", "</tool_call>", "<function=", "</function>", "<parameter=", "</parameter>", "<think>", "</think>"],
    *[
        "<arg_key>",
        "</arg_key>",
        "<arg_value>",
        "</arg_value>",
        "<function_calls>",
        "</function_calls>",
        "[TOOL_CALLS]",
        "[ARGS]",
    ],
    *[
        "<｜tool▁call▁begin｜>",
        "<｜tool▁call▁end｜>",
        "<｜tool▁sep｜>",
        "```",
        "<|tool_call_begin|>",
        "<|tool_call_end|>",
        " to=",
    ],
    *[
        '"',
        "'",
        "\\",
        "\\n",
        "\n",
        " ",
        "{",
        "}",
        "[",
        ")",
        ", ",
        ";",
        "=",
        "null",
        "True",
        "007",
        "12",
        "é明🙂",
        "word",
    ],
]
# Where values have no quotes, one that closes an argument and then opens another has no single reading.
AMBIGUOUS = re.compile(r"</parameter>.*<parameter=|</arg_value>.*<arg_key>", re.DOTALL)
SCHEMAS = {
    "text": {"type": "string"},
    "note": {"type": "string"},
    "count": {"type": "integer"},
    "share": {"type": "number"},
    "flag": {"type": "boolean"},
    "limit": {"type": "integer", "nullable": True},
    "items": {"type": "array"},
    "table": {"type": "object"},
}
PARAMETERS = {
    "type": "object",
    "properties": {name: kind | {"description": "One."} for name, kind in SCHEMAS.items()},
    "required": [],
}
TOOLS = [{"type": "function", "function": {"name": "store", "description": "Keeps values.", "parameters": PARAMETERS}}]


def text(rng):
    return "".join(rng.choices(PIECES, k=rng.randrange(6)))


def integer(rng):
    return rng.choice([-1, 1]) * rng.randrange(10 ** rng.choice([1, 9, 19, 20, 45, 400]))


def real(rng):
    return rng.uniform(-9, 9) * 10.0 ** rng.choice([-12, 0, 0, 20])


def nested(rng, kind, depth=3):
    def item():
        scalars = [text(rng), integer(rng), real(rng), True, None]
        return nested(rng, rng.choice([list, dict]), depth - 1) if depth and rng.random() < 0.3 else rng.choice(scalars)

    size = range(rng.randrange(4))
    return [item() for _ in size] if kind is list else {f"k{i}{text(rng)}": item() for i in size}


def arguments(rng):
    values = {
        "text": text(rng),
        "note": text(rng),
        "count": integer(rng),
        "share": real(rng),
        "flag": rng.random() < 0.5,
    }
    values |= {"limit": rng.choice([None, 3]), "items": nested(rng, list), "table": nested(rng, dict)}
    names = rng.sample(list(values), rng.randrange(len(values) + 1))
    return {name: values[name] for name in names if not AMBIGUOUS.search(str(values[name]))}


def turns(count):
    """The calls of `count` turns, one to three in each."""
    rng = random.Random(0)
    return [
        [{"name": "store", "arguments": arguments(rng)} for _ in range(rng.choice([1, 1, 2, 3]))] for _ in range(count)
    ]
