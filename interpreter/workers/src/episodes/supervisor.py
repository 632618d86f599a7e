"""Keeps a worker for each seat of an environment, holds them to their time, and replaces those that fail.

Standard input is a socket with a JSON line per request and per answer; each names its seat, which has one request at a time.
The user's file is imported once, and workers are copies of this process. Threads do not survive copying, so where the import
has started some, each worker imports for itself.
"""

import contextlib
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

from episode_worker import load, send, work
from failures import Wrong, failure, survive_job_signals
from games import Json
from guard import GLANCE, below, guard
from user_code import take_line

# Bytes of an answer at most.
LONGEST = 64 << 20


@dataclass
class Worker:
    pid: int
    line: socket.socket
    received: bytearray = field(default_factory=bytearray)
    # What it is asked, and until when it may take.
    request: Json | None = None
    until: float = math.inf
    is_ready: bool = False
    was_reset: bool = False
    # Whether it was started for this request.
    is_new: bool = True
    # Whether its environment has `close`, which gets time before the worker is killed.
    closes: bool = False


class Supervisor:
    def __init__(self, line: socket.socket, target: Json, source: Any) -> None:
        self.line, self.target, self.source = line, target, source
        self.workers: dict[int, Worker] = {}
        # Workers in `close`, with the processes that they had started.
        self.closing: list[tuple[Worker, list[int]]] = []
        self.events = selectors.PollSelector()
        self.events.register(line, selectors.EVENT_READ)

    def serve(self) -> None:
        """Runs until the interpreter hangs up."""
        received = bytearray()
        while True:
            now = time.monotonic()
            for key, _ in self.events.select(GLANCE):
                if key.data is not None:
                    self.hear(*key.data)
                elif chunk := self.line.recv(1 << 20):
                    for request in lines(received, chunk):
                        self.ask(request)
                else:
                    return
            for seat, worker in list(self.workers.items()):
                if now > worker.until:
                    self.end(seat)
                    self.fail(seat, f"no answer within {self.limit(worker):g} s")
            self.reap()

    def shut_down(self) -> None:
        """Lets all environments close, side by side."""
        for seat, worker in list(self.workers.items()):
            if worker.closes:
                self.end(seat)
        while self.closing:
            time.sleep(GLANCE / 10)
            self.reap()

    def limit(self, worker: Worker) -> float:
        """Seconds that a worker's request may take."""
        tries_seed = self.target["url"] and (worker.request or {}).get("is_first")
        is_starting = not worker.is_ready or tries_seed
        return float(self.target["start" if is_starting else "timeout"] or math.inf)

    def ask(self, request: Json) -> None:
        seat = request["seat"]
        if request["needs_state"] and not (seat in self.workers and self.workers[seat].was_reset):
            self.fail(seat, "the worker process died between two turns")
            return
        if seat not in self.workers:
            self.start(seat)
        worker = self.workers[seat]
        worker.request = request
        worker.was_reset |= request["do"] == "reset"
        if worker.is_ready:
            self.forward(worker)

    def forward(self, worker: Worker) -> None:
        worker.until = time.monotonic() + self.limit(worker)
        with contextlib.suppress(OSError):  # Its end or its silence is noticed next.
            send(worker.line, worker.request or {})

    def start(self, seat: int) -> None:
        own, theirs = socket.socketpair()
        can_copy = threading.active_count() == 1 and sys.platform == "linux"
        pid = os.fork()
        if pid == 0:
            os.setpgid(0, 0)
            for line in (own, self.line, *(worker.line for worker in self.workers.values())):
                line.close()
            if can_copy:
                work(theirs, self.target, self.source)
            os.dup2(theirs.fileno(), 0)
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:], "worker"])
        theirs.close()
        own.settimeout(self.target["timeout"])
        self.workers[seat] = Worker(pid, own, until=time.monotonic() + self.target["start"])
        self.events.register(own, selectors.EVENT_READ, (seat, self.workers[seat]))

    def hear(self, seat: int, worker: Worker) -> None:
        try:
            chunk = worker.line.recv(1 << 20)
        except OSError:
            chunk = b""
        if not chunk or len(worker.received) > LONGEST:
            worker.closes &= bool(chunk)
            how = self.end(seat)
            if worker.request and worker.request["do"] == "reset" and not worker.is_new:
                self.ask(worker.request)  # It may have died while it was idle.
            elif worker.request:
                self.fail(seat, "its answer is too long" if chunk else f"the worker process {how}")
            return
        for answer in lines(worker.received, chunk):
            if "ready" in answer:
                worker.is_ready, worker.closes = True, answer["closes"]
                self.forward(worker)
                continue
            if worker.request:
                send(self.line, answer | {"seat": seat})
            worker.request, worker.until, worker.is_new = None, math.inf, False
            if "error" in answer:
                self.end(seat)

    def end(self, seat: int) -> str:
        """Ends a worker with what it has started, after its `close`; says how it ended."""
        worker = self.workers.pop(seat)
        self.events.unregister(worker.line)
        worker.line.close()
        if not worker.closes:
            return kill(worker, [])
        if worker.request:
            os.kill(worker.pid, signal.SIGHUP)
        worker.until = time.monotonic() + self.target["closing"]
        self.closing.append((worker, below(worker.pid, worker.pid)))
        return "was stopped"

    def reap(self) -> None:
        """Ends the workers that have closed, or whose time for it is over."""
        for worker, started in list(self.closing):
            if os.waitid(os.P_PID, worker.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) or time.monotonic() > worker.until:
                self.closing.remove((worker, started))
                kill(worker, started)

    def fail(self, seat: int, why: str) -> None:
        send(self.line, {"seat": seat, "error": failure(Wrong(why), "") | {"cause": "call"}})


def kill(worker: Worker, started: list[int]) -> str:
    """Kills a worker, all below it, and those of `started` that the guard has adopted since; says how the worker ended."""
    orphans = set(started) & set(below(os.getppid(), worker.pid)) if started else set()
    for pid in (*below(worker.pid, worker.pid), *orphans, -worker.pid, worker.pid):
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)
    code = os.waitstatus_to_exitcode(os.waitpid(worker.pid, 0)[1])
    return f"died of signal {-code}" if code < 0 else f"ended with exit status {code}"


def lines(received: bytearray, chunk: bytes) -> list[Json]:
    """The messages that a chunk completes; what is left of it stays in `received`."""
    received += chunk
    if b"\n" not in chunk:
        return []
    *whole, received[:] = received.split(b"\n")
    return [json.loads(line) for line in whole]


def main(settings: str, role: str = "supervisor") -> None:
    target, line = json.loads(settings), take_line()
    sys.argv = [target["file"]]
    if role == "worker":
        work(line, target, None)
    guard(target["parent"], line.fileno(), target["closing"] + 1)
    survive_job_signals()
    # Writing to a worker that has died is an error, not the end of this process.
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    try:
        source = None if target["url"] else load(target)
    except BaseException as raised:  # noqa: BLE001
        send(line, {"error": failure(raised, target["file"])})
        return
    supervisor = Supervisor(line, target, source)
    try:
        supervisor.serve()
    finally:
        supervisor.shut_down()
        # Threads of the user's code are not waited for.
        if threading.active_count() > 1:
            os._exit(0)
