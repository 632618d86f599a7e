"""Times the same work with two builds of rlhf, in turns, and prints the least time of each: builds.py FOLDER OTHER"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from bench.common.measuring import ROOT

BASE = f"base={os.environ['RLHF_SMOLLM2']}"
GRPO = ROOT / "algorithms/grpo.rlhf"
ROWS = 20_000


def timed(*command: str | Path) -> float:
    start = time.perf_counter()
    subprocess.run(command, check=True, capture_output=True)
    return time.perf_counter() - start


def step(rlhf: Path) -> float:
    """The job of bench/run; its first iteration warms up."""
    with tempfile.TemporaryDirectory() as out:
        timed(
            rlhf,
            "run",
            ROOT / "bench/step/grpo.rlhf",
            BASE,
            "--iterations",
            "3",
            "--threads",
            "2",
            "--device=cpu",
            "--out",
            out,
        )
        lines = Path(out, "metrics.jsonl").read_text().splitlines()
    return min(float(json.loads(line)["total_seconds"]) for line in lines[1:])


def all_rows(rlhf: Path) -> float:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "data").mkdir()
        (folder / GRPO.name).write_text(GRPO.read_text())
        for file, numbers in (("sums", range(ROWS)), ("sums.held", range(-64, 0))):
            rows = ({"question": f"Is {n} the sum of some smaller numbers? " * 11, "answer": "1"} for n in numbers)
            (folder / f"data/{file}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        return timed(rlhf, "check", folder / GRPO.name, BASE, "--all-rows")


def main() -> None:
    builds = [Path(folder).resolve() / "rlhf" for folder in sys.argv[1:3]]
    jobs: list[tuple[str, int, Callable[[Path], float]]] = [
        ("a cold `check`", 200, lambda rlhf: timed(rlhf, "check", GRPO, BASE)),
        ("a plan for 16 GPUs", 3, lambda rlhf: timed(rlhf, "plan", GRPO, BASE, "--on", "2x8:h100-80g")),
        (f"`check --all-rows`, {ROWS:,} rows", 2, all_rows),
        ("the GRPO step of `bench/run`", 1, step),
    ]
    print("| seconds | this build | the other | ratio |\n|---|---|---|---|")
    for name, turns, job in jobs:
        this, other = map(min, zip(*([job(rlhf) for rlhf in builds] for _ in range(turns)), strict=True))
        print(f"| {name} | {this:.3g} | {other:.3g} | {this / other:.2f} |", flush=True)


if __name__ == "__main__":
    main()
