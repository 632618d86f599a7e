"""The settings of a case, and the runs of rlhf that it starts in the current folder."""

import contextlib
import gc
import json
import os
import subprocess
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, TypeVar

import torch

Json = dict[str, Any]
Value = TypeVar("Value")

THREADS = min(4, max(1, len(os.sched_getaffinity(0)) // 4))
PROGRAM = "case.rlhf"
RUN = Path("run")
INTERRUPTED_CODE = 130


class UnexpectedRun(Exception):
    """A run that ended otherwise than it should, or that recorded other data than it was given."""


@dataclass(frozen=True)
class Trial:
    rlhf: Path
    device: str
    # "real" or "tiny".
    size: str
    # The checks before a run would hide a faulty kernel behind its fallback.
    variables: dict[str, str] = field(default_factory=lambda: {"RLHF_DOCTOR": "off"})

    @property
    def torch_device(self) -> str:
        """The device of transformers, which cannot use a simulated GPU."""
        return self.device if torch.cuda.is_available() else "cpu"

    def sized(self, real: Value, tiny: Value) -> Value:
        return real if self.size == "real" else tiny

    def start(self, *words: str, log: IO[str] | None = None) -> subprocess.Popen[bytes]:
        free_cached_memory()
        command = [str(self.rlhf), "run", *words, f"--device={self.device}", f"--threads={THREADS}"]
        print("$ rlhf", *command[1:], flush=True)
        return subprocess.Popen(command, env=os.environ | self.variables, stdout=log, stderr=log)

    def run(self, *words: str) -> None:
        expect_exit(self.start(*words), 0)


def write_program(text: str, rows: Iterable[Json]) -> None:
    Path(PROGRAM).write_text(text)
    write_rows(rows)


def write_rows(rows: Iterable[Json]) -> None:
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def free_cached_memory() -> None:
    gc.collect()
    torch.cuda.empty_cache()


def expect_exit(process: subprocess.Popen[bytes], code: int) -> None:
    if process.wait() != code:
        raise UnexpectedRun(f"rlhf exited with {process.returncode}, and not with {code}")


def logged_steps() -> list[Json]:
    """The iterations that the run has logged so far. It may be in the middle of a line."""
    file = RUN / "metrics.jsonl"
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return [report for report in map(json.loads, lines) if report["kind"] == "step"]


def latest_iteration() -> int:
    return max((step["iteration"] for step in logged_steps()), default=0)


def await_iteration(process: subprocess.Popen[bytes], iteration: int) -> None:
    while latest_iteration() < iteration:
        if process.poll() is not None:
            raise UnexpectedRun(f"rlhf exited with {process.returncode} before iteration {iteration}")
        time.sleep(0.01)


def descendants(pid: int) -> list[int]:
    parents = {other: int(fields[1]) for other in all_processes() if (fields := process_fields(other))}
    family = [pid]
    for member in family:
        family.extend(child for child, parent in parents.items() if parent == member)
    return family[1:]


def all_processes() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def process_fields(pid: int) -> list[str]:
    """The fields of /proc/PID/stat from the state on. There are none if the process has ended."""
    with contextlib.suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return fields if fields[:1] != ["Z"] else []
    return []


class Record:
    """The batch that a run has recorded under `--inspect`."""

    def __init__(self, run: Path = RUN) -> None:
        [file] = run.glob("inspect-*.json")
        content = json.loads(file.read_text())
        self.responses: dict[str, list[Json]] = {call["name"]: call["responses"] for call in content["rollouts"]}
        self.values: Json = {value["name"]: value["value"] for value in content["values"]}

    def per_token(self, name: str, responses: Iterable[Json]) -> torch.Tensor:
        """A value of the program at the tokens of these responses, [tokens]. A value that is null becomes NaN."""
        numbers = []
        for response in responses:
            nested = self.values[name]
            for index in response["index"]:
                nested = nested[index]
            numbers += [torch.nan if number is None else float(number) for number in nested]
        return torch.tensor(numbers)
