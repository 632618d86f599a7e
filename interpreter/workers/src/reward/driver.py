"""Runs one function of the user's file for the interpreter: a JSON line for every request and for every answer.

Arguments: the interpreter's process, the target of `import_code` as JSON, the declared result (float, int, bool or text), and the names
of the declared arguments. Standard input is a socket. `guard.py`, `failures.py`, `user_code.py` and `calling.py` stand before this
text.
"""

import json
import socket
import traceback
from collections.abc import Awaitable

class Forked:
    """Children that the user's code forks and may forget. Each call could leave one, until the system has no room."""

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

    def bury(self) -> None:
        """Waits for those that had ended by the last time: who has not asked for them since will not."""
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
    """The user's function and the line to the interpreter."""

    def __init__(self, line: socket.socket, path: str, kind: str) -> None:
        self.line, self.path, self.kind = line, path, kind
        self.own = os.getpid()
        self.forked = Forked()
        self.loop = None

    def reply(self, message: dict[str, Any]) -> None:
        text = json.dumps(message, allow_nan=False, ensure_ascii=False)
        self.line.sendall(text.encode(errors="replace") + b"\n")

    def wait(self, found: Awaitable) -> Any:
        """What an `async def` comes to. Its loop stays the same, for what the user keeps from call to call."""
        import asyncio

        async def result() -> Any:
            return await found

        if self.loop is None:
            self.loop = asyncio.new_event_loop()
            asyncio.set_event_loop(self.loop)
        return self.loop.run_until_complete(result())

    def alone(self, error: BaseException | None = None) -> None:
        """Ends a process that the user's code has forked and let come back: it is not the one that was asked."""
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
        """Answers until the interpreter hangs up."""
        for request in self.line.makefile("rb"):
            self.forked.bury()
            asked = json.loads(request)
            signals_heard.clear()
            if how.style == "together":
                self.wait(self.together(function, how, asked))
            else:
                self.reply({"id": asked["id"], "at": 0} | self.answer(function, how, asked["calls"], Run(**asked["run"])))

    def answer(self, function: Callable, how: Convention, calls: list[list], run: Run) -> dict[str, Any]:
        """The results of one call of the function."""
        try:
            args, named = how.arguments(calls, run)
            found = function(*args, **named)
            if inspect.isawaitable(found):
                found = self.wait(found)
            check_signals()
            results = self.results(found, how, len(calls), run)
        except BaseException as error:  # sys.exit() in a reward must not end the worker
            self.alone(error)
            failed = failure(error, self.path)
            wants_messages = "string indices" in failed["what"] or "'str' object has no attribute 'get'" in failed["what"]
            if wants_messages and "completions" in (how.keywords or []):
                failed["what"] += " (TRL passes messages where the prompt is a chat: declare `completions: chat`)"
            return {"error": failed}
        self.alone()
        return {"results": results, "extra": run.extra, "metrics": run.metrics}

    def results(self, found: Any, how: Convention, calls: int, run: Run) -> list[dict[str, Any]]:
        if how.style == "batch":
            try:
                return outcomes(found, calls, self.kind, run)
            except ValueError as error:
                raise Wrong(str(error)) from None
        if isinstance(found, dict):
            run.tell(found, 0, 1)
        return [outcome(found, self.kind)]

    async def together(self, function: Callable, how: Convention, asked: dict[str, Any]) -> None:
        """Calls a function that waits for all calls of a request at a time, and answers each when it is done."""
        import asyncio

        room, limit = asyncio.Semaphore(asked["most"]), asked["limit"]

        async def call(args: list, named: dict[str, Any]) -> Any:
            try:
                return await function(*args, **named)
            except (SystemExit, KeyboardInterrupt) as error:  # they would end the loop
                return error

        async def answer(at: int, args: list) -> dict[str, Any]:
            given = {name: x[at : at + 1] if isinstance(x, list) else x for name, x in asked["run"].items()}
            run = Run(**given)
            began = time.monotonic()
            try:
                found = await asyncio.wait_for(call(*how.arguments([args], run)), limit)
                if isinstance(found, BaseException):
                    raise found
                check_signals()
                return {"results": self.results(found, how, 1, run), "extra": run.extra, "metrics": run.metrics}
            except BaseException as error:
                self.alone(error)
                # The user's own limits are shorter.
                is_late = isinstance(error, asyncio.TimeoutError) and limit and time.monotonic() - began >= limit
                return {"results": [{"error": failure(Wrong(f"no answer within {limit:g} s") if is_late else error, self.path)}]}

        async def one(at: int, args: list) -> None:
            async with room:
                found = await answer(at, args)
            self.alone()
            self.reply({"id": asked["id"], "at": at} | found)

        await asyncio.gather(*(one(at, args) for at, args in enumerate(asked["calls"])))


def load(target: dict[str, Any], declared: list[str]) -> Any:
    """The function that a target names; a list of its module's functions where that has none of the name."""
    module = import_code(target)
    function = configured(attribute(module, target["name"]), target["args"], declared)
    if callable(function):
        return function
    public = [n for n, f in vars(module).items() if callable(f) and not n.startswith("_")]
    return list(getattr(module, "__all__", public))


def main() -> None:
    parent, target, kind, declared = sys.argv[1], json.loads(sys.argv[2]), sys.argv[3], sys.argv[4:]
    path = target["file"]
    line = take_line()
    guard(int(parent), line.fileno())
    survive_job_signals()
    sys.argv = [path]
    worker = Worker(line, path, kind)
    try:
        function = load(target, declared)
    except BaseException as error:
        worker.alone(error)
        return worker.reply({"error": failure(error, path)})
    worker.alone()
    if isinstance(function, list):
        return worker.reply({"missing": function})
    try:
        how = convention(function, declared)
    except LookupError as error:
        return worker.reply({"wants": error.args[0]})
    worker.reply({"ready": how.style, "asks": how.given})
    worker.serve(function, how)


main()
