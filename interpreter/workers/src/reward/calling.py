"""Calling conventions of reward functions: TRL's, verl's, or the declared arguments in order."""

import ast
import functools
import inspect
import itertools
import json
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from ..process.failures import InterfaceError
from ..process.images import IMAGE_PARTS
from ..process.log_callback import LogCallback
from .columns import TEXT_FORMS, ColumnArguments

# Declared names that may supply each of a function's parameters.
ALIASES = {
    "completions": ("completion", "response", "responses"),
    "prompts": ("prompt", "question"),
    "solution_str": ("solution", "response", "completion"),
    "ground_truth": ("answer", "gold", "target", "label"),
}
ALIASES["solution_strs"] = ("solution_str", *ALIASES["solution_str"])
ALIASES["ground_truths"] = ("ground_truth", *ALIASES["ground_truth"])

# Arguments from the run context, unless the program declares one of the same name.
VERL = ("data_source", "extra_info")
VERL_LISTS = ("data_sources", "extra_infos")
PLAIN = ("completion_ids", "trainer_state", "log_extra", "log_metric")
TRL = ("prompts", *PLAIN)

# Longer texts of a reward are truncated in `samples.jsonl`.
MAX_CHARS = 10_000


@dataclass
class Signature:
    """The arguments of a function."""

    names: list[str]
    needed: list[str]
    takes_any: bool
    takes_more: bool
    positional_only: Sequence[str] = ()
    # Whether it is `(*args, **kwargs)`, as a decorator without `functools.wraps` leaves it.
    is_wrapper: bool = False

    @staticmethod
    def of(function: Callable) -> "Signature":
        try:
            params = inspect.signature(function).parameters.values()
        except (TypeError, ValueError):
            return Signature([], [], False, True)
        kinds = {p.kind for p in params}
        named = [p for p in params if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
        needed = [p.name for p in named if p.default is p.empty]
        variadic = {inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD}
        return Signature(
            names=[p.name for p in named],
            needed=needed,
            is_wrapper=kinds - {inspect.Parameter.KEYWORD_ONLY} == variadic and not needed,
            positional_only=[p.name for p in params if p.kind == p.POSITIONAL_ONLY],
            takes_any=inspect.Parameter.VAR_KEYWORD in kinds,
            takes_more=bool(kinds & {inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.POSITIONAL_ONLY}),
        )


@dataclass
class Convention:
    """The calling convention of a function."""

    # `each`: once per response; `batch`: once per batch; `concurrent`: once per response, concurrently.
    style: str
    # The keyword of each declared argument, if any; without keywords the arguments are positional.
    keywords: list[str | None] | None
    # The arguments that it takes from the run context.
    given: list[str]
    # The names of the declared arguments, and of the function's own.
    declared: list[str]
    names: set[str]
    # verl's functions get `data_source` and `extra_info` even where the row has no such column.
    is_verl: bool = False
    # Present if further parameters get the columns of the row.
    columns: "ColumnArguments | None" = None
    # Whether `completions` are messages or texts; None leaves that to the row's prompt.
    passes_messages: bool | None = None

    def arguments(self, calls: list[list], run: "RunContext") -> tuple[list, dict[str, Any]]:
        """The arguments of one call; lists if it takes a whole batch."""
        if self.columns and self.keywords:
            calls = self.columns.with_messages(calls, run.rows, self.declared, self.keywords)
        if self.passes_messages is not None and self.keywords and "completions" in self.keywords:
            at = self.keywords.index("completions")
            convert = functools.partial(as_messages, role="assistant") if self.passes_messages else as_text
            calls = [[*call[:at], convert(call[at]), *call[at + 1 :]] for call in calls]
        columns = [list(column) for column in zip(*calls)] if self.style == "batch" else calls[0]
        known = [name for name in self.given if self.is_verl or name not in VERL or any(name in row for row in run.rows)]
        given = {name: run.given(name, self, calls) for name in known}
        if self.keywords is None:
            return columns, given
        named = {name: column for name, column in zip(self.keywords, columns) if name is not None} | given
        return [], named | self.columns.values(run.rows, named, self.style) if self.columns else named

    def unnamed(self, call: list) -> dict[str, Any]:
        """The declared arguments of a call that the function does not name itself."""
        pairs = zip(self.declared, self.keywords or [], call)
        return {name: value for name, keyword, value in pairs if keyword not in self.names}


def convention(function: Callable, declared: list[str], columns: "ColumnArguments | None", text_forms: Sequence[str]) -> Convention:
    """Infers a function's calling convention for the declared arguments. It may ask for the `text_forms` by name.

    Raises LookupError for a required parameter that neither the declaration nor the run context supplies.
    """
    own = Signature.of(function)
    names = set(own.names)
    if "environments" in own.needed and "environments" not in declared:
        raise LookupError("`environments`, which stay in their own processes; name it in the `reward:` of the `env`, and read the rollout's `.reward`")
    texts = [name for name in text_forms if name in names and name not in declared]
    # `fn(**kwargs)` reveals no convention, so the declaration decides.
    is_open = own.takes_any and not names and not own.takes_more
    # Nor does a wrapper. It gets TRL's keywords, unless the program passes it other arguments by position.
    is_open = is_open or own.is_wrapper and (columns is not None or "completions" in declared)
    if {"solution_str", "ground_truth"} <= (set(declared) if is_open else names):
        style, offered, wanted = "each", VERL, []
    elif {"solution_strs", "ground_truths"} <= names:
        style, offered, wanted = "batch", VERL_LISTS, []
    elif "completions" in names or is_open or own.takes_any and names & set(TRL):
        style, offered, wanted = "batch", TRL + VERL, ["completions"]
    elif columns and names and not own.positional_only:
        style, offered, wanted = "each", PLAIN, []
    else:
        if columns and (unsupplied := [*own.positional_only, *own.needed][len(declared) :]):
            raise LookupError(f"`{unsupplied[0]}` after a positional-only parameter; remove the `/`")
        beyond = own.names[len(declared) :]
        # Such a text may replace the response, which comes first, but no other declared argument.
        texts = [name for name in texts if name not in own.names[1 : len(declared)]]
        given = [name for name in PLAIN + VERL if name in beyond] + texts
        by_name = own.names[: len(declared)] if set(texts) - set(beyond) and not own.takes_more else None
        return Convention(async_style(function, "each"), by_name, given, declared, names)
    offered_by_verl = offered in (VERL, VERL_LISTS)
    offered = (*offered, *texts)
    keywords: list[str | None] = list(declared)
    for name in itertools.chain(own.names, wanted if own.takes_any else []):
        if name not in keywords:
            # An alias supplies a parameter only if no other parameter needs it.
            found = (a for a in ALIASES.get(name, ()) if a in keywords and (a not in names or name not in offered))
            alias = min(found, key=lambda a: a in names, default=None)
            if alias is not None:
                keywords[keywords.index(alias)] = name
    if columns:
        keywords = columns.match(declared, keywords, own.names + wanted if own.takes_any else own.names, offered)
    given = [name for name in offered if name not in keywords and (own.takes_any or name in names)]
    lacking = [name for name in own.needed if name not in keywords and name not in given]
    if columns:
        columns.require(lacking, [name for name in own.names if name not in keywords + given], None if own.takes_any else own.names)
    elif lacking:
        raise LookupError(f"`{lacking[0]}`, which the reward does not declare")
    if not own.takes_any:
        keywords = [name if name in names else None for name in keywords]
    return Convention(async_style(function, style), keywords, given, declared, names, offered_by_verl, columns)


def configured(found: Any, args: dict[str, Any] | None, declared: list[str]) -> Any:
    """The reward function that a name stands for, given the program's `args:`.

    A class is constructed with them, and a factory called. Any other function gets them in every call, as verl's `reward_kwargs`.
    """
    if inspect.isclass(found) and any("__call__" in vars(c) for c in found.__mro__):
        return found(**args or {})
    if args is None or not callable(found):
        return found
    own = Signature.of(found)
    scores = set(own.names) & {*declared, *ALIASES} - set(args) or own.takes_more or own.takes_any and not own.names
    if scores or set(own.needed) - set(args):
        return functools.partial(found, **args)
    made = found(**args)
    if not callable(made):
        raise InterfaceError(f"called with `args`, it returned {short_repr(made)}, not a function")
    return made


def async_style(function: Callable, style: str) -> str:
    """Turns the style `each` into `concurrent` for an `async def`."""
    while hasattr(function, "func"):  # functools.partial
        function = function.func
    waits = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(getattr(function, "__call__", None))
    return "concurrent" if waits and style == "each" else style


@dataclass
class RunContext:
    """The run context of a call, and the logs that the call writes."""

    completion_ids: list[list[int]] = field(default_factory=list)
    prompts: list[Any] = field(default_factory=list)
    texts: list[dict[str, str]] = field(default_factory=list)
    # The path or id of the data set, and the undeclared columns of each call's row.
    data_source: str = ""
    rows: list[dict[str, Any]] = field(default_factory=list)
    trainer_state: dict[str, Any] = field(default_factory=dict)
    # The seed of the batch, and that of each call.
    seed: int = 0
    seeds: list[int] = field(default_factory=list)
    # Columns for `samples.jsonl` with a value for every response, and numbers for `metrics.jsonl`.
    extra: dict[str, list] = field(default_factory=dict)
    metrics: dict[str, list[float]] = field(default_factory=dict)

    def given(self, name: str, how: Convention, calls: list[list]) -> Any:
        """The value of an argument from the run context."""
        batch = how.style == "batch"
        if name == "completion_ids":
            return self.completion_ids if batch else next(iter(self.completion_ids), None)
        if name == "prompts":
            at = how.keywords.index("completions") if "completions" in (how.keywords or []) else None
            is_chat = at is not None and bool(calls) and isinstance(calls[0][at], list)
            return [as_messages(p) if is_chat else as_text(p) for p in self.prompts]
        if name == "trainer_state":
            return TrainerState(**self.trainer_state)
        if name == "log_extra":
            return LogCallback(self.log_extra)
        if name == "log_metric":
            return LogCallback(self.log_metric)
        rows = self.rows or [{}] * len(calls)
        if name in TEXT_FORMS:
            # A column of that name comes first.
            cells = [row.get(name, texts[name]) for row, texts in zip(rows, self.texts)]
        elif not how.is_verl:
            cells = [row.get(name) for row in rows]
        elif name.startswith("data_source"):
            cells = [self.data_source if row.get("data_source") is None else row["data_source"] for row in rows]
        else:
            cells = [extra_info(row.get("extra_info"), how.unnamed(call)) for row, call in zip(rows, calls)]
        return cells if batch else cells[0]

    def log_extra(self, column: str, values: Iterable) -> None:
        """A column of `samples.jsonl`, with a value for every response."""
        self.extra.setdefault(str(column), []).extend(plain(value) for value in values)

    def log_metric(self, name: str, value: float) -> None:
        """A metric of `metrics.jsonl`; several values are averaged."""
        number = float(value)
        if math.isfinite(number):
            self.metrics.setdefault(str(name), []).append(number)

    def log_result(self, result: dict[str, Any], at: int, calls: int) -> None:
        """Logs a result's fields other than `score`: as columns of the response, and numbers also as metrics."""
        for name, value in result.items():
            if name == "score":
                continue
            value = plain(value)
            column = self.extra.setdefault(str(name), [])
            column += [None] * (at - len(column)) + [value]
            if isinstance(value, (bool, int, float)):
                self.log_metric(name, value)
        for column in self.extra.values():
            column += [None] * (min(at + 1, calls) - len(column))


class TrainerState(SimpleNamespace):
    """The part of `transformers.TrainerState` that rewards read."""

    def __init__(self, **known: Any) -> None:
        super().__init__(
            **{
                "epoch": 0.0,
                "global_step": 0,
                "max_steps": 0,
                "num_train_epochs": 0,
                "train_batch_size": None,
                "log_history": [],
                "best_metric": None,
                "best_global_step": None,
                "best_model_checkpoint": None,
                "is_local_process_zero": True,
                "is_world_process_zero": True,
                "is_hyper_param_search": False,
            }
            | known
        )

    def __reduce__(self):
        # A new interpreter cannot import this package.
        return SimpleNamespace, (), vars(self)


def extra_info(cell: Any, declared: dict[str, Any]) -> Any:
    """The row's `extra_info`, with the keys that verl adds to it. A csv file has it as text."""
    if isinstance(cell, str):
        for parse in (json.loads, ast.literal_eval):
            try:
                cell = parse(cell) if cell else None
                break
            except (ValueError, SyntaxError):
                pass
    if cell is not None and not isinstance(cell, dict):
        return cell
    return (cell or {}) | declared | {"num_turns": 2, "rollout_reward_scores": {}}


def as_messages(text: Any, role: str = "user") -> Any:
    return text if isinstance(text, list) else [{"role": role, "content": text}]


def as_text(prompt: Any) -> Any:
    content = prompt[-1].get("content") if isinstance(prompt, list) and prompt else prompt
    has_images = isinstance(content, list) and any(isinstance(part, dict) and part.get("type") in IMAGE_PARTS for part in content)
    return "".join(part.get("text", "") for part in content) if has_images else content


def plain(value: Any) -> Any:
    """Converts a value to a JSON scalar."""
    if hasattr(value, "tolist"):
        value = value.tolist()  # an array or a scalar of numpy or torch
    if value is None or isinstance(value, int) and abs(value) < 2**53:
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    text = value if isinstance(value, str) else short_repr(value, MAX_CHARS)
    return text if len(text) <= MAX_CHARS else text[: MAX_CHARS - 1] + "\u2026"


def short_repr(value: Any, longest: int = 60) -> str:
    """A truncated `repr`, cheap even for a huge value."""
    if isinstance(value, (str, bytes, list, tuple)):
        value = value[:longest]
    text = repr(value)
    return text if len(text) <= longest else text[: longest - 3] + "..."


@dataclass
class ResultType:
    """The results that a reward may return."""

    # float, int, bool or text.
    kind: str
    # Whether None and NaN are among them.
    is_optional: bool


def result_kind(result: Any) -> str:
    """A `ResultKind` of `failure.rs`."""
    return "dict" if isinstance(result, dict) else "other"


def outcome(result: Any, expected: ResultType) -> dict[str, Any] | str:
    """Converts a result to the declared type: `value` or `text`, or `error` with the problem."""
    kind = expected.kind
    x = result["score"] if isinstance(result, dict) and "score" in result else result
    if not isinstance(x, (bool, int, float, str, bytes)) and hasattr(x, "item"):
        x = x.item()  # a scalar of numpy or torch
    if expected.is_optional and (x is None or isinstance(x, float) and math.isnan(x)):
        return "none"
    if kind == "text" and isinstance(x, str):
        return {"text": x.encode(errors="replace").decode()}
    right = {
        "bool": isinstance(x, bool),
        "int": isinstance(x, int),
        "float": isinstance(x, (int, float)) and math.isfinite(x),
    }
    if right.get(kind):
        return {"value": float(x)}
    hint = " (a factory is called with `args: {}`)" if callable(x) else ""
    if isinstance(x, dict):
        hint = " (a dict needs the key `score`)"
    return {"error": {"line": None, "what": f"returned {short_repr(x)}, not {kind}{hint}", "trace": "", "returned": result_kind(x)}}


def outcomes(found: Any, calls: int, expected: ResultType, run: RunContext) -> list[dict[str, Any] | str]:
    """The results of a whole batch; `none` for responses that the function leaves to other rewards.

    Raises InterfaceError unless there is one result per call.
    """
    if hasattr(found, "tolist"):
        found = found.tolist()
    if not isinstance(found, Iterable) or isinstance(found, (str, bytes, dict)):
        raise InterfaceError(f"returned {short_repr(found)}, not a list", returned=result_kind(found))
    results: Sequence = list(itertools.islice(found, calls + 1))
    if len(results) != calls:
        count = len(found) if hasattr(found, "__len__") else len(results)
        raise InterfaceError(f"returned {count} values for {calls} completions", returned=result_kind(found))
    for at, result in enumerate(results):
        if isinstance(result, dict):
            run.log_result(result, at, calls)
    return ["none" if result is None else outcome(result, expected) for result in results]
