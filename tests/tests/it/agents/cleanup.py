"""Agents that start a daemon and take a lease, which stands for a container. Their reward is 1 if earlier episodes left neither."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time

from app import HERE, ask, is_first_time, user


def is_alive(pid):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, 0)
        return True
    return False


@contextlib.contextmanager
def episode(hangs_at):
    """Yields the reward, and whether this episode is the one that hangs."""
    daemons = HERE / "daemons"
    earlier = daemons.read_text().split() if daemons.exists() else []
    is_clean = not any(map(is_alive, map(int, earlier))) and not list(HERE.glob("lease-*"))

    lease = HERE / f"lease-{os.getpid()}"
    lease.touch()
    try:
        subprocess.run(["sh", "-c", "sleep 600 & echo $! >>daemons"], cwd=HERE, start_new_session=True, check=True)
        ask(user("a"), max_tokens=2)
        yield float(is_clean), len(earlier) == hangs_at
    finally:
        # Removing a container takes a moment, and a process of its own.
        subprocess.run(["sh", "-c", 'sleep 0.1; rm "$0"', lease], check=True)


def blocking(hangs_at):
    with episode(hangs_at) as (reward, hangs):
        if hangs and is_first_time("hanging"):
            time.sleep(600)
        return reward


async def awaiting(hangs_at):
    with episode(hangs_at) as (reward, hangs):
        if hangs and is_first_time("hanging"):
            await asyncio.sleep(600)
        return reward


def stubborn(hangs_at):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    return blocking(hangs_at)


def terminated(hangs_at):
    """Swallows the exception of a SIGTERM that it alone gets."""
    with episode(hangs_at) as (reward, hangs), contextlib.suppress(SystemExit):
        if hangs:
            signal.raise_signal(signal.SIGTERM)
    return reward


def orphaned():
    """The first episode kills its worker, as the OOM killer might. The others wait for the end of that episode's processes."""
    orphans = HERE / "orphans"
    ask(user("a"), max_tokens=2)
    if is_first_time("killed"):
        daemon = subprocess.Popen(["sleep", "600"], start_new_session=True)
        orphans.write_text(f"{os.getpid()} {daemon.pid}")
        os.kill(os.getppid(), signal.SIGKILL)
        time.sleep(600)

    for _ in range(3000):
        if not any(is_alive(int(pid)) for pid in orphans.read_text().split()):
            return 1
        time.sleep(0.01)
    return 0


def ungraded():
    """Uses up its turns. The first time, the sandbox that would grade its work does not start."""
    with contextlib.suppress(KeyError):
        while True:
            ask(user("a"), max_tokens=2)
    if is_first_time("outage"):
        sys.exit(os.EX_TEMPFAIL)
    return 1


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    print(globals()[sys.argv[1]](**json.load(sys.stdin)))
