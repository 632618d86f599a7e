"""A training run in progress: its process and its events."""

import atexit
import json
import os
import re
import signal
import sys
import tempfile
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from subprocess import DEVNULL, PIPE, Popen
from typing import final

from ._command import Command, StrPath, environment
from ._notebook import LiveView, is_notebook
from ._objects import Objects
from ._records import Diagnostic, Done, Eval, Event, Iteration, Recorded, Saved, failure, parse
from ._run_dir import RunDir, load_run

EVENTS: dict[str, type[Event]] = {
    kind.__name__.lower(): kind for kind in (Iteration, Eval, Saved, Done, Diagnostic, Recorded)
}
#: Escalating signals: the first saves and ends a run, the second ends it without saving, the third kills it.
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGKILL)
#: A warning may quote a response, which a terminal must not obey.
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


@final
class Run:
    """A run that trains in the background. Iterating yields its events; leaving the loop or a `with` stops it.

    `dir` is the run directory; without `out=`, it is `None` until the first training event. `diagnostics` has the
    warnings and errors so far. A run that is stopped before it has loaded its models ends without saving.
    """

    def __init__(
        self, command: Command, directory: StrPath | None, *, quiet: bool, objects: Objects | None = None
    ) -> None:
        #: The run directory. Without `out` it is known from the first event of training.
        self.dir = None if directory is None else Path(directory).absolute()
        #: The warnings and errors so far.
        self.diagnostics: list[Diagnostic] = []

        self._events: SimpleQueue[Event | None] = SimpleQueue()
        self._stderr: deque[str] = deque(maxlen=20)
        self._objects = objects or Objects()
        self._ended = threading.Event()
        self._owner = os.getpid()
        self._cwd = Path.cwd()
        self._stopped = False
        self._reported = False
        self._view = LiveView() if not quiet and is_notebook() else None

        with tempfile.TemporaryFile() as stdin:
            stdin.write(command.stdin.encode())
            stdin.seek(0)
            # A new session keeps the terminal's Ctrl-C from the run: a second signal after ours would discard the save.
            self._process = Popen(
                command.words, env=environment(), stdin=stdin, stdout=PIPE, stderr=PIPE, start_new_session=True
            )
        # The guard stops the run if this process dies without `atexit`, as a notebook's kernel does on a restart.
        guard = f"read _ || kill -TERM -{self._process.pid}"
        self._guard = Popen(guard, shell=True, stdin=PIPE, stdout=DEVNULL, stderr=DEVNULL, start_new_session=True)

        self._echo = threading.Thread(target=self._read_stderr, kwargs={"quiet": quiet}, daemon=True)
        self._echo.start()
        threading.Thread(target=self._read_events, kwargs={"quiet": quiet}, daemon=True).start()
        atexit.register(self.stop)

    def __iter__(self) -> Iterator[Event]:
        try:
            while (event := self._events.get()) is not None:
                yield event
            self._events.put(None)  # ends later loops too
        except GeneratorExit:
            # Python ignores what a closed generator raises, so a failure waits for `stop` or the exit
            if os.getpid() == self._owner:
                self._end(*SIGNALS)
            raise
        except BaseException:
            self.stop()
            raise
        self.stop()

    def __repr__(self) -> str:
        return f"<rlhf.Run {self._state()}{f' in {self.dir}' if self.dir else ''}>"

    def __fspath__(self) -> str:
        """The directory, as in `base=run`. It waits for the end of the run, when the model is saved."""
        return os.fspath(self.wait())

    def __enter__(self) -> "Run":
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def wait(self) -> RunDir:
        """Waits for the end of the run and opens its directory. Raises `Error` if it failed."""
        deque(self, maxlen=0)
        if self.dir is None or self._status_is_failure():
            raise self._failure()
        return load_run(self.dir)

    def stop(self) -> None:
        """Saves and ends the run, and waits for that; a KeyboardInterrupt meanwhile ends it without saving.

        Raises `Error`, once, if the run failed or was stopped from outside.
        """
        if os.getpid() != self._owner:  # a forked child does not own the run
            return
        self._end(*SIGNALS)
        atexit.unregister(self.stop)
        if self._status_is_failure() and not self._reported:
            self._reported = True
            raise self._failure()

    def _end(self, first: signal.Signals, *harder: signal.Signals) -> None:
        try:
            if self._process.returncode is None:
                self._stopped = True
                with suppress(ProcessLookupError):
                    os.killpg(self._process.pid, first)
            self._ended.wait()
        except KeyboardInterrupt:
            if harder:
                self._end(*harder)
            raise

    def _state(self) -> str:
        if self._process.returncode in (None, 0):
            return "running" if self._process.returncode is None else "finished"
        return "failed" if self._status_is_failure() else "stopped"

    def _status_is_failure(self) -> bool:
        status = self._process.returncode
        return status != 0 and not (self._stopped and (status == 130 or status < 0))

    def _failure(self) -> Exception:
        return failure(self.diagnostics, self._process.returncode, "".join(self._stderr))

    def _read_events(self, *, quiet: bool) -> None:
        assert self._process.stdout
        with self._process.stdout as lines:
            for line in lines:
                with suppress(ValueError, KeyError, TypeError):  # half a line, or an event of another version
                    fields = json.loads(line)
                    self.dir = self._cwd / fields["dir"] if "dir" in fields else self.dir
                    event: Event = parse(EVENTS[fields["event"]], fields)
                    if isinstance(event, Diagnostic):
                        self.diagnostics.append(event)
                        if quiet and event.level == "warning":
                            _print_to_stderr(_CONTROL_CHARACTERS.sub("\ufffd", f"{event}\n"))
                    if self._view:
                        self._view.directory = self.dir if "dir" in fields else self._view.directory
                        self._view.diagnostics = self.diagnostics
                        if "last_iteration" in fields:
                            self._view.show_progress(fields["iteration"], fields["last_iteration"])
                    if fields.get("level") != "error":  # errors are raised instead
                        self._events.put(event)

        self._process.wait()
        self._guard.communicate(b"\n")
        self._echo.join(timeout=2)  # a tracker's daemon may keep the pipe open
        self._objects.close()
        if self._view:
            self._view.close(self._state().capitalize())
        self._ended.set()
        self._events.put(None)

    def _read_stderr(self, *, quiet: bool) -> None:
        assert self._process.stderr
        with self._process.stderr as lines:
            for line in lines:
                self._stderr.append(line.decode(errors="replace"))
                if self._view:
                    self._view.add_line(self._stderr[-1])
                elif not quiet:
                    _print_to_stderr(self._stderr[-1])


def _print_to_stderr(text: str) -> None:
    with suppress(OSError, ValueError):  # a closed stream must not keep the pipes from draining
        print(text, end="", file=sys.stderr, flush=True)
