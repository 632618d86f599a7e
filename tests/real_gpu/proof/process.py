"""Runs one check in its own folder and session, ends it at a deadline, and collects what it leaves."""

import contextlib
import json
import os
import re
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from processes import send, session_members

from .checks import Check, Result, Status

OUTPUT = "output.log"
# The files of a failed check that are kept, beside its output.
KEPT_SUFFIXES = (".log", ".sh", ".rlhf", ".jsonl")
KEPT_BYTES = 200_000
SUMMARY_CHARACTERS = 500
GRACE_SECONDS = 2
# A process that is stuck in the GPU's driver outlives SIGKILL.
EXIT_SECONDS = 5

# Set to end all checks, in every thread.
interrupted = threading.Event()


def run_check(
    stage: str, check: Check, environment: Mapping[str, str], deadline: float
) -> tuple[Result, dict[str, str]]:
    """Returns the result, and the texts of the logs by their relative paths."""
    if check.obstacle:
        return Result(stage, check.name, Status.SKIPPED, check.obstacle), {}
    started = time.monotonic()
    if started >= deadline:
        return Result(stage, check.name, Status.NOT_STARTED, "the stage had no time left"), {}

    with tempfile.TemporaryDirectory(prefix="rlhf-", ignore_cleanup_errors=True) as scratch:
        folder = Path(scratch)
        # With TMPDIR, the models of a check that is killed do not stay on the disk.
        status = execute(check, folder, {**environment, **check.variables, "TMPDIR": scratch}, deadline)
        seconds = round(time.monotonic() - started, 1)

        output = (folder / OUTPUT).read_text(errors="replace")
        if check.skipped_if and re.search(check.skipped_if, output, re.MULTILINE):
            status = Status.SKIPPED
        kept = [file for file in folder.rglob("*") if file.suffix in KEPT_SUFFIXES] if status.is_fault else []
        logs = {str(file.relative_to(folder)): shortened(file) for file in [folder / OUTPUT, *kept] if file.is_file()}
        return Result(stage, check.name, status, summarize(check, output), seconds, read_figures(folder)), logs


def execute(check: Check, folder: Path, environment: Mapping[str, str], deadline: float) -> Status:
    with (folder / OUTPUT).open("w") as output:
        try:
            process = subprocess.Popen(
                [str(word) for word in check.command],
                cwd=folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        except OSError as error:
            print(f"the command did not start: {error}", file=output)
            return Status.FAILED

    try:
        while (code := process.poll()) is None:
            if interrupted.wait(0.05):
                return Status.INTERRUPTED
            if time.monotonic() > deadline:
                return Status.TIMED_OUT
    finally:
        stop(process)
    return Status.PASSED if code == 0 else Status.CRASHED if code < 0 else Status.FAILED


def stop(process: subprocess.Popen[bytes]) -> None:
    """Ends the check's session, and the sessions that its members have started, so that no process keeps the GPU."""
    sessions = [process.pid]
    add_started_sessions(sessions)
    # On SIGTERM, some checks print what they were waiting for.
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(GRACE_SECONDS)

    add_started_sessions(sessions)
    give_up = time.monotonic() + EXIT_SECONDS
    while (living := [pid for session in sessions for pid in session_members(session)]) and time.monotonic() < give_up:
        send(signal.SIGKILL, living)
        time.sleep(0.02)
    process.poll()


def add_started_sessions(sessions: list[int]) -> None:
    processes = parents_and_sessions()
    for session in sessions:
        members = set(session_members(session))
        started = {its_session for parent, its_session in processes if parent in members}
        sessions.extend(started.difference(sessions))


def parents_and_sessions() -> list[tuple[int, int]]:
    """The parent and the session of every process."""
    pairs = []
    for file in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError, ValueError):
            _state, parent, _group, session, *_ = file.read_text().rpartition(")")[2].split()
            pairs.append((int(parent), int(session)))
    return pairs


def summarize(check: Check, output: str) -> str:
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    quoted = [line for line in lines if check.quoted and re.search(check.quoted, line)]
    return "; ".join(quoted or lines[-1:])[:SUMMARY_CHARACTERS]


def read_figures(folder: Path) -> dict[str, Any]:
    figures = {}
    for file in sorted(folder.glob("*.json")):
        # A check that was killed may have left half a file.
        with contextlib.suppress(ValueError):
            figures[file.stem] = json.loads(file.read_text(), parse_constant=str)
    return figures


def shortened(file: Path) -> str:
    """The text of a log, without the middle of a long one."""
    with file.open("rb") as stream:
        data = stream.read(KEPT_BYTES // 2)
        end_begins = os.fstat(stream.fileno()).st_size - KEPT_BYTES // 2
        if end_begins > len(data):
            stream.seek(end_begins)
            data += b"\n[...]\n"
        return (data + stream.read()).decode(errors="replace")
