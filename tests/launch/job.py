"""The job that every launcher starts, and the checks of its run directory."""

import contextlib
import json
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from compare import assert_identical, read_metrics, read_samples, weight_files
from files import FIXTURES, data_sets, write_checkpoint
from network import Command, Machine, Network

HERE = Path(__file__).resolve().parent
RECOVERY_SECONDS = 180
HANG_SECONDS = 300
SHORT = ["sums.rlhf", "--threads=1"]
LONG = [*SHORT, "length=45"]
RUN = "run"
REFERENCE_LOCK = threading.Lock()


def wait_for(event: str, condition: Callable[[], object], seconds: int = HANG_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"waited {seconds} s in vain for {event}"
        time.sleep(0.5)


def assert_exits(process: subprocess.Popen[bytes], expected: int = 0) -> None:
    code = process.wait(HANG_SECONDS)
    assert code == expected, f"exit code {code}, expected {expected}"


@dataclass
class Job:
    """One scenario's machines and files. Runs that meet faults are `LONG`, have two ranks, and write to `RUN`."""

    rlhf: Path
    stand_in: Path
    network: Network

    @property
    def folder(self) -> Path:
        return self.network.folder

    @property
    def log(self) -> Path:
        return self.folder / "job.log"

    def report(self, result: str) -> None:
        print(f"{self.folder.name}: {result}\n", end="", flush=True)

    def write_files(self) -> None:
        write_checkpoint(FIXTURES / "llama-tied-gqa", self.folder / "model", {})
        for name in ("sums.rlhf", "reward.py"):
            shutil.copy(HERE / name, self.folder)
        for name, rows in data_sets({}).items():
            lines = [json.dumps({"question": row["question"]}) + "\n" for row in rows]
            (self.folder / f"{name}.jsonl").write_text("".join(lines))

    def add_gpus(self, count: int) -> None:
        # The stand-in's NCCL connects ranks through shared memory.
        (self.folder / "shm").mkdir()
        for machine in self.network.machines:
            machine.run(["mount", "--bind", "shm", "/dev/shm"])
            machine.environment |= {"RLHF_CUDA": str(self.stand_in), "RLHF_GPU_COUNT": str(count)}

    def run_reference(self, arguments: Command) -> None:
        """Links `reference` to a run on one machine, without a launcher or a fault. Scenarios share these runs."""
        reference = self.folder.parent / "references" / " ".join(map(str, arguments))
        with REFERENCE_LOCK:
            if not reference.exists():
                self.network.machines[0].run([self.rlhf, "run", *arguments, f"--out={reference}"])
        (self.folder / "reference").symlink_to(reference)

        norms = [value for key, value in read_metrics(reference).items() if key[2] == "policy.grad_norm"]
        assert any(norms) and weight_files(reference), "the reference run has trained nothing"

    def prepare_for_faults(self) -> None:
        self.run_reference([*LONG, "--ranks=2"])
        (self.folder / "paced").touch()

    def end_faults(self) -> None:
        (self.folder / "paced").unlink()

    def assert_complete(self, run: str, ranks: int) -> None:
        manifest = json.loads((self.folder / run / "manifest.json").read_text())
        assert manifest["outcome"]["completed"], f"{run} is not complete"
        logged = {int(log.stem) for log in (self.folder / run).glob("ranks/*.log")}
        assert logged | {0} == set(range(ranks)), f"{run} has logs of the ranks {logged}, expected {ranks} ranks"

    def assert_same_weights(self, run: str = RUN, ranks: int = 2) -> None:
        self.assert_complete(run, ranks)
        assert_identical(self.folder / "reference", self.folder / run)
        self.report(f"{run} has the weights, metrics and samples of an unbroken run on one machine")

    def assert_same_responses(self, run: str, ranks: int) -> None:
        """For a plan that differs from the reference's, and so rounds differently."""
        self.assert_complete(run, ranks)
        assert read_samples(self.folder / run) == read_samples(self.folder / "reference"), f"{run} has other responses"
        self.report(f"{run} has {ranks} ranks, and the responses of a run on one machine")

    def default_run(self) -> str:
        """The directory of the only run that had no `--out`."""
        [run] = self.folder.glob("runs/sums-job-*")
        return f"runs/{run.name}"

    def steps(self) -> list[str]:
        try:
            lines = (self.folder / RUN / "metrics.jsonl").read_text().splitlines()
        except FileNotFoundError:
            return []
        return [line for line in lines if '"kind":"step"' in line]

    def saved_iteration(self) -> int:
        try:
            return int(json.loads((self.folder / RUN / "resume-state/state.json").read_text())["iteration"])
        except FileNotFoundError:
            return 0

    def assert_all_saved(self) -> None:
        assert self.saved_iteration() == len(self.steps()), f"saved {self.saved_iteration()} of {len(self.steps())}"

    def wait_for_training(self, seconds: int = HANG_SECONDS) -> None:
        # One more iteration may have been on its way to the file.
        before = len(self.steps())
        wait_for("two iterations", lambda: len(self.steps()) >= before + 2, seconds)

    def find_task(self, variable: str) -> tuple[Machine, int]:
        """The machine and the id of the `rlhf` that has a variable such as `RANK=1`."""
        [task] = [
            (machine, pid)
            for machine in self.network.machines
            for pid, environment in machine.processes("rlhf").items()
            if variable in environment
        ]
        return task

    def lose_machine(
        self, variable: str, replace: Callable[[], object] = lambda: None, limit: int = RECOVERY_SECONDS
    ) -> None:
        with self.recovery_from(f"the loss of the machine with {variable}", limit):
            machine, _ = self.find_task(variable)
            self.network.lose(machine)
            replace()

    def break_link(self) -> None:
        with self.recovery_from("the link between its machines broke", HANG_SECONDS):
            self.network.separate(*(machine for machine in self.network.machines if machine.processes("rlhf-rank")))

    @contextlib.contextmanager
    def recovery_from(self, fault: str, limit: int) -> Iterator[None]:
        """Lets a fault happen between two saves. Within `limit` seconds, the run must resume and pass that point."""
        wait_for("an iteration after a save", lambda: 0 < self.saved_iteration() < len(self.steps()))
        first_step = self.steps()[0]

        start = time.monotonic()
        yield
        self.end_faults()
        self.wait_for_training(limit)
        self.report(f"training again {time.monotonic() - start:.0f} s after {fault}")

        # A step's line includes its duration, which a second run would not repeat.
        assert self.steps()[0] == first_step, "the run began again instead of resuming"
