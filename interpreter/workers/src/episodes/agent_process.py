"""The process of one agent in one episode. Its arguments are a JSON line on standard input, and its result the last line of its output.

A function runs in a fork that has its packages imported already. Its own files are imported again, since they may create a client.
"""

import asyncio
import atexit
import contextlib
import gc
import inspect
import io
import json
import os
import signal
import socket
import sys
import tempfile
import traceback
from typing import Any, NoReturn

from ..process.archive import exec_interpreter, startup_input
from ..process.failures import MAX_MESSAGE, InterfaceError, exception_chain, failure
from ..process.hidden_variables import hidden_reads
from ..process.protocol import Failure, Json
from ..process.seeding import isolate_package_imports, seed_generators
from ..process.termination import KILL_TIMEOUT, Termination, kill_remaining_processes, reap_children, terminate_group
from .adapters import awaited, is_metric, load, number
from .agent_address import resolve_agent_address
from .client_variables import client_variables
from .preload import Preloaded, can_fork
from .protocol import Target

MAX_RESULT_BYTES = 1 << 20
# The address that clients get while an agent is preloaded. No request can be sent to it.
NO_EPISODE_URL = "outside-an-episode://rlhf/v1"


def preload(target: Target) -> Preloaded | None:
    """Imports an agent's function before any episode, and checks that it takes the program's arguments."""
    resolve_agent_address()
    if target["command"]:
        return None

    os.environ.update(client_variables(NO_EPISODE_URL, "none", target["secrets"]))
    function = load(target)
    try:
        signature = inspect.signature(function)
        names = [*target["params"], *(target["args"] or {})]
        if "seed" in signature.parameters:
            names.append("seed")
        signature.bind(**dict.fromkeys(names))
    except TypeError as error:
        raise InterfaceError(f"an agent is a function that takes the arguments of its `env` by name: {error}") from None
    return Preloaded(target["file"].partition(".")[0], target["preload"])


class AgentProcess:
    def __init__(
        self,
        target: Target,
        preloaded: Preloaded | None,
        arguments: Json,
        variables: dict[str, str],
        sockets: list[socket.socket],
    ) -> None:
        """`preloaded` is None unless this process has imported the agent. The agent does not inherit `sockets`."""
        self.output = tempfile.TemporaryFile()  # noqa: SIM115
        # A command's error output passes through a file, since its end tells the cause of a failure.
        self.errors = tempfile.TemporaryFile() if target["command"] else None  # noqa: SIM115
        self.logged = 0
        self.closing_seconds = target["closing"]
        self.last_errors = b""
        # The large packages that the agent has imported for itself, once it has exited.
        self.late_imports: list[str] = []

        preloaded = preloaded if can_fork() else None
        with tempfile.TemporaryFile() as stdin:
            if not preloaded and not target["command"]:
                stdin.write(startup_input())
            stdin.write(json.dumps((target["args"] or {}) | arguments).encode() + b"\n")
            stdin.seek(0)
            self.pid = os.fork()
            if self.pid:
                # Both processes set the group, so that it exists whichever of them runs first.
                with contextlib.suppress(OSError):
                    os.setpgid(self.pid, self.pid)
                return

            try:
                os.setpgid(0, 0)
                signal.signal(signal.SIGHUP, signal.SIG_DFL)
                os.dup2(stdin.fileno(), 0)
                os.dup2(self.output.fileno(), 1)
                if self.errors:
                    os.dup2(self.errors.fileno(), 2)
                os.environ.update(variables)
                for inherited in sockets:
                    os.close(inherited.detach())
                become_agent(target, preloaded)
            except BaseException:  # noqa: BLE001 - the fork must not return into its worker's code
                traceback.print_exc()
                os._exit(127)

    def result(self) -> tuple[int, str, str] | None:
        """The exit code with the last line of its output and the end of its errors, once it has exited. Kills what it has left."""
        self.log_errors()
        reap_children(kept=self.pid)
        if not os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            return None

        code = self.kill()
        self.log_errors()
        with self.output:
            self.output.seek(max(0, self.output.seek(0, os.SEEK_END) - MAX_RESULT_BYTES))
            output = self.output.read()

        is_function = not self.errors
        if is_function and output.count(b"\n") == 2:
            hidden, late_imports, _ = output.decode(errors="replace").split("\n")
            self.late_imports = late_imports.split()
            hidden_reads.update(hidden.split())
        return code, last_line(output), self.last_errors.decode(errors="replace").strip()

    def log_errors(self) -> None:
        while self.errors and (part := os.pread(self.errors.fileno(), MAX_RESULT_BYTES, self.logged)):
            self.logged += os.write(2, part)
            self.last_errors = (self.last_errors + part)[-MAX_MESSAGE:]

    def stop(self) -> None:
        """Ends an agent that is still running. It gets time to release what is not its descendant, such as a container."""
        terminate_group(self.pid, self.closing_seconds - KILL_TIMEOUT)
        kill_remaining_processes()
        # Nobody reads the log once the run has been killed.
        with contextlib.suppress(BrokenPipeError):
            self.log_errors()

    def kill(self) -> int:
        with contextlib.suppress(OSError):
            os.killpg(self.pid, signal.SIGKILL)
        status = os.waitpid(self.pid, 0)[1]
        kill_remaining_processes()
        return os.waitstatus_to_exitcode(status)


def last_line(output: bytes) -> str:
    return output.decode(errors="replace").strip().rpartition("\n")[2]


def become_agent(target: Target, preloaded: Preloaded | None) -> NoReturn:
    if target["command"]:
        os.chdir(target["folder"] or ".")
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        os.execvp("sh", ["sh", "-c", target["command"]])
    if preloaded:
        preloaded.forget_local_modules()
        isolate_package_imports()
        run_function(target, preloaded)
    exec_interpreter("agent")


def run_function(target: Target, preloaded: Preloaded | None) -> NoReturn:
    """Calls the agent, whose own output goes to the log.

    Writes three lines: the hidden variables that it has read, the packages worth preloading, and its reward. After
    an exception, the last line is the failure and the exit code is 1.
    """
    output = os.dup(1)
    agent_pid = os.getpid()
    os.dup2(2, 1)
    # Only the exit handlers and the files of this episode are finished below.
    atexit._clear()
    gc.freeze()

    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    termination = Termination()

    result: float | Json | Failure
    try:
        with open(0, closefd=False) as stdin:
            arguments = json.load(stdin)

        # The import and the call each begin at the seed.
        seed = int(os.environ["RLHF_SEED"])
        seed_generators(seed)
        function = load(target)
        seed_generators(seed)

        if "seed" in inspect.signature(function).parameters:
            arguments = {"seed": seed} | arguments
        returned = awaited(function(**arguments))
        code = 0
        result = rewards(returned, target["name"]) if target["is_scored"] else 0
    except BaseException as raised:  # noqa: BLE001
        code = 1
        result = agent_failure(raised, target["file"])

    # A fork that the agent has made must not report. `os._exit` skips exit handlers and flushes no file.
    if os.getpid() == agent_pid:
        termination.unwind_tasks(loop)
        atexit._run_exitfuncs()
        for file in [sys.stdout, *(x for x in gc.get_objects() if type(x) in (io.TextIOWrapper, io.BufferedWriter))]:
            with contextlib.suppress(OSError, ValueError):
                file.flush()
        termination.exit_if_requested()

        late_imports = preloaded.late_imports() if preloaded else []
        lines = [" ".join(sorted(hidden_reads)), " ".join(late_imports), json.dumps(result)]
        os.write(output, "\n".join(lines).encode())
    os._exit(code)


def agent_failure(error: BaseException, path: str) -> Failure:
    """Describes an exception, and whether a request to the episode's server has led to it."""
    urls = ""
    for link in exception_chain(error):
        with contextlib.suppress(AttributeError, RuntimeError):
            urls += f" {getattr(link, 'request_info', getattr(link, 'request', link)).url}"  # type: ignore[union-attr]

    if NO_EPISODE_URL in urls:
        error = InterfaceError(
            "an installed package has created its client before the episode; import it inside the function, "
            "and leave it out of `preload:`"
        )
    return failure(error, path) | {"is_refusal": os.environ.get("OPENAI_BASE_URL", NO_EPISODE_URL) in urls}


def rewards(returned: Any, source: str) -> float | Json:
    """A reward, one for each role, or a `score` with the numbers beside it."""
    if isinstance(returned, dict) and "score" in returned:
        returned = {name: x for name, x in returned.items() if name == "score" or is_metric(x)}
    if isinstance(returned, dict):
        return {str(role): number(reward, source) for role, reward in returned.items()}
    return number(returned, source)
