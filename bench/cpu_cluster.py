"""Two machines of two CPU ranks on one host: network namespaces with a limited link, and a CPU quota per rank."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import count, groupby, pairwise
from operator import itemgetter
from pathlib import Path

from cpu_quota import Cgroup, cgroup
from measuring import ROOT, Json

sys.path.append(str(ROOT / "tests" / "launch"))
from network import Network

MACHINES = 2
LOCAL_RANKS = 2
RANKS = MACHINES * LOCAL_RANKS
# The part of a core that the quotas of several ranks may fill.
CORE_LOAD = 0.5
DROPPED_ITERATIONS = 2
# A rank's share of a core while nothing is timed. With more, ranks could starve this process, which sets their quota.
UNTIMED_SHARE = 0.2
# Prints the share of a core that a busy process gets.
SPIN = """
import time
wall, cpu = time.monotonic(), time.process_time()
while time.monotonic() < wall + 1: pass
print((time.process_time() - cpu) / (time.monotonic() - wall))
"""


@dataclass(frozen=True)
class CpuCluster:
    rlhf: Path
    network: Network
    cgroups: list[Cgroup]
    # A rank's share of a core.
    share: float
    ports: Iterator[int] = field(default_factory=lambda: count(20_000))

    def limit_link(self, megabits: int) -> None:
        for machine in self.network.machines:
            machine.run(f"tc qdisc replace dev eth0 root tbf rate {megabits}mbit burst 80k limit 8m".split())

    def limit_cpus(self, share: float) -> None:
        for group in self.cgroups:
            group.limit(share)

    def confined(self, rank: int, words: Sequence[str]) -> list[str]:
        """A command that runs with a rank's quota.

        A quota inflates the time of every message. It does so least if ranks stay on few cores, and if gloo's thread does not preempt
        the one that woke it.
        """
        cores = sorted(os.sched_getaffinity(0))
        ranks_per_core = max(1, int(CORE_LOAD / self.share))
        core = cores[rank // ranks_per_core % len(cores)]
        return self.cgroups[rank].command(["taskset", "--cpu-list", str(core), "chrt", "--batch", "0", *words])

    def obtained_shares(self) -> list[float]:
        """The share of a core that each rank's cgroup gets while all are busy."""
        self.limit_cpus(self.share)
        commands = [self.confined(rank, [sys.executable, "-S", "-c", SPIN]) for rank in range(RANKS)]
        spinners = [subprocess.Popen(command, stdout=subprocess.PIPE) for command in commands]
        return [float(spinner.communicate()[0]) for spinner in spinners]

    def profile(self, folder: Path, words: Sequence[str]) -> Json:
        """The profile of a program's models and of both links."""
        self.limit_cpus(self.share)
        with self.launch(folder, ["profile", *words, "--output=profile.json"]) as lines:
            sys.stderr.writelines(lines)
        return dict(json.loads((folder / "profile.json").read_text()))

    def run(self, folder: Path, words: Sequence[str], timed: int, variables: Sequence[str] = ()) -> Json:
        """Times iterations from one report to the next. One more follows, so that each has a successor to overlap."""
        last = DROPPED_ITERATIONS + timed
        out = Path(tempfile.mkdtemp(dir=folder))
        flags = [f"--iterations={last + 1}", f"--out={out}", "--no-save", "--json", "--quiet"]
        reports = []

        self.limit_cpus(max(self.share, UNTIMED_SHARE))
        with self.launch(folder, ["run", *words, *flags], variables) as lines:
            for event in map(json.loads, lines):
                if event["event"] != "iteration":
                    continue
                event["at"] = time.perf_counter()
                event["sent"] = sum(machine.sent_bytes() for machine in self.network.machines)
                reports.append(event)
                if len(reports) in (1, last):
                    self.limit_cpus(self.share if len(reports) == 1 else max(self.share, UNTIMED_SHARE))

        marks = reports[DROPPED_ITERATIONS - 1 : last]
        return {
            "seconds": [after["at"] - before["at"] for before, after in pairwise(marks)],
            "link_bytes": (marks[-1]["sent"] - marks[0]["sent"]) / timed,
            "moved_bytes": marks[-1].get("moved_bytes", 0),
            "calls": [report["seconds"] for report in marks[1:]],
            "metrics": [report["metrics"] for report in reports],
            "responses": sampled_responses(out),
        }

    @contextmanager
    def launch(self, folder: Path, words: Sequence[str], variables: Sequence[str] = ()) -> Iterator[Iterator[str]]:
        """Starts a task per rank, and gives the first one's output. A failure stops the benchmark."""
        port = next(self.ports)
        environment = [
            f"RLHF_TASKS={RANKS}",
            f"RLHF_TASKS_HERE={LOCAL_RANKS}",
            f"RLHF_MACHINES={MACHINES}",
            f"RLHF_MEET={self.network.machines[0].address}:{port}",
            f"RLHF_JOB={port}",
            *variables,
        ]
        rlhf = [str(self.rlhf), *words, "--device=cpu", "--threads=1"]

        tasks = []
        with (folder / "tasks.log").open("w") as log:
            for task in range(RANKS):
                machine = self.network.machines[task // LOCAL_RANKS]
                command = machine.command(["env", f"--chdir={folder}", f"RLHF_TASK={task}", *environment, *rlhf])
                output = log if task else subprocess.PIPE
                tasks.append(
                    subprocess.Popen(
                        self.confined(task, command), env=machine.environment, stdout=output, stderr=log, text=True
                    )
                )

        yield iter(tasks[0].stdout or [])
        if any(process.wait() for process in tasks):
            sys.exit(f"{' '.join(rlhf)}\n{(folder / 'tasks.log').read_text()}")


@contextmanager
def cpu_cluster(rlhf: Path, folder: Path, share: float) -> Iterator[CpuCluster]:
    """Creates the cluster, and removes it with all of its processes."""
    if os.geteuid() != 0:
        sys.exit("network namespaces and cgroups need root; `--only ppo`, `grpo` and `bytes` do not")

    with ExitStack() as stack:
        names = (f"rlhf-bench-{os.getpid()}-{rank}" for rank in range(RANKS))
        cgroups = [stack.enter_context(cgroup(name)) for name in names]
        yield CpuCluster(rlhf, stack.enter_context(Network(folder, MACHINES)), cgroups, share)


def sampled_responses(run: Path) -> list[list[str]]:
    """The responses of each iteration of a run."""
    with (run / "samples.jsonl").open() as lines:
        samples = sorted(map(json.loads, lines), key=itemgetter("iteration", "row", "sample"))
    return [[sample["response"] for sample in group] for _, group in groupby(samples, itemgetter("iteration"))]
