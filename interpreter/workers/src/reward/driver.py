"""A reward worker: serves one function of the user's file, with a JSON line per request and per reply.

Its settings are the target of `import_code`, with the interpreter's pid as `parent`, the declared `result` (float, int, bool or
text), and the names of the declared `params`. Standard input is a socket.
"""

import functools
import inspect
import json
import os
import socket
import sys
import time
import traceback
from collections.abc import Awaitable, Callable
from typing import Any

from ..process.archive import settings
from ..process.failures import InterfaceError, check_signals, failure, received_signals, survive_job_signals
from ..process.gpu import uses_gpu
from ..process.guard import guard
from ..process.hidden_variables import hidden_reads, watch_hidden_variables
from ..process.images import as_pillow_image, load_with_images
from ..process.import_log import log_imports
from ..process.seeding import isolate_imports, seed_generators
from ..process.user_code import attribute, import_code, take_socket
from .calling import Convention, ResultType, RunContext, Signature, configured, convention, outcome, outcomes
from .columns import TEXT_FORMS, ColumnArguments

# Python's errors for a text that is used as messages, and for the reverse.
WANTS_MESSAGES = ("string indices", "'str' object has no attribute 'get'")
WANTS_TEXTS = ("expected string or bytes-like object", "'list' object has no attribute")


class ForkedChildren:
    """Children that the user's code forks and may never reap. Their zombies would fill the process table."""

    def __init__(self) -> None:
        self.running: set[int] = set()
        self.ended: set[int] = set()
        fork = os.fork

        def noted() -> int:
            pid = fork()
            if pid:
                self.running.add(pid)
            return pid

        os.fork = noted

    def reap(self) -> None:
        """Reaps the children that had already exited at the previous call, which the user's code has evidently forgotten."""
        processes = sys.modules.get("multiprocessing.process")
        asked_for = {child.pid for child in getattr(processes, "_children", ())}
        for pid in self.ended - asked_for:
            try:
                os.waitpid(pid, os.WNOHANG)
            except ChildProcessError:
                pass
        self.ended &= asked_for
        for pid in tuple(self.running):
            try:
                if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
                    continue
                self.ended.add(pid)
            except ChildProcessError:
                pass  # The user's code has waited for it.
            self.running.discard(pid)


class Worker:
    """The user's function and the socket to the interpreter."""

    def __init__(self, channel: socket.socket, path: str, expected: ResultType, shares_gpu: bool, name: str) -> None:
        self.name = name
        self.channel, self.path, self.expected = channel, path, expected
        self.own = os.getpid()
        self.forked = ForkedChildren()
        self.loop = None
        self.shares_gpu = shares_gpu
        self.uses_gpu = False

    def reply(self, message: dict[str, Any]) -> None:
        message["hidden"] = sorted(hidden_reads)
        if "id" in message:
            self.uses_gpu = self.uses_gpu or (self.shares_gpu and uses_gpu())
            message["uses_gpu"] = self.uses_gpu
        text = json.dumps(message, allow_nan=False, ensure_ascii=False)
        self.channel.sendall(text.encode(errors="replace") + b"\n")

    def wait(self, found: Awaitable) -> Any:
        """Awaits a result. The event loop is reused, for objects that the user keeps between calls."""
        import asyncio

        async def result() -> Any:
            return await found

        if self.loop is None:
            self.loop = asyncio.new_event_loop()
            asyncio.set_event_loop(self.loop)
        return self.loop.run_until_complete(result())

    def exit_if_forked(self, error: BaseException | None = None) -> None:
        """Exits if this is a fork of the user's code that has returned into the worker."""
        if os.getpid() == self.own:
            return
        code = 0 if error is None else 1
        if isinstance(error, SystemExit):
            code = error.code if isinstance(error.code, int) else int(error.code is not None)
        elif error is not None:
            traceback.print_exception(error)
        for stream in (sys.stdout, sys.stderr):
            try:
                stream.flush()
            except (OSError, ValueError):
                pass  # The user's code has closed it.
        os._exit(code & 0xFF)

    def serve(self, function: Callable, how: Convention) -> None:
        """Serves requests until the interpreter disconnects."""
        for request in self.channel.makefile("rb"):
            self.forked.reap()
            asked = load_with_images(request, as_pillow_image)
            received_signals.clear()
            if how.style == "concurrent":
                self.wait(self.run_concurrently(function, how, asked))
            else:
                self.reply({"id": asked["id"], "at": 0} | self.answer(function, how, asked["calls"], RunContext(**asked["run"])))

    def answer(self, function: Callable, how: Convention, calls: list[list], run: RunContext) -> dict[str, Any]:
        """The results of one call of the function."""
        try:
            args, named = how.arguments(calls, run)
            seed_generators(run.seed if how.style == "batch" else next(iter(run.seeds), 0))
            found = function(*args, **named)
            if inspect.isawaitable(found):
                found = self.wait(found)
            check_signals()
            results = self.results(found, how, len(calls), run)
        except BaseException as error:  # sys.exit() in a reward must not end the worker
            self.exit_if_forked(error)
            failed = failure(error, self.path)
            failed["what"] += self.advice(failed["what"], function, how)
            return {"error": failed}
        self.exit_if_forked()
        for result in results:
            if isinstance(result, dict) and "error" in result:
                result["error"]["what"] += self.advice(result["error"]["what"], function, how)
        return {"results": results, "extra": run.extra, "metrics": run.metrics}

    def advice(self, problem: str, function: Callable, how: Convention) -> str:
        """The remedy for a failure that may come from the way in which the function is called; empty if there is none."""
        if "completions" in (how.keywords or []):
            if not how.passes_messages and any(error in problem for error in WANTS_MESSAGES):
                remedy = f"add `{self.name}.messages=true`" if how.columns else "declare `completions: chat`"
                return f" (TRL passes messages where the prompt is a chat: {remedy})"
            if how.passes_messages is None and any(error in problem for error in WANTS_TEXTS):
                return f" (`completions` are lists of messages where the prompt is one: add `{self.name}.messages=false`)"
        if Signature.of(function).is_wrapper:
            style = "as in TRL" if how.style == "batch" else "with one response"
            return f" (its signature is `*args, **kwargs`, so it was called {style}; give a wrapper `functools.wraps`)"
        return ""

    def results(self, found: Any, how: Convention, calls: int, run: RunContext) -> list[dict[str, Any]]:
        if how.style == "batch":
            try:
                return outcomes(found, calls, self.expected, run)
            except ValueError as error:
                raise InterfaceError(str(error)) from None
        if isinstance(found, dict):
            run.log_result(found, 0, 1)
        return [outcome(found, self.expected)]

    async def run_concurrently(self, function: Callable, how: Convention, asked: dict[str, Any]) -> None:
        """Runs all calls of a request concurrently, and replies to each when it is done."""
        import asyncio

        semaphore, limit = asyncio.Semaphore(asked["concurrency"]), asked["limit"]

        async def call(args: list, named: dict[str, Any], seed: int) -> Any:
            seed_generators(seed)
            try:
                return await function(*args, **named)
            except (SystemExit, KeyboardInterrupt) as error:  # they would end the loop
                return error

        async def answer(at: int, args: list) -> dict[str, Any]:
            given = {name: x[at : at + 1] if isinstance(x, list) else x for name, x in asked["run"].items()}
            run = RunContext(**given)
            began = time.monotonic()
            try:
                found = await asyncio.wait_for(call(*how.arguments([args], run), next(iter(run.seeds), 0)), limit)
                if isinstance(found, BaseException):
                    raise found
                check_signals()
                return {"results": self.results(found, how, 1, run), "extra": run.extra, "metrics": run.metrics}
            except BaseException as error:
                self.exit_if_forked(error)
                # The user's own timeouts are shorter.
                is_late = isinstance(error, asyncio.TimeoutError) and limit and time.monotonic() - began >= limit
                return {"results": [{"error": failure(InterfaceError(f"no answer within {limit:g} s") if is_late else error, self.path)}]}

        async def one(at: int, args: list) -> None:
            async with semaphore:
                found = await answer(at, args)
            self.exit_if_forked()
            self.reply({"id": asked["id"], "at": at} | found)

        await asyncio.gather(*(one(at, args) for at, args in enumerate(asked["calls"])))


def load(target: dict[str, Any], declared: list[str]) -> Any:
    """The function that a target names; if it is missing, the names of its module's functions."""
    module = import_code(target)
    found = attribute(module, target["name"])
    args = target["args"]
    if target.get("is_replaced") and args and not (own := Signature.of(found)).takes_any:
        args = {name: value for name, value in args.items() if name in own.names} or None
    function = configured(found, args, declared)
    if callable(function):
        return function
    public = [n for n, f in vars(module).items() if callable(f) and not n.startswith("_")]
    return list(getattr(module, "__all__", public))


def main() -> None:
    target = settings()
    declared = target["params"]
    path = target["file"]
    channel = take_socket()
    guard(target["parent"], channel.fileno())
    survive_job_signals()
    sys.argv = [path]
    worker = Worker(channel, path, ResultType(target["result"], target["accepts_none"]), target["shares_gpu"], target["reward"])
    seed_generators(0)
    watch_hidden_variables(path)
    log_imports(target["import_log"])
    try:
        function = load(target, declared)
    except BaseException as error:
        worker.exit_if_forked(error)
        return worker.reply({"error": failure(error, path)})
    worker.exit_if_forked()
    if isinstance(function, list):
        return worker.reply({"missing": function})
    try:
        bound = list(function.keywords) if isinstance(function, functools.partial) else []
        # A program that calls a reward by its name chooses the arguments itself.
        text_forms = TEXT_FORMS if target["is_score"] else ()
        how = convention(function, declared, ColumnArguments(bound) if target.get("columns") else None, text_forms)
    except LookupError as error:
        return worker.reply({"wants": error.args[0]})
    how.passes_messages = target["messages"]
    worker.reply({"ready": how.style, "asks": how.given, "columns": how.columns and vars(how.columns), "uses_gpu": uses_gpu()})
    isolate_imports()
    worker.serve(function, how)
