"""Imports a file of the user's, and tells what it raises."""

import importlib.machinery
import importlib.util
import os
import socket
import sys
import traceback
from types import ModuleType
from typing import Any

# The most that is said of an exception and of where it was raised, in characters.
SAID, TRACED = 2_000, 20_000

# The source of a module of the library, which has no file; set by who starts this.
SHIPPED = ""


class Wrong(Exception):
    """A result that is not what was declared, in a few words."""


def failure(error: BaseException, path: str) -> dict[str, Any]:
    """What is told of an exception: the line of the user's file, a few words, the traceback."""
    if isinstance(error, Wrong):
        return {"line": None, "what": str(error), "trace": ""}
    tb = error.__traceback__
    # The first frames are this driver's and the import system's.
    while tb is not None and tb.tb_frame.f_code.co_filename != path:
        tb = tb.tb_next
    line = None
    for frame in traceback.extract_tb(tb):
        if frame.filename == path:
            line = frame.lineno
    if isinstance(error, SyntaxError) and error.filename == path:
        line = error.lineno
    said = str(error.msg if isinstance(error, SyntaxError) else error)[:SAID]
    for hidden in os.environ.get("RLHF_HIDDEN", "").split():
        if hidden in said:
            said += f' (rewards see that secret only with `env: ["{hidden}"]`)'
            break
    if isinstance(error, ModuleNotFoundError):
        said += f" (in {sys.executable}; RLHF_PYTHON names another Python)"
    name = type(error).__name__
    trace = "".join(traceback.format_exception(type(error), error, tb))
    return {"line": line, "what": f"{name}: {said}" if said else name, "trace": trace[-TRACED:]}


def import_file(path: str) -> ModuleType:
    if SHIPPED:
        module = ModuleType(path)
        exec(compile(SHIPPED, path, "exec"), module.__dict__)  # noqa: S102 - the library's own source
        return module
    module_name = os.path.splitext(os.path.basename(path))[0]
    if module_name in sys.stdlib_module_names:
        # `numbers.py` is no reason for anybody to import it in place of Python's own.
        module_name = f"reward_{module_name}"
        sys.path.append(os.path.dirname(path))
    else:
        sys.path.insert(0, os.path.dirname(path))
    loader = importlib.machinery.SourceFileLoader(module_name, path)
    spec = importlib.util.spec_from_file_location(module_name, path, loader=loader)
    assert spec is not None, "there is a loader"
    module = importlib.util.module_from_spec(spec)
    sys.modules[module_name] = module
    loader.exec_module(module)
    return module


def take_line() -> socket.socket:
    """The socket that standard input is. The user's code reads nothing of it."""
    line = socket.socket(fileno=os.dup(0))
    nothing = os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, 0)
    os.close(nothing)
    return line
