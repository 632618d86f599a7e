"""The JSON schema of a function, from its annotations and its docstring in Google's style.

It equals that of transformers, which the user's Python need not have. Where transformers raises, this is lenient: an
argument without an annotation has the type of its default, or none.
"""

import functools
import inspect
import re
import types
import typing
from collections.abc import Callable
from typing import Any

TYPES = {int: "integer", float: "number", str: "string", bool: "boolean", dict: "object", type(None): "null"}


def of_function(function: Callable[..., Any], unknown: str | None = "object") -> dict[str, Any]:
    """The schema of a tool.

    `unknown` is the type of classes that JSON has no name for, such as `Path`; None lets any value pass for them.
    """
    named = [
        p for p in inspect.signature(function).parameters.values() if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)
    ]
    while isinstance(function, functools.partial):
        named = [p for p in named if p.name not in function.keywords]
        function = function.func

    description, *parts = re.split(
        r"^\s*(Args|Returns|Raises):\s*$", inspect.getdoc(function) or "", flags=re.MULTILINE
    )
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    entries = re.split(r"^\s*(\w+)(?: \(.*?\))?:", sections.get("Args", ""), flags=re.MULTILINE)
    descriptions = {name: " ".join(text.split()) for name, text in zip(entries[1::2], entries[2::2], strict=True)}

    # `rate=1` does not imply an integer.
    type_of_default = {bool: bool, int: float, float: float, str: str}
    hints = {p.name: type_of_default.get(type(p.default), Any) for p in named} | typing.get_type_hints(function)
    properties = {
        p.name: of_type(hints[p.name], unknown) | {"description": descriptions.get(p.name, "")} for p in named
    }
    parameters: dict[str, Any] = {"type": "object", "properties": properties}
    if required := [p.name for p in named if p.default is p.empty]:
        parameters["required"] = required

    schema = tool(function.__name__, description.strip(), parameters)
    if "return" in hints:
        returns = {"description": sections["Returns"].strip()} if "Returns" in sections else {}
        schema["function"]["return"] = of_type(hints["return"], unknown) | returns
    return schema


def tool(name: str, description: str, parameters: dict[str, Any]) -> dict[str, Any]:
    return {"type": "function", "function": {"name": name, "description": description, "parameters": parameters}}


def of_type(hint: Any, unknown: str | None) -> dict[str, Any]:
    origin = typing.get_origin(hint) or hint
    args = typing.get_args(hint)
    if origin in (typing.Union, types.UnionType):
        variants = [of_type(arg, unknown) for arg in args if arg is not type(None)]
        nullable = {"nullable": True} if len(variants) < len(args) else {}
        if len(variants) == 1:
            return variants[0] | nullable
        if all(isinstance(variant.get("type"), str) for variant in variants):
            return {"type": sorted(variant["type"] for variant in variants)} | nullable
        return {"anyOf": variants} | nullable

    if origin is typing.Literal:
        return of_type(type(args[0]), unknown) | {"enum": list(args)}
    if origin is list:
        return {"type": "array"} | ({"items": of_type(args[0], unknown)} if args else {})
    if origin is tuple:
        return {"type": "array"} | (
            {"prefixItems": [of_type(arg, unknown) for arg in args]} if args and ... not in args else {}
        )
    if origin is dict and args:
        return {"type": "object", "additionalProperties": of_type(args[1], unknown)}
    kind = None if hint is Any else TYPES.get(origin, unknown)
    return {"type": kind} if kind else {}
