"""Times steps of the shipped programs on one GPU, beside rlhf's forecast and beside TRL.

The models have published shapes and random weights, so nearly every response reaches its limit. rlhf runs at its defaults.
TRL runs in bf16 without activation checkpointing, and samples with transformers. The first step of each run is dropped.
"""

import argparse
import json
import sys
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median

from bench.common.measuring import (
    RESULTS_HELP,
    ROOT,
    Child,
    Json,
    Results,
    print_table,
    rlhf_run,
    scratch,
    write_rows,
)
from bench.dry_card.run import read_forecasts

from .jobs import JOBS, LORA_RANK, Job, rows_of, write_model


def timed(child: Child) -> Json:
    with closing(child):
        events = list(child.events())
    return {
        "start": events[0]["at"],
        "seconds": median(after["at"] - before["at"] for before, after in pairwise(events)),
        "calls": events[-1]["seconds"],
        "flops": events[-1].get("flops"),
        "peak": max(event["gpu_memory"] for event in events),
    }


def rlhf(job: Job, model: Path, rows: Path, steps: int) -> Json:
    source = {"sft": "demos", "dpo": "pairs"}.get(job.algorithm, "prompts")
    params: Json = {
        "base": model,
        source: rows,
        "batch": job.batch,
        "limit": job.tokens,
        "steps": steps,
        "held": "none",
    }
    if job.algorithm == "grpo":
        params |= {"group": job.group, "score": f"{ROOT}/bench/everyday/reward.py:checksum"}
    if job.algorithm == "distill":
        params |= {"group": job.group, "teacher_at": model.with_name("teacher")}
        write_model(job, params["teacher_at"])
    if job.has_lora:
        params |= {"lora": LORA_RANK}
    with scratch() as folder:
        run = timed(rlhf_run(ROOT / f"algorithms/{job.algorithm}.rlhf", params, {"device": "cuda", "out": folder}))
        forecast = json.loads((folder / "forecast.json").read_text())
        return run | {"forecast": forecast, "forecast_peak": read_forecasts(folder)[0].in_allocator}


def trl(name: str, model: Path, rows: Path, steps: int) -> Json:
    return timed(Child([sys.executable, "-m", "bench.trl_side.gpu", name, model, rows, steps]))


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench/run --gpu", description=__doc__)
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=f"some of {', '.join(JOBS)}; by default all")
    parser.add_argument("--only", choices=["rlhf"], help="leave out TRL")
    parser.add_argument("--steps", type=int, default=4, help="steps to run; the first is dropped")
    parser.add_argument("--results", type=Path, metavar="DIR", help=RESULTS_HELP)
    options = parser.parse_args()

    results, settings = Results(options.results), {"steps": options.steps}
    table = [["job", "seconds", "forecast", "peak GB", "forecast", "TRL's seconds", "TRL's GB", "TRL ÷ rlhf"]]
    with scratch() as folder:
        for name in options.jobs or JOBS:
            job = JOBS[name]
            model = folder / f"{job.shape}-{job.layers}"
            if not model.exists():
                write_model(job, model)
            rows = write_rows(folder / f"{name}.jsonl", rows_of(job, model, options.steps))

            ours = results.get(f"{name} rlhf", settings, partial(rlhf, job, model, rows, options.steps))
            figures = [ours["seconds"], ours["forecast"]["seconds"], ours["peak"] / 1e9, ours["forecast_peak"] / 1e9]
            if job.trl_rows and not options.only:
                theirs = results.get(f"{name} TRL", settings, partial(trl, name, model, rows, options.steps))
                figures += [theirs["seconds"], theirs["peak"] / 1e9, theirs["seconds"] / ours["seconds"]]
            table.append([name, *(f"{figure:.2f}" for figure in figures), *[""] * (7 - len(figures))])
    print_table(table)


if __name__ == "__main__":
    main()
