"""TRL's side of a job: trials of its settings, a timed run of the fastest, and the checks that it did rlhf's work."""

import json
import math
import sys
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from bench.common.measuring import ROOT, Json, Results, RunFailed, expect, scratch
from bench.common.mkl import fastest_mkl_variables

from .checkpoints import teacher_of, write_reward_model
from .jobs import BETA, Job
from .limits import Sizes
from .processes import run_side
from .rows import prompt_tokens, rows_of
from .trl_variants import Batching, Sampler, batchings_of, samplers_of

PPO_PYTHON = ROOT / ".cache/trl-ppo/bin/python"
VLLM = ROOT / ".cache/engines/vllm"
VARIABLES = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "DO_NOT_TRACK": "1"}
# Those of rlhf's ranks, which save TRL as many page faults.
MALLOC_VARIABLES = {
    "MALLOC_MMAP_THRESHOLD_": "4000000000",
    "MALLOC_TRIM_THRESHOLD_": "8000000000",
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}
# As in tests/engines.
VLLM_VARIABLES = {
    "TORCHDYNAMO_DISABLE": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_TARGET_DEVICE": "cpu",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_LOGGING_STREAM": "ext://sys.stderr",
    "VLLM_CACHE_ROOT": str(VLLM / "cache"),
    "VLLM_CONFIG_ROOT": str(VLLM / "cache"),
}
# Relative, for the first loss and gradient norm.
TOLERANCE = 1e-3
WARM_UP_SHARE = 1 / 8


@dataclass(frozen=True)
class Peer:
    job: Job
    model: Path
    # The steps of rlhf's run, which TRL repeats.
    ours: list[Json]
    results: Results

    def at_its_best(self, trial_share: float) -> Json:
        """The timed run of the fastest settings, which it names as `variant`. Its `trials` tell how the others did."""
        sampler, batching, trials = self.screen(trial_share)
        lengths = [self.shortened(WARM_UP_SHARE), *(step["lengths"] for step in self.ours[1:])]
        run = self.run("TRL", sampler, batching, lengths)
        variant = self.describe(sampler, batching)
        return run | {"variant": variant, "trials": trials}

    def screen(self, share: float) -> tuple[Sampler, Batching, list[str]]:
        """Sampling and training are timed apart, so one step is the trial of both a sampler and a batching."""
        samplers = samplers_of(self.job)
        batchings = batchings_of(self.job)
        default_sampler = samplers[0]
        default_batching = batchings[0]
        if len(samplers) == len(batchings) == 1:
            return default_sampler, default_batching, []

        # Long prompts are shortened as responses are.
        job = replace(self.job, system=int(share * self.job.system), document=int(share * self.job.document))
        trial = replace(self, job=job)
        sampling: dict[Sampler, float] = {}
        training: dict[Batching, float] = {}
        failures = []
        while samplers or batchings:
            sampler = samplers.pop(0) if samplers else default_sampler
            batching = batchings.pop(0) if batchings else default_batching
            try:
                step = trial.run(f"trial {sampler} {batching}", sampler, batching, [self.shortened(share)])["steps"][0]
            except RunFailed as failure:
                failures.append(f"{self.describe(sampler, batching)} failed: {failure}")
                if sampler != default_sampler and batching not in training:
                    batchings.insert(0, batching)
                continue
            sampling.setdefault(sampler, step["sampling"])
            training.setdefault(batching, step["seconds"] - step["sampling"])

        if not training:
            raise RunFailed("; ".join(failures))
        notes = [f"{name} {seconds:.1f} s" for name, seconds in [*sampling.items(), *training.items()] if seconds]
        return min(sampling, key=sampling.__getitem__), min(training, key=training.__getitem__), notes + failures

    def describe(self, sampler: Sampler, batching: Batching) -> str:
        return f"{sampler}, {batching}" if self.job.is_sampled else str(batching)

    def shortened(self, share: float) -> list[int]:
        """A share of each length in the first timed step. Responses from the data stay whole."""
        return [math.ceil(share * length) if self.job.is_sampled else length for length in self.ours[1]["lengths"]]

    def run(self, name: str, sampler: Sampler, batching: Batching, lengths: list[list[int]]) -> Json:
        """Runs one step for each list of lengths, unless the results have that run."""
        settings = {
            "job": asdict(self.job),
            "model": str(self.model),
            "sampler": sampler,
            "batching": asdict(batching),
            "lengths": lengths,
            "mkl_variables": fastest_mkl_variables(),
        }
        run = self.results.get(f"everyday {self.job.name} {name}", settings, lambda: self.measure(settings))
        self.verify(run["steps"], lengths)
        return run

    def measure(self, settings: Json) -> Json:
        python = PPO_PYTHON if self.job.algorithm == "ppo" else sys.executable
        variables = VARIABLES | MALLOC_VARIABLES | settings["mkl_variables"]
        paths = [ROOT]
        # TRL imports vLLM wherever it finds it, which would add to the memory of the other samplers.
        if settings["sampler"] == "vLLM":
            variables |= VLLM_VARIABLES
            paths += [ROOT / "tests/engines/vllm_site", *VLLM.glob("lib/python3.*/site-packages")]
        variables["PYTHONPATH"] = ":".join(map(str, paths))

        with scratch() as folder:
            if self.job.algorithm == "ppo":
                write_reward_model(self.model, folder / "judge")
            if self.job.algorithm == "distill":
                settings = settings | {"teacher": str(teacher_of(self.job, self.model, folder))}
            command = ["env", *map("=".join, variables.items()), python, "-m", "bench.trl_side.everyday"]
            events, peak_gb = run_side([*command, json.dumps(settings), folder], folder / "log")
        return {"steps": [event | {"seconds": event["elapsed"]} for event in events], "peak_gb": peak_gb}

    def verify(self, steps: list[Json], lengths: list[list[int]]) -> None:
        job = self.job
        prompts = job.group * sum(len(prompt_tokens(self.model, row["prompt"])) for row in rows_of(job, self.model))
        expect("TRL's tokens", [step["tokens"] for step in steps], [prompts + sum(step) for step in lengths])

        for step in steps:
            expect("TRL's updates in a step", step["updates"], 1)
            expect("TRL's reference pass", step["has_reference"], job.algorithm in BETA)
            expect("TRL's adapter parameters", step["adapters"], Sizes.of(job, self.model).adapters)

        # DPO's first loss is always ln 2, so only its gradient depends on the tokens.
        for metric in [] if job.is_sampled else ["loss", "grad_norm"]:
            if not math.isclose(steps[0][metric], self.ours[0][metric], rel_tol=TOLERANCE):
                raise RunFailed(f"its first {metric} is {steps[0][metric]}, and rlhf's {self.ours[0][metric]}")
