"""Notices when the user's own code reads an environment variable that is hidden from it."""

import os
import sys
import time
from types import FrameType
from typing import Any

# Whether each hidden variable that was read has been reported.
hidden_reads: dict[str, bool] = {}


def watch_hidden_variables(target: str) -> None:
    """Observes `os.environ` and `os.getenv`. `target` is the user's file or module."""
    hidden = set(os.environ.get("RLHF_HIDDEN", "").split())
    if not hidden:
        return

    started = time.time()
    environment: Any = type(os.environ)
    read = environment.__getitem__

    def watched(variables: Any, key: str | bytes) -> Any:
        try:
            return read(variables, key)
        except KeyError:
            if os.fsdecode(key) in hidden and is_read_by_user(sys._getframe(1), target, started):
                hidden_reads.setdefault(os.fsdecode(key), False)
            raise

    environment.__getitem__ = watched


def take_hidden_reads() -> list[str]:
    """The hidden variables that were first read since the previous call."""
    names = [name for name, is_reported in list(hidden_reads.items()) if not is_reported]
    hidden_reads.update(dict.fromkeys(names, True))
    return names


def is_read_by_user(frame: FrameType, target: str, started: float) -> bool:
    """Whether a frame runs the user's own code.

    Packages look for tokens that they do not need, and a response's code must not prompt anyone to reveal one.
    """
    while frame.f_back and frame.f_globals.get("__name__") in ("os", "collections.abc"):
        frame = frame.f_back

    file = frame.f_code.co_filename
    if "-packages/" in file:
        return str(frame.f_globals.get("__name__")).partition(".")[0] == target.partition(".")[0]
    try:
        return os.stat(file).st_mtime <= started and not file.startswith(os.path.dirname(os.__file__))
    except (OSError, ValueError):
        # A function from a notebook or an interactive session has no file.
        return "ipykernel" in file or file.startswith(("<ipython", "<python-input", "<stdin>"))
