"""Adapters with one interface for all environments: functions, classes with tools, and classes with `step`."""

import asyncio
import functools
import inspect
import json
import math
import re
import reprlib
import typing
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from ..process.failures import OUTAGES, InterfaceError, cause_of
from ..process.images import IMAGE_START
from ..process.protocol import Json
from ..process.user_code import attribute, import_code
from .observations import Transcript, as_text, contains_image, plain, with_images
from .protocol import EnvironmentWarning, Target, ToolCall
from .tool_schema import of_function

# A URL or a host as a tool's argument. If it is unreachable, that is the model's mistake and no outage.
ADDRESS = re.compile(r"\w+://\S+|(localhost|[\w-]+(\.[\w-]+)*\.[a-z]{2,}|\d+(\.\d+){3})(:\d+)?(/\S*)?")
MEDIA = ("video", "audio")
MAX_LIST_DEPTH = 64
MAX_LIST_CHARS = 8 << 20


@dataclass
class StepResult:
    """The result of a turn: one observation, or one per tool call."""

    observations: list[str]
    reward: float = 0.0
    done: bool = False
    truncated: bool = False
    # Beside each observation, the tool's result if that is a list.
    lists: list[Any] = field(default_factory=list)
    metrics: dict[str, float] = field(default_factory=dict)


class Adapter:
    """Functions as tools, without state between turns."""

    has_state = False
    # Whether it holds resources that `close` releases.
    closes = False
    # Whether a timeout or a server error is reported to the model instead of retried.
    is_last_try = True

    def __init__(self, functions: list[Callable[..., Any]]) -> None:
        self.tools = [of_function(function) for function in functions]
        self.functions = {
            tool["function"]["name"]: function for tool, function in zip(self.tools, functions, strict=True)
        }

    def schemas(self) -> list[Json]:
        """The schemas that validate arguments. Those shown to the model give any unknown class the type `object`."""
        return [of_function(function, unknown=None) for function in self.functions.values()]

    def warnings(self) -> list[EnvironmentWarning]:
        """Warnings for the start of a run."""
        untyped = []
        for tool, function in zip(self.tools, self.functions.values(), strict=False):
            parameters = inspect.signature(function).parameters
            for name, schema in tool["function"]["parameters"]["properties"].items():
                if list(schema) == ["description"] and parameters[name].annotation is inspect.Parameter.empty:
                    untyped.append(f"`{name}` of `{tool['function']['name']}`")

        message = f"has tool arguments without a type annotation: {', '.join(untyped)}"
        advice = (
            "the model sees no type, and a value that looks like a number is passed as one; write `a: int` or `a: str`"
        )
        return [{"code": "D312", "message": message, "help": advice}] if untyped else []

    def close(self) -> None:
        pass

    def hold(self) -> None:
        """Keeps an agent's client waiting."""

    def reset(self, arguments: Json, seed: int) -> str:
        return ""

    def turn(self, text: str, calls: list[ToolCall]) -> StepResult:
        step = StepResult([])
        for call in calls:
            result = self.call(**call)
            observation = result_text(result, call["name"])
            is_plain_list = isinstance(result, list) and IMAGE_START not in observation
            step.observations.append(observation)
            step.lists.append(as_json(result) if is_plain_list else None)
        return step

    def final_reward(self) -> float:
        """The episode's final reward, in addition to those of its turns."""
        raise InterfaceError("functions give no reward; a class with `get_reward` does")

    def call(self, name: str, arguments: Json) -> Any:
        if name not in self.functions:
            return error(f"Tool {name} not found.")

        try:
            result = awaited(self.functions[name](**arguments))
        except (Exception, SystemExit) as raised:
            cause = cause_of(raised)
            is_outage = cause in OUTAGES or cause == "transient" and not self.is_last_try
            has_address = any(isinstance(value, str) and ADDRESS.fullmatch(value) for value in arguments.values())
            if cause in ("exhausted", "installation") or (is_outage and not has_address):
                raise
            return error(str(raised))

        if not self.has_state and hasattr(result, "reset") and hasattr(result, "step"):
            raise InterfaceError(
                f"`{name}` was treated as a tool, but returns an environment; `args: {{}}` makes it a factory"
            )
        return result


class ToolAdapter(Adapter):
    """An object whose public methods are tools, as in TRL."""

    has_state = True

    def __init__(self, instance: Any, tools: list[str], show: str | None) -> None:
        super().__init__([getattr(instance, name) for name in tools])
        self.instance = instance
        self.transcript = Transcript(show)
        self.closes = "close" not in tools and is_cleanup(instance, "close")

    def close(self) -> None:
        if self.closes:
            awaited(self.instance.close())

    def reset(self, arguments: Json, seed: int) -> str:
        parameters = inspect.signature(self.instance.reset).parameters
        seeding = {"seed": seed} if "seed" in parameters else {}
        options = {name: value for name, value in arguments.items() if name not in parameters}
        # Gymnasium takes further arguments as `options`, and returns `(observation, info)`.
        if options and "options" in parameters and "options" not in arguments:
            arguments = {name: value for name, value in arguments.items() if name in parameters} | {"options": options}

        result = awaited(self.instance.reset(**seeding | arguments))
        if isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], dict):
            result = result[0]
        self.transcript = Transcript(self.transcript.show)
        return self.transcript.text(member(result, "observation", result))

    def final_reward(self) -> float:
        if hasattr(self.instance, "get_reward"):
            return number(awaited(self.instance.get_reward()), "get_reward")
        if not hasattr(self.instance, "reward"):
            raise InterfaceError(
                "it gives no reward: `step` returns one, or there is `get_reward()` or an attribute `reward`"
            )
        return number(self.instance.reward or 0, "reward")


class GymAdapter(ToolAdapter):
    """An object whose `step` gets the text of each turn, as in Gymnasium."""

    def reset(self, arguments: Json, seed: int) -> str:
        self.has_rewarded = False
        return super().reset(arguments, seed)

    def turn(self, text: str, calls: list[ToolCall]) -> StepResult:
        result = awaited(self.instance.step(text))
        if result is None:
            return StepResult([], done=True)
        result = with_images(result) or result
        if isinstance(result, str):
            return StepResult([result])
        self.has_rewarded = True
        return step_result(result, self.transcript)

    def final_reward(self) -> float:
        has_final_reward = hasattr(self.instance, "get_reward") or hasattr(self.instance, "reward")
        return super().final_reward() if has_final_reward and not self.has_rewarded else 0.0


def adapter_for(source: Any, target: Target) -> Adapter:
    """The adapter for an object of the user's code. The program declares the arguments of its `reset`."""
    declared = target["params"]
    args = target["args"]
    if is_factory(source, target):
        instance = awaited(source(**args or {}))
    elif args is not None:
        raise InterfaceError("`args` go to a class or a factory, and it is neither")
    elif hasattr(source, "reset"):
        instance = source
    else:
        functions = list(source) if isinstance(source, list | tuple) else [source]
        if not functions or not all(inspect.isroutine(unbound(function)) for function in functions):
            raise InterfaceError(f"it is {reprlib.repr(source)}, not a class, a function or a list of functions")
        if declared:
            raise InterfaceError(f"functions have no `reset` that could take `{declared[0]}`")
        return Adapter(functions)

    if not hasattr(instance, "reset") and not inspect.isclass(unbound(source)):
        raise InterfaceError(
            f"it was treated as a factory, but returned {reprlib.repr(instance)}, which has no `reset`; tools give no reward"
        )

    tools = target["tools"]
    if tools is None:
        methods = [
            name for name, _ in inspect.getmembers(type(instance), inspect.isfunction) if not name.startswith("_")
        ]
        tools = [name for name in methods if name not in ("reset", "get_reward") and not is_cleanup(instance, name)]
        tools = [] if callable(getattr(instance, "step", None)) else tools

    if unknown := [name for name in tools if not callable(getattr(instance, name, None))]:
        raise InterfaceError(f"`tools` names `{unknown[0]}`, which is not one of its methods")
    if not hasattr(instance, "reset") or not tools and not hasattr(instance, "step"):
        raise InterfaceError("the class needs `reset`, and `step` or methods that are tools")
    return (ToolAdapter if tools else GymAdapter)(instance, tools, target["show"])


def is_factory(source: Any, target: Target) -> bool:
    """Whether calling it makes an environment. No tool is called to find out.

    A function is a factory by `args:`, by its return annotation, or if it needs no arguments and the program asks of it what
    tools do not have: a reward, or arguments of `reset`.
    """
    function = unbound(source)
    if inspect.isclass(function) or inspect.isroutine(function) and target["args"] is not None:
        return True
    if not inspect.isroutine(function) or needs_arguments(source):
        return False

    try:
        returns = typing.get_type_hints(function).get("return")
    except NameError:  # The annotation's class is imported for type checkers only.
        returns = None
    return hasattr(returns, "reset") or bool(target["params"]) or target["is_scored"]


def is_cleanup(instance: Any, name: str) -> bool:
    """`close()` ends an environment, while `close(ticket)` is a tool."""
    return name == "close" and callable(getattr(instance, name, None)) and not needs_arguments(instance.close)


def needs_arguments(function: Callable[..., Any]) -> bool:
    parameters = inspect.signature(function).parameters.values()
    return any(p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD) for p in parameters)


def unbound(source: Any) -> Any:
    """The function or class inside a `partial`."""
    return unbound(source.func) if isinstance(source, functools.partial) else source


def result_text(result: Any, tool: str) -> str:
    """A tool's result for the model. As in TRL, a list of content parts stands for their texts."""
    parts = result if isinstance(result, list) and all(isinstance(part, dict) for part in result) else []
    for part in parts:
        for media in MEDIA:
            if part.keys() == {"type", media} and part["type"] == media:
                raise InterfaceError(
                    f"`{tool}` returned a content part of the type `{media}`; only text and images are supported"
                )

    if parts and all(part.keys() == {"type", "text"} and part["type"] == "text" for part in parts):
        return "".join(str(part["text"]) for part in parts)
    return with_images(result) or (as_text(plain(result)) if contains_image(result) else str(result))


def as_json(result: list[Any]) -> Any:
    """A list in JSON's types, with None for numbers that are not finite. None if it is too deep or too long for any context."""
    try:
        converted = plain(result, MAX_LIST_DEPTH)
    except RecursionError:
        return None
    text = json.dumps(converted)
    return json.loads(text, parse_constant=lambda _: None) if len(text) <= MAX_LIST_CHARS else None


def step_result(result: Any, transcript: Transcript) -> StepResult:
    """Reads Gymnasium's tuples, and objects with `observation`, `reward` and `done`."""
    if isinstance(result, tuple) and 3 <= len(result) <= 5:
        observation, reward, done = result[:3]
        truncated = len(result) == 5 and result[3]
    elif member(result, "done") is not None:
        observation = member(result, "observation", result)
        reward = member(result, "reward")
        done = member(result, "done")
        truncated = member(result, "truncated")
    else:
        raise InterfaceError(f"`step` returned {reprlib.repr(result)}, not a text, None or (text, reward, done)")
    return StepResult([transcript.text(observation)], number(reward or 0, "step"), bool(done), bool(truncated))


def member(holder: Any, name: str, default: Any = None) -> Any:
    return holder.get(name, default) if isinstance(holder, dict) else getattr(holder, name, default)


def number(reward: Any, source: str) -> float:
    if not hasattr(reward, "__float__") or not math.isfinite(reward):
        raise InterfaceError(f"`{source}` gave the reward {reprlib.repr(reward)}, not a finite number")
    return float(reward)


def is_metric(value: Any) -> bool:
    try:
        return math.isfinite(value)
    except (TypeError, ValueError, OverflowError):
        return False


def error(why: str) -> str:
    """A failed tool call's message for the model, as in TRL."""
    return str({"error": why})


def awaited(result: Any) -> Any:
    """Awaits a result if it is awaitable, on this worker's event loop."""
    if not inspect.isawaitable(result):
        return result
    try:
        loop = asyncio.get_event_loop()
    except RuntimeError:  # `asyncio.run` in the user's code leaves none.
        asyncio.set_event_loop(loop := asyncio.new_event_loop())
    return loop.run_until_complete(result)


def load(target: Target) -> Any:
    """The class, function or object that the program names."""
    if (source := attribute(import_code(target), target["name"])) is None:
        raise InterfaceError(f"there is no `{target['name']}` in it")
    return source
