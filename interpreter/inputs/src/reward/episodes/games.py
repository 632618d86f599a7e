"""One interface for the kinds of environments: functions, classes with tools, and classes with `step`."""

import asyncio
import inspect
import math
import reprlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from tool_schema import of_function
from user_code import Wrong

Json = dict[str, Any]


@dataclass
class Outcome:
    """What comes of a turn: one text, or one per call."""

    said: list[str]
    reward: float = 0.0
    done: bool = False
    truncated: bool = False


class Game:
    """Functions as tools. They keep nothing from turn to turn."""

    has_state = False

    def __init__(self, functions: list[Callable[..., Any]]) -> None:
        self.functions = {function.__name__: function for function in functions}
        self.tools = [of_function(function) for function in functions]

    def reset(self, arguments: Json, seed: int) -> str:
        return ""

    def turn(self, text: str, calls: list[Json]) -> Outcome:
        return Outcome([self.call(**call) for call in calls])

    def final_reward(self) -> float:
        """What the episode has earned beside the rewards of its turns."""
        raise Wrong("functions give no reward; a class with `get_reward` does")

    def call(self, name: str, arguments: Json) -> str:
        if name not in self.functions:
            return error(f"Tool {name} not found.")
        try:
            return str(awaited(self.functions[name](**arguments)))
        except (Exception, SystemExit) as raised:  # noqa: BLE001
            return error(str(raised))


class WithTools(Game):
    """An object whose public methods are tools, as in TRL."""

    has_state = True

    def __init__(self, instance: Any, tools: list[str]) -> None:
        super().__init__([getattr(instance, name) for name in tools])
        self.instance = instance

    def reset(self, arguments: Json, seed: int) -> str:
        takes = inspect.signature(self.instance.reset).parameters
        named = {"seed": seed} if "seed" in takes else {}
        others = {name: value for name, value in arguments.items() if name not in takes}
        if others and "options" in takes and "options" not in arguments:
            arguments = {name: value for name, value in arguments.items() if name in takes} | {"options": others}
        found = awaited(self.instance.reset(**named | arguments))
        if isinstance(found, tuple) and len(found) == 2 and isinstance(found[1], dict):
            found = found[0]
        return as_text(member(found, "observation", found))

    def final_reward(self) -> float:
        if hasattr(self.instance, "get_reward"):
            return number(awaited(self.instance.get_reward()), "get_reward")
        if not hasattr(self.instance, "reward"):
            raise Wrong("it gives no reward: `step` returns one, or there is `get_reward()` or an attribute `reward`")
        return number(self.instance.reward or 0, "reward")


class WithStep(WithTools):
    """An object whose `step` gets the text of each turn, as in Gymnasium."""

    def reset(self, arguments: Json, seed: int) -> str:
        self.has_rewarded = False
        return super().reset(arguments, seed)

    def turn(self, text: str, calls: list[Json]) -> Outcome:
        found = awaited(self.instance.step(text))
        if found is None:
            return Outcome([], done=True)
        if isinstance(found, str):
            return Outcome([found])
        self.has_rewarded = True
        return outcome(found)

    def final_reward(self) -> float:
        keeps_one = hasattr(self.instance, "get_reward") or hasattr(self.instance, "reward")
        return super().final_reward() if keeps_one and not self.has_rewarded else 0.0


def game_of(source: Any, declared: list[str]) -> Game:
    """The game that a name in the user's file stands for. The program declares arguments for its `reset`."""
    if not inspect.isclass(source):
        functions = list(source) if isinstance(source, list | tuple) else [source]
        if not functions or not all(map(inspect.isroutine, functions)):
            raise Wrong(f"it is {reprlib.repr(source)}, not a class, a function or a list of functions")
        if declared:
            raise Wrong(f"functions have no `reset` that could take `{declared[0]}`")
        return Game(functions)
    methods = [name for name, _ in inspect.getmembers(source, inspect.isfunction) if not name.startswith("_")]
    tools = [name for name in methods if name not in ("reset", "get_reward")]
    if "reset" not in methods or not tools:
        raise Wrong("the class needs `reset`, and `step` or methods that are tools")
    return WithStep(source(), []) if "step" in methods else WithTools(source(), tools)


def outcome(found: Any) -> Outcome:
    """Reads Gymnasium's tuples, and objects with `observation`, `reward` and `done`."""
    if isinstance(found, tuple) and 3 <= len(found) <= 5:
        observation, reward, done, truncated = *found[:3], len(found) == 5 and found[3]
    elif member(found, "done") is not None:
        observation, reward, done = member(found, "observation", found), member(found, "reward"), member(found, "done")
        truncated = member(found, "truncated")
    else:
        raise Wrong(f"`step` returned {reprlib.repr(found)}, not a text, None or (text, reward, done)")
    return Outcome([as_text(observation)], number(reward or 0, "step"), bool(done), bool(truncated))


def member(of: Any, name: str, otherwise: Any = None) -> Any:
    return of.get(name, otherwise) if isinstance(of, dict) else getattr(of, name, otherwise)


def as_text(observation: Any) -> str:
    """An observation for the model to read. That of OpenEnv is its only field, or all but those that would tell the reward."""
    fields = observation.model_dump() if hasattr(observation, "model_dump") else observation
    if isinstance(fields, dict):
        shown = {name: value for name, value in fields.items() if name not in ("reward", "done", "metadata")}
        observation = shown if len(shown) > 1 else next(iter(shown.values()), None)
    return "" if observation is None else str(observation)


def number(reward: Any, source: str) -> float:
    if not hasattr(reward, "__float__") or not math.isfinite(reward):
        raise Wrong(f"`{source}` gave the reward {reprlib.repr(reward)}, not a finite number")
    return float(reward)


def error(why: str) -> str:
    """What TRL tells a model of a call that failed."""
    return str({"error": why})


def awaited(found: Any) -> Any:
    """What an `async def` comes to, on the one loop of this worker."""
    if not inspect.isawaitable(found):
        return found
    try:
        loop = asyncio.get_event_loop()
    except RuntimeError:  # `asyncio.run` in the user's code leaves none.
        asyncio.set_event_loop(loop := asyncio.new_event_loop())
    return loop.run_until_complete(found)
