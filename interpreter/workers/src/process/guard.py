"""Kills every process that a reward has started.

A reward may run model-written code: infinite loops, or programs that leave their parent and their process group.
`guard` puts a subreaper between the interpreter and the reward, which adopts all of them and outlives them.
"""

import sys

# A file in the working directory must not shadow a module of the standard library.
if sys.path[:1] == [""]:
    del sys.path[0]

import os
import select
import signal
import time
from types import FrameType

# Seconds that a reward has to exit by itself, so that it can remove its temporary files.
GRACE = 0.5
# Polling interval for the parent's death, in seconds.
POLL_INTERVAL = 0.1
# `EX_TEMPFAIL`, as in `command.rs`.
TRY_AGAIN = 75


def guard(parent: int, lifeline: int | None = None, grace: float = GRACE) -> None:
    """Forks, and returns in the child with default signal handlers.

    The guard waits until the child has exited, `parent` is gone, or it gets SIGALRM. Then it kills all remaining
    descendants, and exits with the child's status. When the peer closes the socket `lifeline`, the child
    has `grace` seconds to exit by itself.

    SIGTERM and SIGINT, which a scheduler sends to every process of a job, do not end the guard. Without a lifeline they make
    its exit status TRY_AGAIN.
    """
    become_subreaper()
    signals = set()
    handled = (signal.SIGCHLD, signal.SIGALRM, signal.SIGTERM, signal.SIGINT)

    def note(number: int, _: FrameType | None) -> None:
        signals.add(number)

    wakeup_read, wakeup_write = os.pipe()
    os.set_blocking(wakeup_read, False)
    os.set_blocking(wakeup_write, False)
    signal.set_wakeup_fd(wakeup_write, warn_on_full_buffer=False)
    for number in handled:
        signal.signal(number, note)
    child = os.fork()
    if child == 0:
        signal.set_wakeup_fd(-1)
        os.close(wakeup_read)
        os.close(wakeup_write)
        for number in (*handled, signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)
        # `kill 0`, a usual last line of a script, does not reach the guard.
        os.setpgid(0, 0)
        return
    try:
        os.setpgid(child, child)  # races with the child's own call
    except OSError:
        pass  # It has already called exec, or exited.
    if lifeline is None:
        # The guard must not hold the reward's pipes: they close with their last writer.
        for number in range(3):
            os.close(number)
    events = select.poll()
    events.register(wakeup_read, select.POLLIN)
    if lifeline is not None:
        events.register(lifeline, getattr(select, "POLLRDHUP", select.POLLHUP))
    status, deadline = None, None
    while status is None and signal.SIGALRM not in signals and (deadline is None or time.monotonic() < deadline):
        # A parent's death closes the lifeline too. Only a child with resources to release gets its grace period then.
        if os.getppid() != parent and grace <= GRACE:
            break
        for number, _ in events.poll(1000 * POLL_INTERVAL):
            if number == wakeup_read:
                os.read(wakeup_read, 4096)
            else:
                events.unregister(number)
                deadline = time.monotonic() + grace
        status = reap(child)
    ended = kill_descendants(child)
    if lifeline is None and signals & {signal.SIGTERM, signal.SIGINT}:
        os._exit(TRY_AGAIN)
    exit_like(ended if status is None else status)


def become_subreaper() -> None:
    """Makes this process a subreaper, which adopts orphaned descendants."""
    try:
        import ctypes

        ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
    except (ImportError, OSError, AttributeError):
        pass  # Outside Linux, a process that leaves its process group escapes.


def reap(child: int) -> int | None:
    """Reaps all exited children; returns the status of `child` if it is among them."""
    found = None
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return found
        if pid == 0:
            return found
        if pid == child:
            found = status


def kill_descendants(child: int) -> int:
    """Kills all descendants; returns the status of `child` if it had not been reaped before."""
    found = 0
    while True:
        for pid in descendants(os.getpid(), child):
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
        try:
            pid, status = os.waitpid(-1, 0)
        except ChildProcessError:
            return found
        if pid == child:
            found = status


def descendants(root: int, child: int) -> list[int]:
    """The current descendants of `root`."""
    parents = {}
    try:
        names = os.listdir("/proc")
    except OSError:
        return [-child]  # its group
    for name in filter(str.isdigit, names):
        try:
            with open(f"/proc/{name}/stat", "rb") as stat:
                # The program's name, in parentheses, may contain anything.
                parents[int(name)] = int(stat.read().rpartition(b")")[2].split()[1])
        except (OSError, IndexError):
            pass  # It has just exited.
    found, open_ = [], [root]
    while open_:
        open_ = [pid for pid, parent in parents.items() if parent in open_]
        found += open_
    return found


def exit_like(status: int) -> None:
    """Exits with another process's wait status."""
    code = os.waitstatus_to_exitcode(status)
    if code < 0:
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -code not in (signal.SIGKILL, signal.SIGSTOP):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code & 0xFF)
