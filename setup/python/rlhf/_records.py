"""The objects of the executable's JSON output, and the exception that carries its diagnostics."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from inspect import signature
from signal import strsignal
from typing import Any, Literal, TypeVar

T = TypeVar("T")


@dataclass(frozen=True)
class Diagnostic:
    """An error, warning or hint. `rlhf explain CODE` prints its page; lines and columns count from 1."""

    message: str
    code: str = ""
    level: Literal["error", "warning", "hint"] = "error"
    help: str | None = None
    file: str | None = None
    line: int | None = None
    column: int | None = None
    end_line: int | None = None
    end_column: int | None = None

    def __str__(self) -> str:
        place = f"{self.file}:{self.line}:{self.column}: " if self.file else ""
        code = f"[{self.code}]" if self.code else ""
        return f"{place}{self.level}{code}: {self.message}" + (f"\n  help: {self.help}" if self.help else "")


class Error(Exception):
    """A command failed. `diagnostics` holds its errors, and `diagnostic` the first of them."""

    def __init__(self, diagnostics: list[Diagnostic]) -> None:
        super().__init__(diagnostics)
        self.diagnostics = diagnostics
        self.diagnostic = diagnostics[0]

    def __str__(self) -> str:
        return "\n".join(map(str, self.diagnostics))


@dataclass(frozen=True)
class _Report:
    iteration: int  # from 1; the evaluation before training has 0
    metrics: dict[str, float | None]  # None: no value, or not finite
    seconds: dict[str, float]  # by call
    total_seconds: float
    sampled_tokens: int
    answer_tokens: int = 0  # response tokens of the step's `answer` calls


class Iteration(_Report):
    """An iteration ended."""


class Eval(_Report):
    """An evaluation ended."""


@dataclass(frozen=True)
class Recorded:
    """A batch was recorded, for `--inspect` or for a failure."""

    iteration: int
    path: str


@dataclass(frozen=True)
class Saved:
    """A model's checkpoint is complete."""

    iteration: int
    path: str


@dataclass(frozen=True)
class Done:
    """The run ended without an error. `stopped` means by an interrupt rather than by its schedule."""

    iteration: int
    stopped: bool
    peak_memory: int  # bytes, on rank 0


Event = Iteration | Eval | Saved | Done | Diagnostic | Recorded


@dataclass(frozen=True)
class Plan:
    """A placement of a program's calls, with its forecast."""

    cluster: str
    seconds: float  # per iteration
    busy: float  # device utilisation, 0 to 1
    basis: Literal["estimated", "measured"]
    place: str  # the `place` item, as source text
    device_memory: int  # bytes
    memory: list[dict[str, Any]] = field(repr=False)  # peak bytes, by range of devices
    spans: list[dict[str, Any]] = field(repr=False)  # the timeline of calls and weight transfers
    runners_up: list[dict[str, Any]] = field(repr=False)
    diagnostics: list[Diagnostic]
    # On GPUs: `low` and `high` seconds, and whether runs on such devices have `confirmed` the cost model.
    range: dict[str, Any] | None = None
    host: dict[str, Any] | None = field(default=None, repr=False)  # loading, saving and offloading
    # Passes and weight traffic, by call and rank.
    counts: list[dict[str, Any]] = field(default_factory=list, repr=False)


@dataclass(frozen=True)
class Verdict:
    """The comparison of variants with the first one, the `baseline`. Printing it shows its sentences."""

    baseline: str | None  # None: fewer than two variants have a run
    # A flat row per task and variant: `variant`, `metric`, `outcome`, `difference`, `low`, `high` and so on.
    differences: list[dict[str, Any]]
    notes: list[str]
    next_seeds: int | None  # the seeds that each variant should have next, if more would help
    command: str | None = None  # adds those seeds to a sweep

    def __str__(self) -> str:
        sentences = [difference["sentence"] for difference in self.differences]
        return "\n".join([*sentences, *self.notes, *filter(None, [self.command])])


def parse(record: type[T], fields: Mapping[str, Any]) -> T:
    """Builds a record from a JSON object, ignoring the keys it does not have."""
    return record(**{name: fields[name] for name in signature(record).parameters if name in fields})


def failure(diagnostics: list[Diagnostic], status: int, stderr: str) -> Error:
    """Builds the exception of a failed command. A wrong flag or a crash has no diagnostic, only standard error."""
    errors = [diagnostic for diagnostic in diagnostics if diagnostic.level == "error"]
    if status == 130:
        what = "rlhf was stopped from outside by SIGTERM or SIGINT (status 130)"
    elif status < 0:
        what = f"rlhf was killed by signal {-status} ({strsignal(-status)})"
    else:
        what = f"rlhf ended with status {status}"
    return Error(errors or [Diagnostic(f"{what}\n{stderr}".strip())])


class Code(Enum):
    """The diagnostic codes that this package reports itself."""

    NONE = ""
    UNKNOWN_PARAM = "E012"
    BAD_VALUE = "E013"
    UNREADABLE_DATA = "D300"
    WRONG_COLUMN_TYPE = "D302"
    REWARD_UNRESOLVABLE = "D312"


def refusal(code: Code, message: str, advice: str) -> Error:
    """Builds the exception for an argument that cannot be passed to the executable."""
    return Error([Diagnostic(message, code.value, help=advice)])
