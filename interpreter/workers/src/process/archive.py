"""The archive from which this package was imported, by `python/importer.py`."""

import json
import os
import sys
from typing import Any, Literal, NoReturn

IMPORTER: Any = __spec__.loader


def shipped_source(module: str) -> str:
    """The source of a module such as `std.maths`."""
    return str(IMPORTER.files[module])


def settings() -> Any:
    """The settings of this process, which may hold secrets."""
    return json.loads(IMPORTER.files["settings.json"])


def startup_input() -> bytes:
    """The bytes with which the standard input of a new interpreter must begin."""
    return bytes(IMPORTER.files["python/importer.py"].encode() + IMPORTER.archive)


def exec_interpreter(role: Literal["worker", "agent"]) -> NoReturn:
    """Replaces this process by a new interpreter, which reads `startup_input()` and then takes a role."""
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:], role])
