"""The properties that every case must have, and the exceptions that end a case early."""

from enum import Enum


class Property(Enum):
    RUNS = "runs"  # What `rlhf check` accepts runs to its end, without a panic, a hang or a process left behind.
    SAME_NUMBERS = "same numbers"  # Plans, sizes and devices change no number beyond rounding.
    IDENTITY = "identity"  # Two expressions for one value agree within a run.
    LAUNCH_ORDER = "launch order"  # All GPUs launch their NCCL operations in one order.
    RESUMES = "resumes"  # An interrupted run resumes bit for bit.


class Failure(Exception):
    def __init__(self, violated: Property, message: str) -> None:
        super().__init__(message)
        self.violated = violated


class Refused(Exception):
    """`rlhf check` does not accept the program, or its filter runs out of rows on one rank as under its plan."""


class UnfitEngine(Failure):
    """The installed packages cannot serve the case's models, so its runs would rightly refuse the server."""

    def __init__(self, reason: str) -> None:
        super().__init__(Property.RUNS, reason)


class Cancelled(Exception):
    """The test run is ending, and this case has no result."""
