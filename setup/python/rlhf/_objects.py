"""Files for what exists only in this process: rows, functions, and programs given as text."""

import hashlib
import json
import os
import re
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path

from ._command import Arguments, Command, Params, StrPath, arguments, output
from ._functions import copy_cloudpickle, module_of
from ._records import Code, refusal
from ._rows import lines_of

# The executable copies the files of a folder of this name into the run directory.
FOLDER = "from-python"


class Objects:
    """A temporary folder that lasts as long as the command that reads it."""

    def __init__(self) -> None:
        self._temporary: tempfile.TemporaryDirectory[str] | None = None

    def command(self, verb: str, flags: Arguments, program: StrPath | None, params: Params, more: Arguments) -> Command:
        """Builds a command line, with files in place of objects."""
        if isinstance(params, Mapping):
            more = dict(**params, **more)
            params = {}

        if isinstance(program, str) and ("\n" in program or "{" in program) and not os.path.exists(program):
            program = self._write("program", "rlhf", [program])
        if _is_task_text(task := more.get("task")):
            more = {**more, "task": self._write("task", "rlhf", [str(task)])}
        elif isinstance(task, list | tuple):
            more = self._with_mixture(task, more)

        objects = {name: value for name, value in more.items() if not _is_scalar(value)}
        sources = _sources(program, more.get("task"), flags.get("from")) if objects else {}
        files = {name: self._store(name, value, sources) for name, value in objects.items()}
        return arguments(verb, flags, program, params, {**more, **files})

    def close(self) -> None:
        if self._temporary:
            self._temporary.cleanup()

    def _with_mixture(self, tasks: Iterable[object], more: Arguments) -> Arguments:
        """The params with a list of tasks and their shares as a command writes them."""
        entries = list(tasks)
        if not entries or any(_is_task_text(entry) or not isinstance(entry, str | os.PathLike) for entry in entries):
            advice = "each entry is a shipped task's name or the path of a file, after which the task is named"
            raise refusal(Code.BAD_VALUE, "`task` is not a list of names and paths", advice)

        joined = {**more, "task": ",".join(map(str, entries))}
        shares = more.get("mix")
        return {**joined, "mix": ",".join(map(str, shares))} if isinstance(shares, list | tuple) else joined

    def _store(self, name: str, value: object, sources: dict[str, str]) -> object:
        """The command-line value for an object: the path of its file, or the object itself if it is a param."""
        if name == "weights" and "score" in sources and isinstance(value, list | tuple):
            return ",".join(map(str, value))
        if name == "score" and name in sources and isinstance(value, list | tuple) and len(value) > 1:
            return ",".join(map(self._score_entry, value))

        if name not in sources:
            if callable(value) or not isinstance(value, list | tuple | dict) and not hasattr(value, "tolist"):
                known = ", ".join(f"`{source}` ({kind})" for source, kind in sources.items())
                message = (
                    f"`{name}` is a {type(value).__name__}, and the program has no data, reward or env of that name"
                )
                raise refusal(Code.UNKNOWN_PARAM, message, f"it has {known or 'none'}")
            return value

        if sources[name] == "data":
            if isinstance(value, list | tuple) and value and all(map(_is_file_name, value)):
                return ",".join(map(os.fspath, value))
            return self._write(name, "jsonl", lines_of(name, value))

        if sources[name] == "reward":
            value = value[0] if isinstance(value, list | tuple) and len(value) == 1 else value
            if not callable(value):
                advice = "give one function, which may call others and return `{'score': total, 'part': …}`"
                raise refusal(Code.REWARD_UNRESOLVABLE, f"`{name}` is a {type(value).__name__}, not a function", advice)
        return self._store_function(name, value)

    def _score_entry(self, reward: object) -> str:
        """An entry of a list of rewards. A function's file has its name, which becomes that of its metric."""
        if isinstance(reward, str | os.PathLike):
            return str(reward)
        if not callable(reward):
            advice = "each entry is a function, or text such as `reward.py:score` or a reward model's directory"
            raise refusal(Code.REWARD_UNRESOLVABLE, f"`score` has a {type(reward).__name__}, not a function", advice)

        name = getattr(getattr(reward, "func", reward), "__name__", type(reward).__name__)
        return self._store_function(re.sub(r"\W", "", name) or "score", reward)

    def _store_function(self, name: str, value: object) -> str:
        path = self._write(name, "py", [module_of(name, value)])
        copy_cloudpickle(path.parent)
        return f"{path}:stored"

    def _write(self, name: str, extension: str, parts: Iterable[str]) -> Path:
        """Writes a file that is named by its content, so that a run can tell whether it is given the same again."""
        self._temporary = self._temporary or tempfile.TemporaryDirectory(prefix="rlhf-")
        path = Path(self._temporary.name, FOLDER, name)

        digest = hashlib.sha256()
        try:
            path.parent.mkdir(exist_ok=True)
            with path.open("wb") as file:
                for encoded in map(str.encode, parts):
                    file.write(encoded)
                    digest.update(encoded)
        except (OSError, UnicodeError) as error:
            advice = "text must be valid Unicode, and TMPDIR needs free space"
            raise refusal(Code.NONE, f"`{name}` cannot be written to `{path.parent}`: {error}", advice) from error
        return path.rename(path.with_name(f"{name}-{digest.hexdigest()[:12]}.{extension}"))


def _is_scalar(value: object) -> bool:
    return value is None or isinstance(value, str | int | float | os.PathLike)


def _is_task_text(value: object) -> bool:
    """Whether `task=` holds a task's items. A few programs have a text param of that name."""
    return isinstance(value, str) and re.search(r"^\s*data \w+ *= *\w+\(", value, re.MULTILINE) is not None


def _is_file_name(value: object) -> bool:
    is_glob = isinstance(value, str) and "*" in value and " " not in value
    return is_glob or isinstance(value, str | os.PathLike) and os.path.exists(os.path.expanduser(value))


def _sources(program: StrPath | None, task: object, parent: object) -> dict[str, str]:
    """The keyword of each item that can be replaced, by its name."""
    chosen = {"task": task} if isinstance(task, str | os.PathLike) else {}
    flags = {"from": parent, "help": True, "json": True}
    return dict(json.loads(output(arguments("run", flags, program, {}, chosen)))["sources"])
