"""Checks, the stages that group them, and their results."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any


@dataclass(frozen=True)
class Check:
    """A command that passes if it exits with 0. It starts in an empty folder, and may leave JSON figures there."""

    name: str
    command: Sequence[object]
    variables: Mapping[str, str] = field(default_factory=dict)
    # A pattern for the lines of output that the report quotes. If none matches, it quotes the last line.
    quoted: str | None = None
    # A pattern for output that says that there was nothing to check.
    skipped_if: str | None = None
    # The reason why the check cannot run here.
    obstacle: str | None = None


@dataclass(frozen=True)
class Stage:
    name: str
    checks: Sequence[Check]
    # Checks that run at a time.
    jobs: int = 1


@dataclass(frozen=True)
class Slot:
    """Stages that run at the same time."""

    stages: Sequence[Stage]
    # The time that earlier slots cannot take from this one.
    reserved_seconds: float


class Status(StrEnum):
    PASSED = "passed"
    SKIPPED = "skipped"
    FAILED = "FAILED"
    CRASHED = "CRASHED"
    TIMED_OUT = "TIMED OUT"
    INTERRUPTED = "INTERRUPTED"
    NOT_STARTED = "NOT STARTED"

    @property
    def is_fault(self) -> bool:
        return self not in (Status.PASSED, Status.SKIPPED)


@dataclass(frozen=True)
class Result:
    stage: str
    check: str
    status: Status
    summary: str
    seconds: float = 0
    # The contents of the JSON files that the check left in its folder, by file name without the extension.
    figures: Mapping[str, Any] = field(default_factory=dict)
