"""Commands that run under a hang limit and leave no process behind."""

import contextlib
import os
import select
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from failure import Cancelled, Failure, Property

# A sound run on the emulated GPU takes over ten minutes on a busy machine.
HANG_LIMIT_SECONDS = 1800

# Set to end all commands, in every thread.
cancelled = threading.Event()


class Interruption(NamedTuple):
    # It gets the process id of the command.
    strike: Callable[[int], None]
    is_due: Callable[[], bool]


class Completed(NamedTuple):
    code: int
    output: str


def run_command(
    command: list[str], log: Path, environment: dict[str, str], interruption: Interruption | None = None
) -> Completed:
    """Runs in the folder of `log`, and returns when the command, its ranks and their workers have all ended."""
    deadline = time.monotonic() + HANG_LIMIT_SECONDS

    def pause(seconds: float, problem: str) -> None:
        if cancelled.wait(seconds):
            raise Cancelled
        if time.monotonic() > deadline:
            raise Failure(Property.RUNS, f"`rlhf {' '.join(command[1:])}` {problem}")

    with session(command, log, environment) as process:
        while process.poll() is None:
            if interruption and interruption.is_due():
                interruption.strike(process.pid)
                interruption = None
            pause(0.003 if interruption else 0.02, "hangs")
        while session_members(process.pid):
            pause(0.05, "leaves a process running")
    return Completed(process.returncode, log.read_text(errors="replace"))


@contextlib.contextmanager
def session(command: list[str], log: Path, environment: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Starts a command in the folder of `log`. At the end of the block, it is killed with all that it has started."""
    with log.open("w") as output:
        # Ranks and workers have process groups of their own, but stay in this session.
        process = subprocess.Popen(
            command,
            cwd=log.parent,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )

    try:
        yield process
    finally:
        while members := session_members(process.pid):
            send(signal.SIGKILL, members)
        process.kill()
        process.wait()


def first_line(server: subprocess.Popen[bytes]) -> str:
    """Waits for a line of the server's standard output. It is empty if the server ends first."""
    deadline = time.monotonic() + HANG_LIMIT_SECONDS
    while not select.select([server.stdout], [], [], 0.05)[0]:
        if cancelled.is_set():
            raise Cancelled
        if time.monotonic() > deadline:
            raise Failure(Property.RUNS, "the engine hangs at its start")
    return server.stdout.readline().decode().strip()


def cancel_on_signals() -> None:
    for ending in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, lambda *_: cancelled.set())


def session_members(session: int) -> list[int]:
    """The processes of a session, except zombies."""
    members = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            pid = int(entry.name)
            if os.getsid(pid) == session and (entry / "stat").read_text().rpartition(") ")[2][:1] != "Z":
                members.append(pid)
    return members


def rank_processes(session: int) -> list[int]:
    """The ranks among the processes of a session."""
    ranks = []
    for pid in session_members(session):
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/comm").read_text() == "rlhf-rank\n":
                ranks.append(pid)
    return sorted(ranks)


def send(number: signal.Signals, pids: list[int]) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
