"""Ends an agent in two steps: SIGTERM lets it clean up, and then all processes that it has left are killed.

The worker of an agent is a subreaper with one episode at a time. So every process of that episode stays among the worker's
descendants, even if it has started a session of its own or lost its parent.
"""

import asyncio
import contextlib
import os
import signal
import sys
import time
from typing import Any

from .guard import descendants

# Seconds between two checks whether processes have exited.
EXIT_POLL_INTERVAL = 0.005
# Seconds to wait for killed processes. Only one that the kernel cannot kill, or that another user owns, takes longer.
KILL_TIMEOUT = 1


class Termination:
    """Turns SIGTERM into `SystemExit` in the process of a Python agent, so that its `finally` blocks run."""

    def __init__(self) -> None:
        self.is_requested = False
        signal.signal(signal.SIGTERM, self.on_signal)
        os.register_at_fork(after_in_child=self.restore_default)

    def on_signal(self, *_: Any) -> None:
        # A scheduler and the worker may both send the signal. The second one must not interrupt the cleanup.
        if not self.is_requested:
            self.is_requested = True
            raise SystemExit(128 + signal.SIGTERM)

    def restore_default(self) -> None:
        if signal.getsignal(signal.SIGTERM) == self.on_signal:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def unwind_tasks(self, loop: asyncio.AbstractEventLoop) -> None:
        """Cancels the tasks that were waiting when the signal came, since its exception has not passed through them."""
        if self.is_requested and not loop.is_closed() and (tasks := asyncio.all_tasks(loop)):
            for task in tasks:
                task.cancel()
            while not all(task.done() for task in tasks):
                # A task that awaits the interrupted one raises its `SystemExit` again.
                with contextlib.suppress(SystemExit):
                    loop.run_until_complete(asyncio.wait(tasks))

    def exit_if_requested(self) -> None:
        """Dies of the signal. Whatever the agent has returned since then is not the result of a whole episode."""
        if self.is_requested:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)


def terminate_group(group: int, seconds: float) -> None:
    """Sends SIGTERM to a child's process group, and waits until it is empty. A shell may exit before its commands do."""
    deadline = time.monotonic() + seconds
    with contextlib.suppress(OSError):
        os.killpg(group, signal.SIGTERM)
        while time.monotonic() < deadline:
            time.sleep(EXIT_POLL_INTERVAL)
            reap_children()
            os.killpg(group, 0)
        os.killpg(group, signal.SIGKILL)


def kill_remaining_processes() -> None:
    """Kills all descendants of this process. Usually it has none, and then the list of processes is not read."""
    deadline = time.monotonic() + KILL_TIMEOUT
    while reap_children() and sys.platform == "linux" and time.monotonic() < deadline:
        for pid in descendants(os.getpid(), os.getpid()):
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(EXIT_POLL_INTERVAL)


class Orphans:
    """The processes that a guard adopts when the worker of an agent is itself killed, as by the OOM killer."""

    def __init__(self, guard: int) -> None:
        self.guard = guard
        # These are the supervisor, and the services that the agent's file has started on import.
        self.spared = set(descendants(guard, guard))

    def kill(self) -> None:
        if sys.platform != "linux" or os.getppid() != self.guard:
            return
        for orphan in set(descendants(self.guard, self.guard)) - self.spared:
            if parent_of(orphan) == self.guard:
                for pid in (*descendants(orphan, orphan), orphan):
                    with contextlib.suppress(OSError):
                        os.kill(pid, signal.SIGKILL)


def parent_of(pid: int) -> int | None:
    """None if the process has exited."""
    with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as stat:
        return int(stat.read().rpartition(b")")[2].split()[1])
    return None


def reap_children(kept: int | None = None) -> bool:
    """Reaps the children that have exited, and stops at the child `kept`. Returns whether any child is left."""
    try:
        while (exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and exited.si_pid != kept:
            os.waitpid(exited.si_pid, 0)
    except ChildProcessError:
        return False
    return True
