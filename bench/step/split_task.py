"""Compares one task with a mixture of eight that have the same rows between them, in time and in memory."""

import json
from pathlib import Path

from bench.common.measuring import ROOT, THREADS, Spread, print_table, rlhf_run, write_rows

from .short_jobs import SUMS

PARTS = 8
TRAINING_ROWS = 16
HELD_ROWS = 32

ROWS = """
param limit: int = 16
data rows = jsonl("{name}.jsonl") {{ question: text }}
data held = jsonl("{name}.held.jsonl") {{ question: text }}
fn prompt() = chat(question)
"""
KINDS = {
    "single turns": 'reward size(response: text) -> float = python("code.py:size")\nfn score(roll: rollout) = size(roll.text)\n',
    "waiting environment": 'env tool() = python("code.py:Tool", turns: 1, otherwise: 0)\nfn sampling() = { with: tool() }\n',
}
CODE = """
import time

def size(response):
    return len(response)

class Tool:
    def reset(self):
        pass

    def step(self, text):
        time.sleep(1)
        return "", len(text), True
"""


def compare_split(model: Path, folder: Path, rounds: int) -> None:
    """Times one iteration on all rows with its two evaluations. The memory is the peak of the rank."""
    (folder / "code.py").write_text(CODE)
    lines = []
    for kind, body in KINDS.items():
        # The variants take turns, so that a machine that slows down slows both.
        results = [[measure(model, folder, body, parts, seed) for parts in (1, PARTS)] for seed in range(rounds)]
        time, memory = (Spread.of([split[at] / whole[at] for whole, split in results]) for at in (0, 1))
        lines.append([kind, f"{Spread.of([whole[0] for whole, _ in results]):.1f}", f"{time:.2f}", f"{memory:.2f}"])
    print_table([["task", "seconds of one task", f"time of {PARTS} tasks", f"memory of {PARTS} tasks"], *lines])


def measure(model: Path, folder: Path, body: str, parts: int, seed: int) -> tuple[float, float]:
    """The seconds and the peak memory of a run whose rows are divided among some tasks."""
    rows = [{"question": json.loads(line)["question"]} for line in SUMS.read_text().splitlines()]
    tasks = []
    for part in range(parts):
        name = f"part{part}"
        write_rows(folder / f"{name}.jsonl", rows[:TRAINING_ROWS][part::parts])
        write_rows(folder / f"{name}.held.jsonl", rows[TRAINING_ROWS:][:HELD_ROWS][part::parts])
        tasks.append(folder / f"{name}.rlhf")
        tasks[-1].write_text(ROWS.format(name=name) + body)

    params = {"task": ",".join(map(str, tasks)), "base": model, "batch": TRAINING_ROWS, "group": 2, "steps": 1}
    out = folder / f"split-{len(list(folder.glob('split-*')))}"
    flags = {"out": out, "seed": seed, "dtype": "f32", "device": "cpu", "threads": THREADS}
    run = rlhf_run(ROOT / "algorithms/grpo.rlhf", params, flags)
    return sum(event["total_seconds"] for event in run.events()), run.peak_gb
