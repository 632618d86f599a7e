"""Ends everything that a reward has started.

A reward may run what a model wrote: programs without an end, programs that leave their parent and their process group.
`guard` puts a process between the interpreter and the reward that adopts all of them and outlives them.
"""

import sys

# What Python imports is its own, not a file of the same name in the folder one happens to stand in.
if sys.path[:1] == [""]:
    del sys.path[0]

import os
import select
import signal
import time
from types import FrameType

# How long a reward that is no longer needed may take to end by itself: it removes its temporary files then.
FAREWELL = 0.5
# How often a parent that died is looked for, in seconds.
GLANCE = 0.1
# `EX_TEMPFAIL`, as in `command.rs`.
TRY_AGAIN = 75


def guard(parent: int, lifeline: int | None = None, farewell: float = FAREWELL) -> None:
    """Returns in a new process, with all signals as they are by default.

    The old one stays until the new one has ended, `parent` is gone, or it gets SIGALRM. Then it ends everything that
    is left below it, and ends as the new process did. When the other end of the socket `lifeline` is closed, the new process
    has a moment to end by itself.

    SIGTERM and SIGINT, which a scheduler sends to every process of a job, do not end the guard. Without a lifeline they make
    its exit status TRY_AGAIN.
    """
    adopt()
    told = set()
    handled = (signal.SIGCHLD, signal.SIGALRM, signal.SIGTERM, signal.SIGINT)

    def note(number: int, _: FrameType | None) -> None:
        told.add(number)

    heard, bell = os.pipe()
    os.set_blocking(heard, False)
    os.set_blocking(bell, False)
    signal.set_wakeup_fd(bell, warn_on_full_buffer=False)
    for number in handled:
        signal.signal(number, note)
    child = os.fork()
    if child == 0:
        signal.set_wakeup_fd(-1)
        os.close(heard)
        os.close(bell)
        for number in (*handled, signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)
        # `kill 0`, a usual last line of a script, does not reach the guard.
        os.setpgid(0, 0)
        return
    try:
        os.setpgid(child, child)  # whoever comes first
    except OSError:
        pass  # It runs a program already, or has ended.
    if lifeline is None:
        # The reward's pipes are its own: they close with the last process that writes into them.
        for number in range(3):
            os.close(number)
    events = select.poll()
    events.register(heard, select.POLLIN)
    if lifeline is not None:
        events.register(lifeline, getattr(select, "POLLRDHUP", select.POLLHUP))
    status, until = None, None
    while status is None and signal.SIGALRM not in told and (until is None or time.monotonic() < until):
        # A parent's death closes the lifeline too. Only a child with something to give back gets its time then.
        if os.getppid() != parent and farewell <= FAREWELL:
            break
        for number, _ in events.poll(1000 * GLANCE):
            if number == heard:
                os.read(heard, 4096)
            else:
                events.unregister(number)
                until = time.monotonic() + farewell
        status = reap(child)
    ended = sweep(child)
    if lifeline is None and told & {signal.SIGTERM, signal.SIGINT}:
        os._exit(TRY_AGAIN)
    end_like(ended if status is None else status)


def adopt() -> None:
    """Makes whoever loses its parent below this process its child."""
    try:
        import ctypes

        ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
    except (ImportError, OSError, AttributeError):
        pass  # Not on Linux: what leaves its process group is lost there.


def reap(child: int) -> int | None:
    """Waits for all that has ended; how the child has, if it is among them."""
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


def sweep(child: int) -> int:
    """Ends everything below this process; how the child ended, if it had not before."""
    found = 0
    while True:
        for pid in below(os.getpid(), child):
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


def below(root: int, child: int) -> list[int]:
    """The processes that descend from one now."""
    parents = {}
    try:
        names = os.listdir("/proc")
    except OSError:
        return [-child]  # its group
    for name in filter(str.isdigit, names):
        try:
            with open(f"/proc/{name}/stat", "rb") as stat:
                # The name of a program, in brackets, may hold anything.
                parents[int(name)] = int(stat.read().rpartition(b")")[2].split()[1])
        except (OSError, IndexError):
            pass  # It has just ended.
    found, open_ = [], [root]
    while open_:
        open_ = [pid for pid, parent in parents.items() if parent in open_]
        found += open_
    return found


def end_like(status: int) -> None:
    """Ends as another process did."""
    code = os.waitstatus_to_exitcode(status)
    if code < 0:
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -code not in (signal.SIGKILL, signal.SIGSTOP):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code & 0xFF)
