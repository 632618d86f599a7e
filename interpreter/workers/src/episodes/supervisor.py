"""Runs one worker per slot of an environment, enforces timeouts, and replaces workers that fail.

Standard input is a socket with a JSON line per request and per reply; each names its slot, which has one request at a time.
The user's file is imported once, and workers are forks of this process. Threads do not survive a fork, so if the import
has started some, each worker imports for itself.
"""

import contextlib
import gc
import json
import math
import os
import selectors
import signal
import socket
import sys
import threading
import time
from dataclasses import dataclass, field
from typing import Any

from ..process.archive import exec_interpreter, settings, startup_input
from ..process.failures import InterfaceError, exit_cause, failure, survive_job_signals
from ..process.guard import POLL_INTERVAL, descendants, guard
from ..process.hidden_variables import hidden_reads, watch_hidden_variables
from ..process.import_log import log_imports
from ..process.seeding import seed_generators
from ..process.termination import Orphans
from ..process.user_code import take_socket
from .agent_process import preload, run_function
from .episode_worker import send, work
from .preload import can_fork
from .protocol import Reply, Request, Target
from .trl_environment import load_environment

# Size limit of a reply in bytes.
MAX_REPLY_BYTES = 64 << 20
# A round of the loop that takes longer was suspended or busy, which does not count against the workers.
STALL_SECONDS = 1


@dataclass
class Worker:
    slot: int
    pid: int
    channel: socket.socket
    received: bytearray = field(default_factory=bytearray)
    # The request in flight, and its deadline.
    request: Request | None = None
    deadline: float = math.inf
    is_ready: bool = False
    was_reset: bool = False
    # Whether it was started for this request.
    is_new: bool = True
    # Whether its environment has `close`, which gets time before the worker is killed.
    closes: bool = False
    # Whether its agent is waiting for an answer.
    has_open_episode: bool = False


class Supervisor:
    def __init__(self, channel: socket.socket, target: Target, source: Any, guard_pid: int) -> None:
        self.channel = channel
        self.orphans = Orphans(guard_pid) if target["is_agent"] else None
        self.target = target
        self.source = source
        self.workers: dict[int, Worker] = {}
        # Workers in `close`, with the processes that they had started.
        self.closing: list[tuple[Worker, list[int]]] = []
        # The request of each slot whose previous agent is still cleaning up.
        self.postponed: dict[int, Request] = {}
        self.events = selectors.PollSelector()
        self.events.register(channel, selectors.EVENT_READ)

    def serve(self) -> None:
        """Runs until the interpreter disconnects."""
        received = bytearray()
        while True:
            now = time.monotonic()
            for key, _ in self.events.select(POLL_INTERVAL):
                if key.data is not None:
                    self.receive(*key.data)
                elif chunk := self.channel.recv(1 << 20):
                    for request in complete_messages(received, chunk):
                        self.dispatch(request)
                else:
                    return

            elapsed = time.monotonic() - now
            for slot, worker in list(self.workers.items()):
                if elapsed > STALL_SECONDS:
                    worker.deadline += elapsed
                elif now > worker.deadline:
                    self.end(slot)
                    self.fail(slot, f"no answer within {self.limit(worker):g} s")
            self.reap()

    def shut_down(self) -> None:
        """Closes all environments in parallel."""
        self.postponed.clear()
        for slot, worker in list(self.workers.items()):
            if worker.closes:
                self.end(slot)
        while self.closing:
            time.sleep(POLL_INTERVAL / 10)
            self.reap()

    def limit(self, worker: Worker) -> float:
        """Seconds that a worker's request may take."""
        tries_seed = self.target["url"] and worker.request and worker.request.get("is_first")
        is_starting = not worker.is_ready or tries_seed
        return float(self.target["start" if is_starting else "timeout"] or math.inf)

    def dispatch(self, request: Request) -> None:
        """Passes a request to the worker of its slot, which is started if need be."""
        slot = request["slot"]
        running = self.workers.get(slot)
        if running and request["do"] == "hold":
            with contextlib.suppress(OSError):
                send(running.channel, request)
        elif running and request["do"] == "retire":
            self.end(slot)
        if request["do"] in ("hold", "retire"):
            return

        # An agent that is abandoned cleans up before the next one starts, and not within that one's time limit.
        if running and running.has_open_episode and request["do"] == "reset":
            self.end(slot)
        if self.target["is_agent"] and any(worker.slot == slot for worker, _ in self.closing):
            self.postponed[slot] = request
            return

        if request.get("needs_state") and not (slot in self.workers and self.workers[slot].was_reset):
            self.fail(slot, "the worker process died between two turns", "transient")
            return
        if slot not in self.workers:
            try:
                self.start(slot)
            except OSError as error:
                self.fail(slot, f"no worker process can be started: {error}", "exhausted")
                return

        worker = self.workers[slot]
        worker.request = request
        worker.was_reset |= request["do"] == "reset"
        if worker.is_ready:
            self.forward(worker)

    def forward(self, worker: Worker) -> None:
        worker.deadline = time.monotonic() + self.limit(worker)
        with contextlib.suppress(OSError):  # A dead or silent worker is detected later.
            send(worker.channel, worker.request or Reply())

    def start(self, slot: int) -> None:
        parent_end, child_end = socket.socketpair()
        is_forkable = can_fork()
        pid = os.fork()
        if pid == 0:
            os.setpgid(0, 0)
            for channel in (parent_end, self.channel, *(worker.channel for worker in self.workers.values())):
                channel.close()
            if is_forkable:
                work(child_end, self.target, self.source)
            os.dup2(child_end.fileno(), 0)
            exec_interpreter("worker")

        child_end.close()
        if not is_forkable:
            parent_end.settimeout(self.target["start"])
            with contextlib.suppress(OSError):  # A dead or silent worker is detected later.
                parent_end.sendall(startup_input())
        parent_end.settimeout(self.target["timeout"])
        self.workers[slot] = Worker(slot, pid, parent_end, deadline=time.monotonic() + self.target["start"])
        self.events.register(parent_end, selectors.EVENT_READ, (slot, self.workers[slot]))

    def receive(self, slot: int, worker: Worker) -> None:
        if self.workers.get(slot) is not worker:  # A request of the same round has ended it.
            return
        try:
            chunk = worker.channel.recv(1 << 20)
        except OSError:
            chunk = b""

        if not chunk or len(worker.received) > MAX_REPLY_BYTES:
            # A worker that has died cannot run `close`.
            worker.closes &= bool(chunk)
            code = self.end(slot)
            how = f"was killed by signal {-code}" if code < 0 else f"ended with exit status {code}"
            if worker.request and worker.request["do"] == "reset" and not worker.is_new:
                self.dispatch(worker.request)  # It may have died while it was idle.
            elif worker.request and chunk:
                self.fail(slot, "its answer is too long")
            elif worker.request:
                self.fail(slot, f"the worker process {how}", exit_cause(code))
            return

        reply: Reply
        for reply in complete_messages(worker.received, chunk):
            if "ready" in reply:
                worker.is_ready = True
                worker.closes = reply["closes"]
                self.forward(worker)
                continue

            if worker.request:
                send(self.channel, reply | {"slot": slot})
            worker.request = None
            worker.deadline = math.inf
            worker.is_new = False
            worker.has_open_episode = "request" in reply
            if "error" in reply:
                self.end(slot)

    def end(self, slot: int) -> int:
        """Kills a worker's process tree, after its `close`; returns its exit code, or 0 while it closes."""
        worker = self.workers.pop(slot)
        self.events.unregister(worker.channel)
        worker.channel.close()
        if not worker.closes:
            return self.kill(worker, [])

        if worker.request:
            # Interrupts the request, so that the worker gets to `close`.
            os.kill(worker.pid, signal.SIGHUP)
        worker.deadline = time.monotonic() + self.target["closing"]
        # An agent's worker adopts its orphans, and kills them itself.
        started = [] if self.target["is_agent"] else descendants(worker.pid, worker.pid)
        self.closing.append((worker, started))
        return 0

    def reap(self) -> None:
        """Kills the workers that have finished `close` or run out of time for it."""
        for worker, started in list(self.closing):
            exited = os.waitid(os.P_PID, worker.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            if not exited and time.monotonic() <= worker.deadline:
                continue

            self.closing.remove((worker, started))
            if exited and exited.si_code == os.CLD_EXITED and self.target["is_agent"]:
                # Nothing is left to kill, and a search of all processes for each of hundreds of workers takes seconds.
                os.waitpid(worker.pid, 0)
            else:
                self.kill(worker, started)
            if request := self.postponed.pop(worker.slot, None):
                self.dispatch(request)

    def kill(self, worker: Worker, started: list[int]) -> int:
        code = kill(worker, started)
        if self.orphans:
            self.orphans.kill()
        return code

    def fail(self, slot: int, why: str, cause: str = "call") -> None:
        send(self.channel, {"slot": slot, "error": failure(InterfaceError(why), "") | {"cause": cause}})


def kill(worker: Worker, started: list[int]) -> int:
    """Kills a worker, its descendants, and those of `started` that the guard has adopted; returns the worker's exit code."""
    orphans = set(started) & set(descendants(os.getppid(), worker.pid)) if started else set()
    for pid in (*descendants(worker.pid, worker.pid), *orphans, -worker.pid, worker.pid):
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)
    return os.waitstatus_to_exitcode(os.waitpid(worker.pid, 0)[1])


def complete_messages(received: bytearray, chunk: bytes) -> list[Any]:
    """The messages that a chunk completes; the remainder stays in `received`."""
    received += chunk
    if b"\n" not in chunk:
        return []
    *whole, received[:] = received.split(b"\n")
    return [json.loads(line) for line in whole]


def main() -> None:
    """Arguments: the user's file, then any roles that `exec_interpreter` has added."""
    target: Target = settings()
    roles = sys.argv[2:]
    watch_hidden_variables(target["file"])
    if "agent" in roles:
        run_function(target, None)

    channel = take_socket()
    sys.argv = [target["file"]]
    log_imports(target["import_log"])
    if "worker" in roles:
        work(channel, target, None)

    guard_pid = os.getpid()
    guard(target["parent"], channel.fileno(), target["closing"] + 1)
    survive_job_signals()
    # Writing to a worker that has died is an error, not the end of this process.
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)

    seed_generators(0)
    try:
        source = None
        if not target["url"]:
            source = preload(target) if target["is_agent"] else load_environment(target)
    except BaseException as raised:  # noqa: BLE001
        send(channel, {"error": failure(raised, target["file"]), "hidden": sorted(hidden_reads)})
        return

    # A garbage collection in a worker would copy every page that it shares with this process.
    gc.freeze()
    supervisor = Supervisor(channel, target, source, guard_pid)
    try:
        supervisor.serve()
    finally:
        supervisor.shut_down()
        # Threads of the user's code are not waited for.
        if threading.active_count() > 1:
            os._exit(0)
