"""Two CPU ranks of one thread, each pinned to its own core, so that an idle rank lends no time to the other."""

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import groupby, pairwise
from operator import itemgetter
from pathlib import Path

from bench.common.measuring import Json

from .cpu_quota import Cgroup, cgroup

RANKS = 2


@dataclass(frozen=True)
class CpuCluster:
    rlhf: Path
    cores: list[int]
    # A rank's share of its core. Below 1, each rank has a cgroup.
    share: float
    cgroups: list[Cgroup]

    def __str__(self) -> str:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
        names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
        quota = f", with {self.share} of a core each" if self.cgroups else ""
        return f"{RANKS} ranks on {len(set(self.cores))} cores of {next(names, os.uname().machine)}{quota}"

    def profile(self, folder: Path, words: Sequence[str]) -> Json:
        """The profile of a program's models and of the link between the ranks."""
        with self.launch(folder, ["profile", *words, "--output=profile.json"]) as lines:
            sys.stderr.writelines(lines)
        return dict(json.loads((folder / "profile.json").read_text()))

    def run(self, folder: Path, words: Sequence[str], iterations: int, variables: Sequence[str] = ()) -> Json:
        """Times iterations from one report to the next, which leaves out loading and the first iteration.

        One more iteration runs at the end, and is not timed. Where iterations overlap, every report but the last comes late, so the
        last interval is too short.
        """
        out = Path(tempfile.mkdtemp(dir=folder))
        flags = [f"--iterations={iterations + 1}", f"--out={out}", "--no-save", "--json", "--quiet"]
        with self.launch(folder, ["run", *words, *flags], variables) as lines:
            events = map(json.loads, lines)
            reports = [event | {"at": time.perf_counter()} for event in events if event["event"] == "iteration"]
        reports.pop()

        counts = [json.loads((out / "ranks" / f"{rank}.counts.json").read_text()) for rank in range(RANKS)]
        return {
            "seconds": [after["at"] - before["at"] for before, after in pairwise(reports)],
            "calls": [report["seconds"] for report in reports[1:]],
            "moved_bytes": reports[-1].get("moved_bytes", 0),
            "peak_bytes": [rank["peak_memory"] for rank in counts],
            "metrics": [report["metrics"] for report in reports],
            "responses": sampled_responses(out)[:-1],
        }

    @contextmanager
    def launch(self, folder: Path, words: Sequence[str], variables: Sequence[str] = ()) -> Iterator[Iterator[str]]:
        """Starts a task per rank, and gives the first one's output. A failure stops the benchmark."""
        port = free_port()
        environment = [
            f"RLHF_TASKS={RANKS}",
            f"RLHF_TASKS_HERE={RANKS}",
            f"RLHF_MEET=127.0.0.1:{port}",
            f"RLHF_JOB={port}",
            *variables,
        ]
        rlhf = [str(self.rlhf), *words, "--device=cpu", "--threads=1"]

        with ExitStack() as stack:
            log = stack.enter_context((folder / "tasks.log").open("w"))
            tasks = []
            for rank in range(RANKS):
                command = self.confined(rank, ["env", f"RLHF_TASK={rank}", *environment, *rlhf])
                output = log if rank else subprocess.PIPE
                task = stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=output, stderr=log, text=True))
                stack.callback(task.terminate)
                tasks.append(task)

            yield iter(tasks[0].stdout or [])
            if any(task.wait() for task in tasks):
                sys.exit(f"{' '.join(rlhf)}\n{(folder / 'tasks.log').read_text()}")

    def confined(self, rank: int, words: Sequence[str]) -> list[str]:
        """A command that runs on a rank's core. Under `chrt --batch`, gloo's thread does not preempt the one that woke it."""
        command = ["taskset", "--cpu-list", str(self.cores[rank]), "chrt", "--batch", "0", *words]
        return self.cgroups[rank].command(command) if self.cgroups else command


@contextmanager
def cpu_cluster(rlhf: Path, share: float) -> Iterator[CpuCluster]:
    """Chooses the cores, and limits each rank to a share of its own."""
    if sys.platform != "linux":
        sys.exit("pinning ranks to cores needs Linux; `--only ppo grpo bytes` does not")
    if share < 1 and os.geteuid() != 0:
        sys.exit("`--share` needs root")

    cores = physical_cores()
    with ExitStack() as stack:
        names = [f"rlhf-bench-{os.getpid()}-{rank}" for rank in range(RANKS)] if share < 1 else []
        cgroups = [stack.enter_context(cgroup(name)) for name in names]
        for group in cgroups:
            group.limit(share)
        yield CpuCluster(rlhf, [cores[rank % len(cores)] for rank in range(RANKS)], share, cgroups)


def physical_cores() -> list[int]:
    """One hardware thread of each core that this process may use."""
    by_siblings = {
        Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list").read_text(): cpu
        for cpu in sorted(os.sched_getaffinity(0))
    }
    return list(by_siblings.values())


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def sampled_responses(run: Path) -> list[list[str]]:
    """The responses of each iteration of a run."""
    with (run / "samples.jsonl").open() as lines:
        samples = sorted(map(json.loads, lines), key=itemgetter("iteration", "row", "sample"))
    return [[sample["response"] for sample in group] for _, group in groupby(samples, itemgetter("iteration"))]
