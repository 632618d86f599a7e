"""What the comparisons of bench/run share: running a side, keeping its result, and medians with their ranges."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import IO, Any

ROOT = Path(__file__).resolve().parents[2]
CACHE = ROOT / ".cache" / "bench"
# CPU threads of each side of a comparison.
THREADS = 2
RESULTS_HELP = "folder that keeps each finished measurement; name that of an interrupted run to continue it"

Json = dict[str, Any]


@dataclass(frozen=True)
class Spread:
    """A median with its range."""

    middle: float
    low: float
    high: float

    @staticmethod
    def of(values: Sequence[float]) -> "Spread":
        return Spread(median(values), min(values), max(values))

    def __truediv__(self, other: "Spread") -> "Spread":
        """The ratio of the medians. Its range is that of any one value over any other."""
        return Spread(self.middle / other.middle, self.low / other.high, self.high / other.low)

    def __format__(self, spec: str) -> str:
        return f"{self.middle:{spec}} ({self.low:{spec}} to {self.high:{spec}})"


class RunFailed(SystemExit):
    """A run that ended early, or did other work than its job's. Unless it is caught, the script exits with its message."""


class Results:
    """A folder with one JSON file for each finished measurement."""

    def __init__(self, folder: Path | None) -> None:
        self.folder = folder or CACHE / time.strftime("%Y%m%d-%H%M%S")
        self.folder.mkdir(parents=True, exist_ok=True)
        say(f"results go to {self.folder}")

    def get(self, name: str, settings: Json, measure: Callable[[], Json]) -> Json:
        """Measures, unless the folder has a result of this name with the same settings."""
        file = self.folder / f"{name.replace(' ', '-')}.json"
        if file.exists() and (kept := json.loads(file.read_text()))["settings"] == settings:
            say(f"{name}: kept from {kept['measured']}")
            return dict(kept["result"])
        say(f"{name}: running")
        result = measure()
        partial = file.with_suffix(".partial")
        partial.write_text(json.dumps({"settings": settings, "measured": time.ctime(), "result": result}, indent=1))
        partial.replace(file)
        return result


class Child:
    """A process that prints events like those of `rlhf run --json`."""

    def __init__(self, command: Sequence[object], log: IO[str] | None = None) -> None:
        self.start = time.perf_counter()
        self.process = subprocess.Popen(
            [str(word) for word in command], cwd=ROOT, stdout=subprocess.PIPE, stderr=log, text=True
        )
        self.peak_gb = 0.0

    def close(self) -> None:
        """Stops the process if it is still running."""
        self.process.terminate()
        self.process.communicate()

    def events(self) -> Iterator[Json]:
        """Iterations and evaluations as they end, each with `at`, the seconds since the start on this process's clock."""
        for text in self.process.stdout or []:
            at = time.perf_counter() - self.start
            try:
                event = json.loads(text)
            except ValueError:
                continue
            if isinstance(event, dict) and event.get("event") in ("iteration", "eval"):
                yield event | {"at": at}
        # Unlike wait(), wait4 returns the peak memory of the process and of those it waited for.
        _, status, usage = os.wait4(self.process.pid, 0)
        self.process.returncode = os.waitstatus_to_exitcode(status)
        if status != 0:
            raise RunFailed(f"the run ended with status {self.process.returncode}")
        self.peak_gb = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024) / 1e9


@contextmanager
def scratch() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="rlhf-bench-") as folder:
        yield Path(folder)


def rlhf_run(program: Path, params: Json, flags: Json) -> Child:
    return Child(rlhf_command(program, params, flags))


def rlhf_command(program: Path, params: Json, flags: Json) -> list[str]:
    """The command that runs a program, with `$RLHF` if that is set."""
    command = [os.environ.get("RLHF", ROOT / "rlhf"), "run", program, "--json", "--quiet", "--no-save"]
    command += [f"{name}={value}" for name, value in params.items()]
    return [*map(str, command), *(f"--{name}={value}" for name, value in flags.items())]


def absolute(path: str) -> Path:
    return Path(path).resolve()


def write_rows(file: Path, rows: Iterable[Json]) -> Path:
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


def expect(what: str, found: object, expected: object) -> None:
    """Stops the comparison if a side did other work than the job's."""
    if found != expected:
        raise RunFailed(f"{what}: {found} instead of {expected}, so the figures would not be comparable")


def print_table(rows: Sequence[Sequence[object]]) -> None:
    """Markdown, aligned for a terminal. The first row is the heading."""
    cells = [[str(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    cells.insert(1, ["-" * width for width in widths])
    print()
    for row in cells:
        print("|", " | ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)), "|")


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
