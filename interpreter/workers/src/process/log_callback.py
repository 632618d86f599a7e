"""The `log_metric` and `log_extra` that a reward may pass on to joblib or Ray with its other `**kwargs`."""

from collections.abc import Callable
from typing import Any


class LogCallback:
    """A function that logs in this process, and does nothing once it is unpickled."""

    def __init__(self, log: Callable[..., None]) -> None:
        self.log = log

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        self.log(*args, **kwargs)

    def __deepcopy__(self, memo: object) -> "LogCallback":
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        # A new interpreter cannot import this package. `"".format` is built in, and ignores all its arguments.
        return getattr, ("", "format")
