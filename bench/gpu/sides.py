"""One run of a job, by rlhf or by TRL, and its figures."""

import json
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import median

from bench.common.measuring import ROOT, Child, Json, RunFailed, expect, rlhf_command, say, scratch, write_rows
from bench.dry_card.run import read_forecasts

from .jobs import JOBS, LORA_RANK, Job, ensure_model, rows_of
from .trace import Trace

# The options of TRL that a variant can combine.
TRL_OPTIONS: dict[str, Json] = {
    "liger": {"use_liger_kernel": True},
    "compile": {"torch_compile": True},
    "static": {"cache_implementation": "static"},
    "batching": {"use_transformers_continuous_batching": True},
}


@dataclass(frozen=True)
class Bench:
    """The settings that all runs of a comparison share."""

    # The folder that keeps the checkpoints.
    models: Path
    device: str
    # "real" or "tiny".
    size: str
    # Replaces the steps of every job.
    steps: int | None = None

    def job(self, name: str) -> Job:
        job = JOBS[name].tiny() if self.size == "tiny" else JOBS[name]
        return replace(job, steps=self.steps or job.steps)

    def rlhf(self, name: str) -> Json:
        job = self.job(name)
        model = ensure_model(job, self.models)
        program = Path(__file__).with_name("sampling.rlhf") if job.program == "sampling" else Path(job.program)

        with scratch() as folder:
            run = folder / "run"
            params = self.params(job, model, write_rows(folder / "rows.jsonl", rows_of(job, model)))
            try:
                figures = time_steps(rlhf_command(program, params, {"device": self.device, "out": run}), job, folder)
            except RunFailed:
                for log in (run / "diagnostics.jsonl", run / "rank.log"):
                    say(log.read_text(errors="replace") if log.exists() else f"the run has no {log.name}")
                raise

            forecast = run / "forecast.json"
            if forecast.exists():
                figures["forecast"] = json.loads(forecast.read_text())
                figures["forecast_peak"] = read_forecasts(run)[0].in_allocator
            return figures | {"fallbacks": json.loads((run / "manifest.json").read_text()).get("fallbacks") or {}}

    def trl(self, name: str, options: Sequence[str]) -> Json:
        job = self.job(name)
        if job.is_sampled and not self.steps:
            # TRL's steps with sampling take ten seconds and more.
            job = replace(job, steps=3)
        model = ensure_model(job, self.models)
        with scratch() as folder:
            rows = write_rows(folder / "rows.jsonl", rows_of(job, model))
            arguments = [name, self.size, job.steps, self.device, model, rows, *options]
            return time_steps([sys.executable, "-m", "bench.trl_side.gpu", *arguments], job, folder)

    def params(self, job: Job, model: Path, rows: Path) -> Json:
        source = {"sft": "demos", "dpo": "pairs"}.get(job.program, "prompts")
        params: Json = {"base": model, source: rows, "batch": job.batch, "limit": job.tokens, "steps": job.steps}
        if job.program != "sampling":
            params["held"] = "none"
        if job.is_sampled:
            params["group"] = job.group
        if job.has_reward:
            params["score"] = f"{ROOT}/bench/everyday/reward.py:checksum"
        if job.program == "distill":
            params["teacher_at"] = ensure_model(job, self.models, "teacher")
        if job.has_lora:
            params["lora"] = LORA_RANK
        return params | job.params


def time_steps(command: Sequence[object], job: Job, folder: Path) -> Json:
    """Runs a command that prints its steps as `rlhf run --json` does. Tracing slows a step, so the last one is not timed."""
    trace = Trace(folder)
    events = []
    with closing(Child(["env", *trace.variables(), *command])) as child:
        for event in child.events():
            events.append(event)
            say(f"step {len(events)} ended after {event['at']:.2f} s: {json.dumps(event['seconds'])}")
            if len(events) == job.steps - 1:
                trace.start()
    expect("steps", len(events), job.steps)

    timed = events[:-1]
    return {
        "start": timed[0]["at"],
        "seconds": median(after["at"] - before["at"] for before, after in pairwise(timed)),
        "peak": max(event.get("gpu_memory") or 0 for event in events),
        "last_timed_step": {key: value for key, value in timed[-1].items() if key != "dir"},
        "trace": trace.summary(),
    }
