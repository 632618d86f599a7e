"""Checks, plans and runs `.rlhf` programs through the JSON output of the `rlhf` executable; see docs/reference/python.md.

A program is a path, the name of a shipped algorithm, or source text. Further keywords set its params, or replace its data
by rows and its rewards by functions. So does `params`, which also takes names that are keywords of the function, or the
path of a TOML file, or a list of such paths. `options` takes any flag of the command, as in `{"no_save": True}`.

Keywords override the values in params files. A list sets a param of type `text[]`, and reaches a param of type `text`
as JSON. The elements of a flag's list are joined with commas, except that `stop` and `template_option` are repeated.
`task=` also takes the source text of a task. A DataFrame's index is dropped. `python -m rlhf` runs the command itself.
"""

import json
import os
import sys
from contextlib import closing

from ._batch import Batch
from ._command import NONE, Arguments, Params, StrPath, arguments, capture, output
from ._objects import Objects
from ._records import Diagnostic, Done, Error, Eval, Event, Iteration, Plan, Recorded, Saved, Verdict, failure, parse
from ._run import Run
from ._run_dir import RunDir, load_run

__all__ = [
    "Batch", "Diagnostic", "Done", "Error", "Eval", "Event", "Iteration", "Plan", "Recorded", "Run", "RunDir", "Saved",
    "Verdict", "branch", "check", "compare", "load_run", "plan", "resume", "run", "show_rows",
]  # fmt: skip


def check(
    program: StrPath, /, *, iterations: int | None = None, params: Params = NONE, options: Arguments = NONE,
    **more: object,
) -> list[Diagnostic]:  # fmt: skip
    """Returns a program's errors, warnings and hints. Raises `Error` only if it cannot be checked at all."""
    with closing(Objects()) as objects:
        flags = {"iterations": iterations, **options, "format": "json"}
        process = capture(objects.command("check", flags, program, params, more))
    _show_untested(process.stderr)

    lines = map(json.loads, process.stdout.splitlines())
    diagnostics = [parse(Diagnostic, line) for line in lines if line.get("event") not in ("data", "row")]
    if process.returncode != 0 and not (process.returncode == 1 and diagnostics):
        raise failure(diagnostics, process.returncode, process.stderr.decode(errors="replace"))
    return diagnostics


def show_rows(program: StrPath, count: int = 1, /, *, params: Params = NONE, **more: object) -> str:
    """Returns the first rows as the model reads them, with the trained tokens between ⟦ and ⟧, and what `check` says of the data."""
    with closing(Objects()) as objects:
        process = capture(objects.command("check", {"show_rows": count, "no_scripts": True}, program, params, more))

    remarks = process.stderr.decode(errors="replace")
    if process.returncode != 0 and not process.stdout:
        raise failure([], process.returncode, remarks)
    return process.stdout.decode() + remarks


def plan(
    program: StrPath, /, *, on: StrPath | None = None, layout: str | None = None,
    params: Params = NONE, options: Arguments = NONE, like: StrPath | None = None,
    dtype: str | None = None, iterations: int | None = None, **more: object,
) -> Plan:  # fmt: skip
    """Searches for the fastest plan on a cluster such as `"2x8:h100-80g"`, or estimates a given `layout`.

    `like` is a run directory whose prompt and response lengths are assumed. `iterations=0` plans only the evaluations.
    """
    flags = {
        "on": on,
        "layout": layout,
        "like": like,
        "dtype": dtype,
        "iterations": iterations,
        **options,
        "json": True,
    }
    with closing(Objects()) as objects:
        process = capture(objects.command("plan", flags, program, params, more))
    _show_untested(process.stderr)

    answer = json.loads(process.stdout or "{}")
    diagnostics = [parse(Diagnostic, fields) for fields in answer.get("diagnostics", [])]
    if process.returncode != 0:
        raise failure(diagnostics, process.returncode, process.stderr.decode(errors="replace"))
    return parse(Plan, {**answer, "diagnostics": diagnostics})


def run(
    program: StrPath, /, *, out: StrPath | None = None, iterations: int | None = None, seed: int | None = None,
    device: str | None = None, ranks: int | None = None, quiet: bool = False,
    params: Params = NONE, options: Arguments = NONE, dtype: str | None = None, **more: object,
) -> Run:  # fmt: skip
    """Starts training and returns at once. Unless `quiet`, a notebook or `sys.stderr` shows its progress."""
    flags = {"out": out, "iterations": iterations, "seed": seed, "device": device, "ranks": ranks, "dtype": dtype}
    return _start({**flags, **options}, program, params, more, out, quiet=quiet)


def branch(
    state: StrPath, program: StrPath | None = None, /, *, out: StrPath | None = None, iterations: int | None = None,
    device: str | None = None, ranks: int | None = None, quiet: bool = False,
    params: Params = NONE, options: Arguments = NONE, **more: object,
) -> Run:  # fmt: skip
    """Starts a new run from a state such as `"runs/grpo-1@250"`. The params and the program replace those of that run."""
    flags = {"from": state, "out": out, "iterations": iterations, "device": device, "ranks": ranks}
    return _start({**flags, **options}, program, params, more, out, quiet=quiet)


def resume(
    directory: StrPath, /, *, iterations: int | None = None, quiet: bool = False, options: Arguments = NONE,
    **length: int,
) -> Run:  # fmt: skip
    """Resumes a run from its last save. `steps=` or `epochs=` extends it; like `iterations`, they count from its beginning."""
    flags = {"resume": directory, "iterations": iterations, **options, "json": True}
    return Run(arguments("run", flags, more=length), directory, quiet=quiet)


def compare(*directories: StrPath, report: StrPath | None = None) -> Verdict:
    """Compares runs, or the variants of a sweep, with the first. `report` is a file for the page of `rlhf report`."""
    command = arguments("report", {"output": report, "json": True})
    command.words.extend(["--", *(os.fspath(directory) for directory in directories)])
    return parse(Verdict, json.loads(output(command)))


def _show_untested(remarks: bytes) -> None:
    """Passes on the line that names the rewards whose code did not run."""
    for line in remarks.decode(errors="replace").splitlines():
        if "`--scripts`" in line:
            print(line.replace("--scripts", 'options={"scripts": True}'), file=sys.stderr)


def _start(
    flags: Arguments, program: StrPath | None, params: Params, more: Arguments, out: StrPath | None, *, quiet: bool
) -> Run:
    objects = Objects()
    try:
        command = objects.command("run", {**flags, "json": True}, program, params, more)
        return Run(command, out, quiet=quiet, objects=objects)
    except BaseException:
        objects.close()
        raise
