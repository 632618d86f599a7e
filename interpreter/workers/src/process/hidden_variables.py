"""Notices when the user's own code reads an environment variable that is hidden from it."""

import os
import sys
import time
from types import FrameType
from typing import Any

# The hidden variables that were read. The first reply that lists one stops the run.
hidden_reads: set[str] = set()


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
                hidden_reads.add(os.fsdecode(key))
            raise

    environment.__getitem__ = watched


def is_read_by_user(frame: FrameType, target: str, started: float) -> bool:
    """Whether a frame runs the user's own code.

    Packages look for tokens that they do not need, and a response's code must not prompt anyone to reveal one.
    """
    while frame.f_back and frame.f_globals.get("__name__") in ("os", "collections.abc"):
        # Code that removes a variable does not need it.
        if frame.f_code.co_name == "pop":
            return False
        frame = frame.f_back

    file = frame.f_code.co_filename
    if "-packages/" in file:
        return str(frame.f_globals.get("__name__")).partition(".")[0] == target.partition(".")[0]
    try:
        return os.stat(file).st_mtime <= started and not file.startswith(os.path.dirname(os.__file__))
    except (OSError, ValueError):
        # A function from a notebook or an interactive session has no file.
        return "ipykernel" in file or file.startswith(("<ipython", "<python-input", "<stdin>"))
