"""Measures the CPU time of `rlhf plan` for jobs on 1 to 512 GPUs, and the forecast time of the plan that it finds.

With --against, another executable plans each job too, for the same GPU memory. This one's cost model prices both plans.
"""

import argparse
import json
import resource
import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.common.measuring import ROOT

SHAPES = ROOT / "bench/dry_card/shapes"
GRPO = "grpo group=8"
PPO = "ppo task=sums held=none group=1"
LONG_TAIL = "limit=8192 --response-tokens 3000"


@dataclass(frozen=True)
class Job:
    program: str
    model: str
    settings: str
    nodes: int
    devices: int
    kind: str

    def __str__(self) -> str:
        lora = " with LoRA" if "lora=" in self.settings else ""
        return f"{self.program.split()[0]}{lora}, {self.model}, {self.cluster()}"

    def cluster(self) -> str:
        return f"{self.nodes}x{self.devices}:{self.kind}"


JOBS = [
    Job(GRPO, "Qwen3-1.7B", "batch=16 limit=1024", 1, 1, "rtx4090"),
    Job("sft", "Qwen2.5-32B", "lora=16 batch=16 limit=4096", 1, 7, "a100-40g"),
    Job("sft", "Llama-3-70B", "lora=16 batch=32 limit=2048", 1, 8, "h100-80g"),
    Job("dpo", "Qwen3-8B", "batch=64 limit=2048", 1, 8, "a100-80g"),
    Job(GRPO, "Qwen3-8B", "batch=64 limit=2048", 1, 8, "h100-80g"),
    Job("async_grpo group=8", "Qwen3-8B", f"batch=64 {LONG_TAIL}", 1, 8, "h100-80g"),
    Job(GRPO, "Qwen3-30B-A3B", f"batch=64 {LONG_TAIL}", 1, 8, "h100-80g"),
    Job(PPO, "Qwen3-8B", "batch=256 limit=1024", 1, 8, "a100-80g"),
    Job(PPO, "Llama-3-70B", "batch=256 limit=1024", 1, 8, "a100-40g"),
    Job(PPO, "Qwen2.5-32B", "batch=512 limit=1024", 4, 8, "a100-80g"),
    Job(GRPO, "Qwen3-30B-A3B", f"batch=256 {LONG_TAIL}", 8, 8, "h100-80g"),
    Job(GRPO, "Llama-3-70B", "batch=512 limit=4096", 16, 8, "h100-80g"),
    Job(PPO, "Llama-3-70B", "batch=2048 limit=2048", 64, 8, "h100-80g"),
    Job(GRPO, "Qwen3.5-397B-A17B", f"batch=512 {LONG_TAIL}", 64, 8, "h100-80g"),
]

Forecast = dict[str, Any]


def plan(rlhf: Path, job: Job, folder: Path, flags: list[str]) -> tuple[Forecast | None, float]:
    """The forecast, or None if the job does not fit, and the command's CPU seconds."""
    words = f"plan {job.program} base=./model {job.settings} --prompt-tokens 256 --no-scripts --json".split()
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run([str(rlhf), *words, *flags], cwd=folder, capture_output=True, text=True, check=False)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)

    if done.returncode != 0 and "P201" not in done.stdout + done.stderr:
        raise SystemExit(f"{job}: {done.stdout}{done.stderr}")
    seconds = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return json.loads(done.stdout) if done.returncode == 0 else None, seconds


def cells(forecast: Forecast | None, cpu_seconds: float) -> list[str]:
    return [f"{cpu_seconds:.2f}", f"{forecast['seconds']:.2f}" if forecast else "does not fit"]


def measure(job: Job, rlhf: Path, other: Path | None, folder: Path) -> list[str]:
    """The cells of a job's row."""
    (folder / "model").mkdir()
    shutil.copyfile(SHAPES / f"{job.model}.json", folder / "model/config.json")
    ours, cpu_seconds = plan(rlhf, job, folder, ["--on", job.cluster()])
    row = [str(job), *cells(ours, cpu_seconds)]
    if other is None:
        return row

    memory = f"memory_gb = {ours['device_memory'] / 1e9}\n" if ours else ""
    (folder / "cluster.toml").write_text(f'nodes = {job.nodes}\ndevices = {job.devices}\nkind = "{job.kind}"\n{memory}')
    theirs, cpu_seconds = plan(other, job, folder, ["--on", "cluster.toml"])
    if theirs:
        (folder / "other.rlhf").write_text(theirs["place"])
        theirs, _ = plan(rlhf, job, folder, ["--on", job.cluster(), "--plan", "other.rlhf"])
    ratio = f"{ours['seconds'] / theirs['seconds']:.3f}" if ours and theirs else ""
    return [*row, *cells(theirs, cpu_seconds), ratio]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rlhf", type=Path, required=True, help="the executable to measure")
    parser.add_argument("--against", type=Path, metavar="RLHF", help="an executable to compare it with")
    parser.add_argument("--only", default="", metavar="TEXT", help="only the jobs whose name contains this")
    options = parser.parse_args()
    other = options.against.resolve() if options.against else None

    header = ["job", "search, CPU s", "iteration, s"]
    if other:
        header += ["other's search", "other's iteration", "ratio of iterations"]
    print(f"| {' | '.join(header)} |\n{'|---' * len(header)}|")
    for job in JOBS:
        if options.only in str(job):
            with tempfile.TemporaryDirectory() as folder:
                print(f"| {' | '.join(measure(job, options.rlhf.resolve(), other, Path(folder)))} |", flush=True)


if __name__ == "__main__":
    main()
