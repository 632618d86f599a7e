"""Describes an exception of the user's code, and its cause: the response, an outage, a broken installation, or a signal to the whole job."""

import errno
import importlib
import linecache
import opcode
import os
import re
import signal
import sys
import time
import traceback
from types import FrameType, TracebackType
from typing import Any

from .protocol import Failure

# Maximum characters of an exception's message and of its traceback.
MAX_MESSAGE = 2_000
MAX_TRACEBACK = 20_000

# A scheduler sends these to every process of a job.
JOB_SIGNALS = (signal.SIGTERM, signal.SIGINT)
# The job signals that this process got during its current call.
received_signals: list[int] = []

# Exceptions of the standard library, requests, urllib3, httpx, aiohttp, openai and websockets, by name, the most specific first.
CAUSES = {
    "call": {"BrokenPipeError"},
    "transient": {"Signalled", "ReadTimeout", "APITimeoutError"},
    "disconnected": {
        "ConnectionResetError", "ConnectionAbortedError", "ConnectionClosed", "IncompleteRead", "ReadError", "WriteError", "RemoteProtocolError",
        "ChunkedEncodingError", "ServerDisconnectedError", "ClientPayloadError",
    },
    "unavailable": {"ConnectionError", "ConnectError", "ConnectTimeout", "ClientConnectorError", "APIConnectionError", "gaierror"},
}  # fmt: skip
STATUSES = dict.fromkeys([408, *range(500, 600)], "transient") | dict.fromkeys([429, 502, 503, 529], "unavailable")
# Phrases of out-of-memory errors on a GPU.
GPU_IS_FULL = (
    "cuda out of memory",  # PyTorch
    "cuda error: out of memory",  # PyTorch
    'nvml_success == r internal assert failed at "/pytorch/c10/cuda/cudacachingallocator',  # PyTorch under MIG
    "cublas_status_alloc_failed",  # cuBLAS
    "cudaerrormemoryallocation",  # the CUDA runtime
    "cuda_error_out_of_memory",  # the CUDA driver
    "resource_exhausted: out of memory",  # JAX
    "outofmemoryerror: out of memory allocating",  # CuPy
    "oom when allocating tensor",  # TensorFlow
)
# The exceptions that libraries raise with `GPU_IS_FULL`. Other exceptions may merely quote a response.
GPU_ERRORS = {"RuntimeError", "MemoryError", "ResourceExhaustedError"}
# Phrases in the last line of a command's stderr, by cause, as in `command.rs`.
PRINTED = {
    "unavailable": ("connection refused", "connectionrefused", "connectionerror", "connecterror", "failed to connect"),
    "disconnected": ("connection reset", "remotedisconnected", "incompleteread", "empty reply from server"),
    "exhausted": (
        "cannot fork",
        "resource temporarily unavailable",
        "too many open files",
        "no space left",
        *GPU_IS_FULL,
    ),
}
EXHAUSTED = (errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC)
# The causes that a run waits for.
OUTAGES = ("disconnected", "unavailable", "exhausted")

# A file that is newer than this process may be the model's work.
PROCESS_START = time.time()
# A shell's exit status for a missing executable.
COMMAND_NOT_FOUND = 127

# Signs that the response was expected to define a missing name or module, as in `installation.rs`.
TEST_FILE = r"(?:^|/)(?:tests?(?:_\w+)?|\w+_tests?)\.\w+$"
RESPONSE_MODULES = ("solution", "submission", "answer", "candidate", "main")
ADDS_GLOBALS = (
    r"(?m)import\s+\*|globals\(\)(?:[^\[]|\[.*\] *=[^=])|exec\(.*(?:__dict__|vars\()|^\s*exec\((?:[^,()]|\(.*\))*\)"
)
ADDS_IMPORT_PATH = r"(?m)^[ \t]+(?:sys\.path\.(?:insert|append)|os\.chdir)\("


class InterfaceError(Exception):
    """The user's code breaks the declared interface; reported without a traceback."""

    def __init__(self, message: str, max_sessions: int | None = None, returned: str | None = None) -> None:
        super().__init__(message)
        self.max_sessions = max_sessions
        # A `ResultKind` of `failure.rs`, if the code has returned something other than scores.
        self.returned = returned


class Signalled(ConnectionAbortedError):
    """A job signal came during a call. It may have ended a process that the call started, so the result is void."""


def failure(error: BaseException, path: str) -> Failure:
    """Describes an exception: the line of the user's file, a short message, the traceback, its cause."""
    if isinstance(error, InterfaceError):
        return {
            "line": None,
            "what": str(error),
            "trace": "",
            "cause": cause_of(error),
            "max_sessions": error.max_sessions,
            "returned": error.returned,
        }

    tb = error.__traceback__
    # The first frames are this driver's and the import system's.
    while tb is not None and (
        tb.tb_frame.f_code.co_filename.startswith("<") or tb.tb_frame.f_globals is vars(importlib)
    ):
        tb = tb.tb_next

    line = None
    for frame in traceback.extract_tb(tb):
        if frame.filename == path:
            line = frame.lineno
    if isinstance(error, SyntaxError) and error.filename == path:
        line = error.lineno

    message = str(error.msg if isinstance(error, SyntaxError) else error)[:MAX_MESSAGE]
    for hidden in os.environ.get("RLHF_HIDDEN", "").split():
        if hidden in message:
            message += f' (rewards see that secret only with `env: ["{hidden}"]`)'
            break
    if isinstance(error, ModuleNotFoundError):
        message += f" (in {sys.executable}; set RLHF_PYTHON to use another Python)"

    name = type(error).__name__
    report = traceback.TracebackException(type(error), error, tb, compact=True)
    # A message shows only the last lines, which the frames of this package's hooks would take from the user's.
    report.stack[:] = [frame for frame in report.stack if not frame.filename.startswith("<rlhf")]
    trace = "".join(report.format())
    return {
        "line": line,
        "what": f"{name}: {message}" if message else name,
        "trace": trace[-MAX_TRACEBACK:],
        "cause": cause_of(error),
    }


def survive_job_signals() -> None:
    """Records job signals instead of dying. Programs and forks that the user's code starts get the default handlers."""

    def record(number: int, _: Any) -> None:
        received_signals.append(number)

    def in_child() -> None:
        for number in JOB_SIGNALS:
            if signal.getsignal(number) is record:
                signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
        unblock()

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, JOB_SIGNALS)

    for number in JOB_SIGNALS:
        signal.signal(number, record)
    # Blocked during a fork, a signal to the new process waits for its default handler.
    os.register_at_fork(
        before=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, JOB_SIGNALS),
        after_in_parent=unblock,
        after_in_child=in_child,
    )


def check_signals() -> None:
    """Raises Signalled if a job signal came since `received_signals` was cleared."""
    if received_signals:
        raise Signalled(f"the call was interrupted by {signal.Signals(received_signals[0]).name}")


def cause_of(error: BaseException) -> str:
    """The `Cause` of `cause.rs`, decided by the innermost exception of the chain that has a known one."""
    if received_signals:
        return "transient"
    if is_installation_error(error) or is_configuration_error(error):
        return "installation"

    chain = exception_chain(error)
    if any(map(is_from_response, chain)):
        return "call"

    causes = map(direct_cause, reversed(chain))
    cause = next((cause for cause in causes if cause and cause != "call"), "call")

    modules = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(chain[-1].__traceback__)}
    # A broken pipe or a reset may be that of a response's own process.
    if isinstance(chain[-1], BrokenPipeError) and "http.client" in modules:
        return "disconnected"
    return "transient" if cause == "disconnected" and "multiprocessing.connection" in modules else cause


def printed_cause(line: str) -> str | None:
    return next((cause for cause, signs in PRINTED.items() if any(sign in line.lower() for sign in signs)), None)


def exit_cause(code: int) -> str:
    """The cause of an early exit. A shell adds 128 to the signal that has ended its child."""
    if code in (-signal.SIGKILL, 128 + signal.SIGKILL):
        return "transient"
    return "unavailable" if code == os.EX_TEMPFAIL else "call"


def exception_chain(error: BaseException) -> list[BaseException]:
    """An exception and those that led to it, the outermost first."""
    chain: list[BaseException] = []
    link: BaseException | None = error
    while link is not None and not any(link is seen for seen in chain):
        chain.append(link)
        grouped = getattr(link, "exceptions", None) if type(link).__name__.endswith("Group") else None
        link = grouped[0] if grouped else link.__cause__ or link.__context__
    return chain


def direct_cause(error: BaseException) -> str | None:
    """The cause of one exception, by its class, errno, message or HTTP status."""
    names = {base.__name__ for base in type(error).__mro__}
    if cause := next((cause for cause, known in CAUSES.items() if names & known), None):
        return cause

    if isinstance(error, OSError) and error.errno in (errno.ENETUNREACH, errno.EHOSTUNREACH):
        return "unavailable"
    if isinstance(error, OSError) and error.errno in EXHAUSTED:
        return "exhausted"
    if type(error) is RuntimeError and str(error) == "can't start new thread":
        return "exhausted"
    if names & GPU_ERRORS and any(sign in f"{type(error).__name__}: {error}".lower() for sign in GPU_IS_FULL):
        return "exhausted"

    try:
        statuses = [
            getattr(holder, name, None)
            for holder in (error, getattr(error, "response", None))
            for name in ("status", "status_code")
        ]
    except Exception:  # noqa: BLE001 - a property may raise anything
        return None
    return next((STATUSES[status] for status in statuses if isinstance(status, int) and status in STATUSES), None)


def is_from_response(error: BaseException) -> bool:
    """Whether code that `exec` or `eval` ran has raised it. A response's own connections say nothing about a sandbox."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return any(frame.f_code.co_filename == "<string>" for frame in frames)


def is_configuration_error(error: BaseException) -> bool:
    """Whether a module of the standard library has refused the arguments that the program gives it."""
    return type(error).__name__ == "ConfigurationError" and type(error).__module__.startswith("std.")


def is_installation_error(error: BaseException) -> bool:
    """Whether the user's code, or a package that it calls, lacks a module, a name or an executable."""
    entries: list[TracebackType] = []
    for link in exception_chain(error):
        entries += user_traceback(link)
        if not entries or not all(is_installed_frame(entry.tb_frame, entries[0].tb_frame) for entry in entries):
            return False
        if is_missing_dependency(link, entries):
            return True
        # The fallback for an optional import has failed, so the missing package is not the cause.
        if link.__context__ and not link.__cause__ and instruction_name(entries[-1]) != "RAISE_VARARGS":
            return False
    return False


def user_traceback(error: BaseException) -> list[TracebackType]:
    """The entries of a traceback outside this worker and the standard library, the outermost first."""
    entries = []
    entry = error.__traceback__
    while entry:
        file = entry.tb_frame.f_code.co_filename
        is_internal = file.startswith(("<frozen", "<rlhf", os.path.dirname(os.__file__))) and "-packages/" not in file
        if not is_internal:
            entries.append(entry)
        entry = entry.tb_next
    return entries


def is_installed_frame(frame: FrameType, outermost: FrameType) -> bool:
    """Whether the model cannot have written a frame's code. A function from a notebook has no file."""
    file = frame.f_code.co_filename
    is_entry_file = file == outermost.f_code.co_filename and file != "<string>"
    return frame is outermost or is_entry_file or is_installed_file(file)


def is_installed_file(file: str) -> bool:
    try:
        return "-packages/" in file or os.stat(file).st_mtime <= PROCESS_START
    except (OSError, ValueError):
        return False


def is_missing_dependency(error: BaseException, entries: list[TracebackType]) -> bool:
    """Whether the code itself names what is missing. In `import_module(name)`, the name may come from a response."""
    if isinstance(error, ImportError) and error.path and not is_installed_file(error.path):
        return False

    if isinstance(error, (ImportError, NameError)) and type(error.__cause__).__name__.endswith("RemoteTraceback"):
        # Of an error in a process pool, only the text of its traceback is left.
        files = re.findall(r'^  File "(?!<frozen)(.+)", line', str(error.__cause__), re.MULTILINE)
        return (
            not isinstance(error, UnboundLocalError)
            and all(map(is_installed_file, files))
            and not is_left_to_response(error, files)
        )

    if is_left_to_response(error, [entry.tb_frame.f_code.co_filename for entry in entries]):
        return False

    instruction = instruction_name(entries[-1])
    if isinstance(error, ImportError):
        is_explicit = instruction == "RAISE_VARARGS" and error.name is None
        return instruction.startswith("IMPORT_") or is_explicit or is_literal(error.name, entries)
    if isinstance(error, NameError):
        # A function from a notebook has no source to search.
        adds_globals = {"exec", "globals"} <= set(entries[-1].tb_frame.f_code.co_names)
        # An unbound local depends on the path that the response has taken.
        return instruction in ("LOAD_GLOBAL", "LOAD_NAME") and not adds_globals
    return is_literal(missing_executable(error), entries)


def is_left_to_response(error: BaseException, files: list[str]) -> bool:
    """Whether the user's code may expect the response to define a missing name or module. `files` are the traceback's."""
    if not isinstance(error, (ImportError, NameError)) or not files or "-packages/" in files[-1]:
        return False
    if re.search(TEST_FILE, files[-1]):
        return True

    source = "".join(linecache.getlines(files[-1]))
    if isinstance(error, NameError):
        return bool(re.search(ADDS_GLOBALS, source))
    module = (error.name or "").partition(".")[0]
    return bool(module) and (
        module in RESPONSE_MODULES or bool(re.search(rf"{ADDS_IMPORT_PATH}|\b{re.escape(module)}\.py\b", source))
    )


def instruction_name(entry: TracebackType) -> str:
    code = entry.tb_frame.f_code.co_code
    return opcode.opname[code[entry.tb_lasti]] if 0 <= entry.tb_lasti < len(code) else ""


def missing_executable(error: BaseException) -> str | None:
    """The program that `subprocess` has not found. One outside a `bin` folder may be a response that did not compile."""
    functions = [frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__)]
    command = getattr(error, "cmd", None) if type(error).__name__ == "CalledProcessError" else None
    if isinstance(error, FileNotFoundError) and "_execute_child" in functions:
        program = str(error.filename)
    elif isinstance(command, str) and getattr(error, "returncode", None) == COMMAND_NOT_FOUND:
        program = command.strip() if re.search(r"[;&|\n=`$(]", command) else command.strip().partition(" ")[0]
    else:
        return None

    is_tool = re.fullmatch(r"(/.*bin/)?[\w.+-]+", program) and program not in ("exit", "exec", "eval", ".")
    exists = any(os.path.exists(os.path.join(folder, program)) for folder in os.get_exec_path())
    return program if is_tool and not exists else None


def is_literal(name: str | None, entries: list[TracebackType]) -> bool:
    """Whether a string in the code of a traceback begins with this word."""
    if not name:
        return False
    codes = [entry.tb_frame.f_code for entry in entries]
    sources = (repr(code.co_consts) + "".join(linecache.getlines(code.co_filename)) for code in codes)
    return any(re.search(rf"""["']{re.escape(name)}["' .]""", source) for source in sources)
