"""The `rlhf` executable: its path, arguments and environment."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib.metadata import distributions
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from ._records import Diagnostic, Error, failure

StrPath = str | os.PathLike[str]
Arguments = Mapping[str, object]
#: Values by name, or TOML files of them.
Params = Arguments | StrPath | Sequence[StrPath]
NONE: Arguments = MappingProxyType({})
#: Flags that take a list by repetition, since their values may contain commas.
REPEATED_FLAGS = ("--stop", "--template-option")


class Command(NamedTuple):
    """A command line, and its standard input. That has the params, since every user can read a command line."""

    words: list[str]
    stdin: str


def executable() -> str:
    """Finds `RLHF_EXECUTABLE`, else the `rlhf` of this package's checkout, else the one installed with it."""
    configured = os.environ.get("RLHF_EXECUTABLE")
    if path := next(filter(shutil.which, [configured] if configured else _candidates()), None):
        return path
    advice = "correct or unset RLHF_EXECUTABLE" if configured else "install rlhf-lang again"
    raise Error([Diagnostic(f"the executable `{configured or 'rlhf'}` is missing", help=advice)])


def checkout() -> Path | None:
    """The clone that this package is imported from, unless it is installed."""
    setup = Path(__file__).resolve().parent.parent.parent
    return setup.parent if (setup / "common.sh").is_file() else None


def _candidates() -> Iterator[str]:
    if root := checkout():
        yield str(root / "rlhf")
    # The installer's record knows where scripts went: an environment, the user's folder, a prefix.
    for wheel in distributions(name="rlhf-lang"):
        yield from (str(file.locate()) for file in wheel.files or [] if file.name == "rlhf")


def environment() -> dict[str, str]:
    """Makes rewards run in this Python, with the folders it imports from, unless `RLHF_PYTHON` names another."""
    if os.environ.get("RLHF_PYTHON"):
        return dict(os.environ)
    paths = [*own_paths(), os.environ.get("PYTHONPATH", "")]
    return {**os.environ, "RLHF_PYTHON": sys.executable, "PYTHONPATH": os.pathsep.join(filter(None, paths))}


def own_paths() -> list[str]:
    """The folders of the user's modules. Passing on the standard library or site-packages would break a reward that starts another Python."""
    library = os.path.dirname(os.__file__)
    paths = filter(os.path.isdir, map(os.path.abspath, sys.path))
    return [path for path in paths if not path.startswith(library) and "-packages" not in path]


def arguments(
    verb: str, flags: Arguments, program: StrPath | None = None, params: Params = NONE, more: Arguments = NONE
) -> Command:
    """Builds a command line. Flags and params that are `None` keep their defaults."""
    command = [executable(), verb]
    if not isinstance(params, Mapping):
        files = [params] if isinstance(params, str | os.PathLike) else params
        command += [f"--params={os.fspath(file)}" for file in files]
        params = NONE

    for name, value in flags.items():
        flag = "--" + name.replace("_", "-")
        if flag in REPEATED_FLAGS and isinstance(value, list | tuple):
            command += [f"{flag}={_text(item)}" for item in value]
        elif value is not None and value is not False:
            values = value if isinstance(value, list | tuple) else [value]
            command.append(flag if value is True else f"{flag}={','.join(map(_text, values))}")

    if program is not None:
        path = os.fspath(program)
        # `lr=1.rlhf` alone would be read as a param.
        command += ["--", os.path.join(".", path) if "=" in path else path]

    values = [f"{name}={_text(value)}" for name, value in dict(**params, **more).items() if value is not None]
    return Command([*command, "@stdin"], json.dumps(values)) if values else Command(command, "")


def _text(value: object) -> str:
    if hasattr(value, "tolist"):  # NumPy and PyTorch
        value = value.tolist()
    if isinstance(value, str | os.PathLike):
        return os.fsdecode(value)
    return json.dumps(value, ensure_ascii=False, default=os.fspath)


def capture(command: Command) -> subprocess.CompletedProcess[bytes]:
    """Runs a short command to its end."""
    return subprocess.run(
        command.words, env=environment(), input=command.stdin.encode(), capture_output=True, check=False
    )


def output(command: Command) -> bytes:
    """The standard output of a command. Raises `Error` if it fails."""
    process = capture(command)
    if process.returncode != 0:
        raise failure([], process.returncode, process.stderr.decode(errors="replace"))
    return process.stdout
