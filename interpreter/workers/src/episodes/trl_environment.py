"""Environments as TRL scores them: by functions over `environments`, which the program names or a training script passes."""

import contextlib
import importlib
import inspect
import json
import os
import runpy
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NoReturn

from ..process.failures import InterfaceError
from ..process.log_callback import LogCallback
from ..process.protocol import Json
from ..process.user_code import attribute, import_code
from .adapters import (
    Adapter,
    GymAdapter,
    StepResult,
    ToolAdapter,
    adapter_for,
    awaited,
    is_metric,
    load,
    number,
    unbound,
)
from .protocol import EnvironmentWarning, Request, Target, ToolCall

TRAINER = "GRPOTrainer"
# The arguments that come with the rank's request.
EPISODE_ARGUMENTS = ("prompts", "completions", "completion_ids")


@dataclass
class ScoredSource:
    """An environment's class or factory, with its reward functions and their weights."""

    factory: Any
    functions: list[Callable[..., Any]]
    weights: list[float] | None = None
    # A training script's further tools, and the columns of its dataset.
    tools: list[Callable[..., Any]] = field(default_factory=list)
    columns: list[str] = field(default_factory=list)


class TrainerReached(BaseException):
    """A script is about to construct its trainer."""


class NoTrainerState:
    def __getattr__(self, name: str) -> NoReturn:
        raise InterfaceError(
            f"a reward over `environments` has no `trainer_state.{name}`; pass `iteration` as an argument of the `env`"
        )

    def __reduce__(self) -> tuple[Any, ...]:
        # A new interpreter cannot import this package.
        return object, ()


class ScoredAdapter(Adapter):
    """An environment whose final reward is the weighted sum of its functions and its `get_reward`."""

    has_state = True

    def __init__(self, source: ScoredSource, target: Target) -> None:
        if target["name"] == TRAINER:
            instance = source.factory()
            methods = [name for name, _ in inspect.getmembers(type(instance), inspect.isfunction)]
            tools = [name for name in methods if not name.startswith("_") and name not in ("reset", "get_reward")]
            inner: Adapter = ToolAdapter(instance, target["tools"] or tools, target["show"])
        else:
            inner = adapter_for(source.factory, target)
        if not isinstance(inner, ToolAdapter):
            raise InterfaceError("`reward:` needs a class, whose instances its functions get as `environments`")

        super().__init__([*source.tools, *inner.functions.values()])
        self.inner = inner
        self.source = source
        self.closes = inner.closes
        self.arguments: Json = dict.fromkeys(target["params"])

        # A missing argument should fail now, not at the end of the first episode.
        for function in source.functions:
            self.keywords(function, {}, {})

    def warnings(self) -> list[EnvironmentWarning]:
        missing = [name for name in self.source.columns if name != "prompt" and name not in self.arguments]
        message = f"does not get these columns of its script's dataset: `{'`, `'.join(missing)}`"
        warning: EnvironmentWarning = {
            "code": "D312",
            "message": message,
            "help": "TRL passes them to `reset` and the rewards; declare them as arguments of the `env`",
        }
        return super().warnings() + ([warning] if missing else [])

    def close(self) -> None:
        self.inner.close()

    def reset(self, arguments: Json, seed: int) -> str:
        self.arguments = {name: arguments[name] for name in self.arguments}
        return self.inner.reset(taken_by(self.inner.instance.reset, arguments) | self.arguments, seed)

    def call(self, name: str, arguments: Json) -> Any:
        """Calls a tool. As in TRL, a text argument is parsed as JSON if the schema expects another type."""
        schemas: Json = next(
            (tool["function"]["parameters"]["properties"] for tool in self.tools if tool["function"]["name"] == name),
            {},
        )
        for key, value in arguments.items():
            if isinstance(value, str) and "string" not in schemas.get(key, {}).get("type", "string"):
                with contextlib.suppress(ValueError):
                    arguments[key] = json.loads(value)
        return super().call(name, arguments)

    def turn(self, text: str, calls: list[ToolCall]) -> StepResult:
        if isinstance(self.inner, GymAdapter):
            return self.inner.turn(text, calls)
        return super().turn(text, calls) if self.functions else StepResult([], done=True)

    def score(self, request: Request) -> StepResult:
        metrics: dict[str, float] = {}
        parts: list[float] = []
        weights = self.source.weights or [1.0] * len(self.source.functions)
        for function, weight in zip(self.source.functions, weights, strict=True):
            name = name_of(function) + (f"_{len(parts) + 1}" if name_of(function) in metrics else "")
            rewards = awaited(function(**self.keywords(function, request, metrics)))
            if not hasattr(rewards, "__len__") or len(rewards) != 1:
                raise InterfaceError(f"`{name}` did not return a list with one reward for its one environment")
            # TRL reads NaN as None.
            if rewards[0] is not None and rewards[0] == rewards[0]:
                metrics[name] = number(rewards[0], name)
                parts.append(weight * metrics[name])

        if hasattr(self.inner.instance, "get_reward"):
            parts.append(self.inner.final_reward())
            metrics[type(self.inner.instance).__name__] = parts[-1]
        if not parts:
            raise InterfaceError("all its reward functions returned None")
        return StepResult([], sum(parts), metrics=metrics)

    def keywords(self, function: Callable[..., Any], request: Mapping[str, object], metrics: dict[str, float]) -> Json:
        """The arguments that TRL would pass for a batch of one episode, as far as the function takes them."""

        def log_metric(name: str, value: Any) -> None:
            if is_metric(value):
                metrics[str(name)] = float(value)

        cells = (
            self.arguments
            | {name: request.get(name) for name in EPISODE_ARGUMENTS}
            | {"environments": self.inner.instance}
        )
        offered: Json = {name: [value] for name, value in cells.items()}
        offered |= {
            "trainer_state": NoTrainerState(),
            "log_metric": LogCallback(log_metric),
            "log_extra": LogCallback(lambda column, values: log_metric(column, values[0])),
        }

        keywords_taken = taken_by(function, offered)
        try:
            inspect.signature(function).bind(**keywords_taken)
        except TypeError as error:
            raise InterfaceError(f"`{name_of(function)}` is {error}; declare it as an argument of the `env`") from None
        return keywords_taken


def load_environment(target: Target) -> Any:
    """The object that the program names, as a `ScoredSource` if it has reward functions."""
    if target["name"] == TRAINER:
        if target["rewards"]:
            raise InterfaceError("a script passes its own reward functions; leave out `reward:`")
        return run_script(target)
    if not target["rewards"]:
        return load(target)

    targets = [target, *target["rewards"]]
    by_file = {code["file"]: code for code in targets}
    modules = {file: import_code(code) for file, code in by_file.items()}
    objects = [attribute(modules[code["file"]], code["name"]) for code in targets]
    if None in objects:
        raise InterfaceError(f"there is no `{targets[objects.index(None)]['name']}`")
    return ScoredSource(objects[0], objects[1:])


def run_script(target: Target) -> ScoredSource:
    """Runs a training script, with the flags in `args`, until it constructs its trainer."""
    trainer_args: Json = {}

    class Trainer:
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            trainer_args.update(zip(["model", "reward_funcs", "args", "train_dataset"], args, strict=False), **kwargs)
            raise TrainerReached

    trl = importlib.import_module("trl")
    setattr(trl, TRAINER, Trainer)
    # The config's validation would look for GPUs and trackers.
    trl.GRPOConfig.__post_init__ = lambda _: None

    sys.argv[1:] = map(str, (target["args"] or {}).get("argv", []))
    if unknown := (target["args"] or {}).keys() - {"argv"}:
        raise InterfaceError(
            f'a script takes no `{min(unknown)}`; its flags are written `args: {{ argv: ["--size", "4"] }}`'
        )
    sys.path.insert(0, os.path.dirname(target["file"]))
    with contextlib.suppress(TrainerReached):
        runpy.run_path(target["file"], run_name="__main__")

    if not callable(trainer_args.get("environment_factory")):
        raise InterfaceError(
            f"it constructs no `{TRAINER}` with one `environment_factory`; name each class in an `env` of its own"
        )
    functions = trainer_args.get("reward_funcs") or []
    functions = functions if isinstance(functions, list) else [functions]
    if any(not callable(function) or hasattr(function, "config") for function in functions):
        raise InterfaceError(
            "its `reward_funcs` has a model; name the class with `reward:`, and `score` with that model in the program"
        )

    weights = getattr(trainer_args.get("args"), "reward_weights", None)
    columns = getattr(trainer_args.get("train_dataset"), "column_names", None)
    return ScoredSource(
        trainer_args["environment_factory"], functions, weights, trainer_args.get("tools") or [], columns or []
    )


def taken_by(function: Callable[..., Any], offered: Json) -> Json:
    parameters = inspect.signature(function).parameters
    takes_any = any(parameter.kind == parameter.VAR_KEYWORD for parameter in parameters.values())
    return {name: value for name, value in offered.items() if takes_any or name in parameters}


def name_of(function: Callable[..., Any]) -> str:
    return str(getattr(unbound(function), "__name__", type(function).__name__))
