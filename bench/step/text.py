"""Times a training step of `rlhf` and of TRL on the same job, and prints both beside each other.

The jobs are in short_jobs.py: SmolLM2-135M on two threads. A step's seconds are the time between the lines that two consecutive
steps print, so they hold everything a step costs; the first step of each run pays for warming up and is dropped. Generation is
what each side reports for it; training is the rest of the step. Peak memory is the largest resident set of any process of the
run. The matrix peak is the best large f32 product of libtorch or NumPy in the same run.

In bf16, rlhf updates f32 master weights. So does TRL with `bf16=True` ("autocast"). With a model that is loaded in bf16
("weights"), TRL has less to do, but rounds small updates away.
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median

from bench.common.matrix_peak import matrix_peak
from bench.common.measuring import (
    RESULTS_HELP,
    THREADS,
    Child,
    Json,
    Results,
    Spread,
    expect,
    print_table,
    rlhf_run,
    scratch,
    write_rows,
)
from bench.common.trl_process import trl_run

from .short_jobs import JOBS, arithmetic, rows

DISTURBANCE = """
import time
while True:
    end = time.monotonic() + 0.5
    while time.monotonic() < end: pass
    time.sleep(0.5)
"""


@dataclass(frozen=True)
class Training:
    job: str
    model: str
    steps: int
    device: str


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench/run",
        description=__doc__,
        epilog="Other comparisons: bench/run --everyday, --sampling, --decode, --race and --long-tail.\n"
        "--smoke tries rlhf's side.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--job", choices=JOBS, default="grpo", help="the training job to time")
    parser.add_argument("--dtype", nargs="+", choices=["f32", "bf16"], help="by default f32 on a CPU, bf16 on a GPU")
    parser.add_argument(
        "--trl-bf16",
        nargs="+",
        choices=["autocast", "weights"],
        default=["autocast", "weights"],
        help="how TRL computes in bf16; by default both ways are timed",
    )
    parser.add_argument("--only", choices=["trl", "rlhf"], help="time only one side")
    parser.add_argument("--steps", type=int, default=4, help="steps to run; the first is dropped")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu", help="device for both sides")
    parser.add_argument(
        "--disturbed", action="store_true", help="also time rlhf next to a process at 50 percent CPU load"
    )
    parser.add_argument("--results", type=Path, metavar="DIR", help=RESULTS_HELP)

    options = parser.parse_args()
    if options.steps < 2:
        parser.error("--steps: at least 2, since the first is dropped")
    os.environ["OMP_NUM_THREADS"] = str(THREADS)

    training = Training(options.job, os.environ["RLHF_SMOLLM2"], options.steps, options.device)
    dtypes = options.dtype or ["f32" if options.device == "cpu" else "bf16"]
    sides: dict[str, Callable[[], Json]] = {}
    for dtype in dtypes:
        if options.only != "trl":
            sides[f"rlhf {dtype}"] = partial(rlhf, training, dtype)
        if options.disturbed:
            sides[f"disturbed {dtype}"] = partial(disturbed, training, dtype)
        if options.only != "rlhf":
            precisions = ["f32"] if dtype == "f32" else [f"bf16 {way}" for way in options.trl_bf16]
            sides |= {f"TRL {precision}": partial(trl, training, precision) for precision in precisions}

    results = Results(options.results)
    runs = {name: results.get(f"{options.job} {name}", asdict(training), side) for name, side in sides.items()}

    if options.job != "grpo" and options.device == "cpu":
        losses = [run["first_loss"] for run in runs.values()]
        if max(losses) - min(losses) > (0.1 if "bf16" in dtypes else 1e-3):
            sys.exit(f"the first losses are {losses}: the sides do not train on the same tokens")
    peak = matrix_peak() if options.device == "cpu" and "f32" in dtypes else None
    show(runs, arithmetic(options.job, Path(training.model)), peak)


def show(runs: dict[str, Json], operations: float, peak: float | None) -> None:
    steps = {name: Spread.of(run["steps"]) for name, run in runs.items()}
    print(
        f"a step is {operations / 1e12:.2f} TFLOP" + (f"; the matrix peak is {peak / 1e9:.0f} GFLOP/s" if peak else "")
    )
    table = [["", "steps", "seconds per step", "generation", "training", "peak GB", "of the matrix peak"]]
    for name, run in runs.items():
        step, generation = steps[name].middle, median(run["generation"])
        share = f"{100 * operations / peak / step:.0f} %" if peak and name.endswith("f32") else ""
        figures = [steps[name], generation, step - generation, run["peak_gb"]]
        table.append([name, str(len(run["steps"])), *(f"{figure:.2f}" for figure in figures), share])
    print_table(table)

    best = min((name for name in steps if name.startswith("TRL")), key=lambda name: steps[name].middle, default="")
    pairs = [
        ("rlhf f32", "rlhf bf16"),
        ("TRL f32", "rlhf f32"),
        ("TRL bf16 autocast", "rlhf bf16"),
        (best, "rlhf bf16"),
    ]
    pairs += [(f"disturbed {dtype}", f"rlhf {dtype}") for dtype in ("f32", "bf16")]
    print()
    for above, below in dict.fromkeys(pairs):
        if above in steps and below in steps:
            note = ", the fastest of TRL's" if (above, below) == (best, "rlhf bf16") else ""
            print(f"{above}{note} ÷ {below}: {steps[above] / steps[below]:.2f}")


@contextmanager
def disturbance() -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-c", DISTURBANCE]) as process:
        try:
            yield
        finally:
            process.kill()


def disturbed(training: Training, dtype: str) -> Json:
    with disturbance():
        return rlhf(training, dtype)


def rlhf(training: Training, dtype: str) -> Json:
    with scratch() as folder:
        file = write_rows(folder / "rows.jsonl", rows(training.job, Path(training.model)))
        program = Path(__file__).with_name(f"{training.job}.rlhf")
        flags = {
            "iterations": training.steps,
            "dtype": dtype,
            "threads": THREADS,
            "device": training.device,
            "out": folder / "run",
        }
        return timed(training, rlhf_run(program, {"base": training.model, "file": file}, flags))


def trl(training: Training, precision: str) -> Json:
    arguments = [training.job, training.model, training.steps, training.device, precision]
    return timed(training, trl_run("step", *arguments))


def timed(training: Training, child: Child) -> Json:
    with closing(child):
        events = list(child.events())
    lengths = [event["metrics"]["length"] for event in events]
    expect("the response tokens of each step", lengths, [JOBS[training.job].tokens] * training.steps)
    return {
        "steps": [after["at"] - before["at"] for before, after in pairwise(events)],
        "generation": [event["seconds"].get("roll", 0) for event in events[1:]],
        "peak_gb": child.peak_gb,
        "first_loss": events[0]["metrics"]["policy.loss"],
    }


if __name__ == "__main__":
    main()
