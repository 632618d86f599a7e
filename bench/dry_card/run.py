"""Runs a job on the dry card and collects what it leaves."""

import json
import math
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import NormalDist

from .cards import CARDS
from .jobs import HostWork, Job
from .log import RankLog, read_logs
from .models import Json, read_json, response_tokens, write_model

# Compiling the kernels takes about 10 s, which is 2 % of this.
SHORT_ITERATION_SECONDS = 500


@dataclass(frozen=True)
class Forecast:
    """The memory that the planner expects one rank to need."""

    total: int
    in_allocator: int
    largest_call: str


@dataclass(frozen=True)
class OnlyRank:
    """The counts of a rank under `--only-rank`, and its plan's forecast."""

    rank: int
    forecast_seconds: float
    """Estimated seconds of one iteration on the real cluster."""
    counts: Json
    """Its `ranks/N.counts.json`; empty if it did not get that far."""


@dataclass(frozen=True)
class HostUsage:
    exposed_seconds: float
    """The host's work in an iteration that the GPU would wait for."""
    share: float
    """Those seconds as a fraction of the forecast."""
    memory: int
    """An upper bound: the peak of the resident bytes plus that of the untouched ones."""
    micro_batches: float
    work: HostWork


@dataclass(frozen=True)
class Outcome:
    exit_code: int
    output: str
    """What `rlhf run` printed."""
    wall_seconds: float
    sampled_tokens: list[int]
    """One entry for each iteration that finished."""
    ranks: list[RankLog]
    forecasts: dict[int, Forecast]
    """By rank."""
    only_rank: OnlyRank | None = None
    trained_tokens: int = 0
    """The most that `train policy` has computed in an iteration."""

    def forecast_error(self, rank: RankLog) -> float | None:
        """By how much the forecast exceeds the allocator's peak, as a fraction of the peak."""
        if rank.gpu not in self.forecasts or rank.root.peak_allocated == 0:
            return None
        return self.forecasts[rank.gpu].in_allocator / rank.root.peak_allocated - 1

    def host_usage(self) -> HostUsage | None:
        """None unless a rank ran alone to its end."""
        iteration = self.ranks[0].root.child("iteration") if self.ranks else None
        if self.exit_code != 0 or not (self.only_rank and self.only_rank.counts and iteration):
            return None
        seconds = iteration.exposed_seconds / iteration.occurrences
        memory = self.only_rank.counts["peak_memory"] + self.ranks[0].untouched_host_bytes

        calls = [counts for call, counts in self.only_rank.counts["calls"].items() if call != "start"]
        passes, sent, decoded = (
            sum(counts[field] for counts in calls) for field in ("micro_batches", "value_bytes", "text_tokens")
        )
        work = HostWork(*(n / iteration.occurrences for n in (iteration.launches, iteration.syncs, sent, decoded)))
        return HostUsage(
            seconds, seconds / self.only_rank.forecast_seconds, memory, passes / iteration.occurrences, work
        )


def run(job: Job, folder: Path) -> Outcome:
    """Runs all ranks of a job on one machine, with its models, data, logs and run directory in the empty `folder`."""
    flags = list(job.flags)
    if job.gpus > 1 and not job.is_plain and not any(flag.startswith(("--layout", "--ranks")) for flag in job.flags):
        flags += ["--ranks", str(job.gpus)]
    if job.host_memory_gb:
        host = folder / "host.toml"
        kind = CARDS[job.card].kind
        host.write_text(f'kind = "{kind}"\ndevices = {job.gpus}\nhost_memory_gb = {job.host_memory_gb}\n')
        flags += ["--on", str(host)]

    words = write_inputs(job, folder) + flags
    if job.branch_params:
        parent = launch(replace(job, iterations=1), folder, words, folder / "parent")
        if parent.exit_code != 0:
            return parent
        words = [f"--from={folder}/parent/run", *(f"{name}={value}" for name, value in job.branch_params.items())]
        job = replace(job, iterations=1 + job.iterations)
    return launch(job, folder, [*words, "--no-save"], folder)


def run_alone(job: Job, folder: Path) -> Iterator[Outcome]:
    """Plans a job for its machines, and runs some of its ranks, one after the other. The job's flags are the planner's."""
    words, plan = write_inputs(job, folder), folder / "plan.rlhf"
    kind = CARDS[job.card].kind
    command = [os.environ["RLHF"], "plan", *words, "--on", f"{job.nodes}x{job.gpus}:{kind}", "-o", str(plan), "--json"]
    command += ["--response-tokens", str(round(mean_tokens(job))), *job.flags]
    planned = subprocess.run(command, capture_output=True, text=True, check=False)
    if planned.returncode != 0:
        raise ValueError(f"`rlhf plan` exited with {planned.returncode}: {planned.stderr}")

    forecast = json.loads(planned.stdout)
    for rank in (rank + job.nodes * job.gpus if rank < 0 else rank for rank in job.only_ranks):
        own = folder / f"rank-{rank}"
        # With one thread, all of the host's work is in the time of the thread that drives the GPU.
        alone = [*words, "--plan", str(plan), "--only-rank", str(rank), "--threads", "1"]
        kernels = compiled_kernels()
        outcome = launch(job, folder, alone, own)
        # A machine compiles a kernel once. In a short iteration, those seconds would pass for the host's usual work.
        if compiled_kernels() != kernels and forecast["seconds"] < SHORT_ITERATION_SECONDS:
            shutil.rmtree(own)
            outcome = launch(job, folder, alone, own)

        counts = own / f"run/ranks/{rank}.counts.json"
        yield replace(
            outcome,
            output=outcome.output if outcome.exit_code != 0 else forecast["place"],
            ranks=[replace(log, gpu=rank) for log in outcome.ranks],
            only_rank=OnlyRank(rank, forecast["seconds"], read_json(counts) if counts.is_file() else {}),
        )


def compiled_kernels() -> set[Path]:
    return set(Path(os.environ["RLHF_KERNELS"]).glob("*"))


def write_inputs(job: Job, folder: Path) -> list[str]:
    """Writes the job's models and data. Returns its program and params, as `rlhf` takes them."""
    models = {param: folder / "models" / param for param in job.models}
    for param, path in models.items():
        write_model(job.models[param], job.layers, path, Path(os.environ["RLHF_DRY_BUILD"], "shapes"))
    program = job.program
    if job.data:
        job.data(folder)
        program = shutil.copy(program, folder)
    sources = {name: folder / path for name, path in job.sources.items()}
    return [str(program), *(f"{name}={value}" for name, value in (job.params | models | sources).items())]


def launch(job: Job, inputs: Path, words: list[str], outputs: Path) -> Outcome:
    """One `rlhf run` with these arguments. The logs and the run directory are made in `outputs`."""
    logs, out = outputs / "logs", outputs / "run"
    logs.mkdir(parents=True)
    command = [
        os.environ["RLHF"],
        "run",
        *words,
        *([] if job.is_plain else ["--device", "cuda"]),
        "--iterations",
        str(job.iterations),
        "--out",
        str(out),
    ]

    variables = environment(job, Path(os.environ["RLHF_DRY_BUILD"]), logs)
    variables |= response_tokens(inputs / "models" / next(iter(job.models)), job.answers)
    start = time.monotonic()
    process = subprocess.run(
        command, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    seconds = time.monotonic() - start

    steps = read_steps(out)
    sampled = [step["sampled_tokens"] for step in steps]
    trained = [step["tokens"]["train policy"]["computed"] for step in steps if "train policy" in step.get("tokens", {})]
    outcome = Outcome(process.returncode, process.stdout, seconds, sampled, read_logs(logs), read_forecasts(out))
    return replace(outcome, trained_tokens=max(trained, default=0))


def mean_tokens(job: Job) -> float:
    """The mean of the card's log-normal lengths (σ = 1) after truncation at the job's param `limit`, if it sets one."""
    if "limit" not in job.params:
        return job.mean_length
    limit, below = int(job.params["limit"]), NormalDist().cdf
    ratio = math.log(limit / job.mean_length)
    return job.mean_length * below(ratio - 0.5) + limit * (1 - below(ratio + 0.5))


def environment(job: Job, build: Path, logs: Path) -> dict[str, str]:
    """This process's environment, with the dry card in the place of any other GPU."""
    replaced = ("RLHF_CUDA", "RLHF_DEVICE", "CUDA_VISIBLE_DEVICES")
    inherited = {name: value for name, value in os.environ.items() if name not in replaced}
    card = replace(CARDS[job.card], capability=job.capability or CARDS[job.card].capability)
    return (
        inherited
        | card.environment()
        | {
            "LIBTORCH": str(build / "torch"),
            # Only the probe of the GPUs takes this driver: ranks search LIBTORCH's folders first.
            "LD_LIBRARY_PATH": os.pathsep.join(
                filter(None, [str(build / "probed"), os.environ.get("LD_LIBRARY_PATH")])
            ),
            # The card computes nothing, so every kernel would fail its check.
            "RLHF_DOCTOR": "off",
            "RLHF_ALL_REDUCE": job.all_reduce,
            "RLHF_DRY_GPUS": str(job.gpus),
            "RLHF_DRY_LOG": str(logs),
            "RLHF_DRY_MEAN_LENGTH": str(job.mean_length),
        }
    )


def read_steps(out: Path) -> list[Json]:
    path = out / "metrics.jsonl"
    reports = map(json.loads, path.read_text().splitlines() if path.is_file() else [])
    return [report for report in reports if report["kind"] == "step"]


def read_forecasts(out: Path) -> dict[int, Forecast]:
    path = out / "forecast.json"
    forecasts = {}
    for held in read_json(path)["memory"] if path.is_file() else []:
        total = sum(held[part] for part in ("weights", "gradients", "optimizer", "activations"))
        for rank in range(held["first"], held["first"] + held["count"]):
            forecasts[rank] = Forecast(total, total - held["overhead"], held["largest"])
    return forecasts
