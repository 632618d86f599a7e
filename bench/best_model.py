#!/usr/bin/env python3
"""Times the keeping of the best model in the README's run: `bench/best_model.py OUT`, where OUT is a new run directory."""

import json
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


def latest_keeping(out: Path) -> dict[int, float]:
    """The seconds from the end of the latest save to the renaming of `checkpoint-best`, by iteration, if that save is the best."""
    saved, best = out / "policy/iteration.json", out / "checkpoint-best"
    if not best.exists():
        return {}
    iteration = json.loads((best / "score.json").read_text())["iteration"]
    is_latest = iteration == json.loads(saved.read_text())["iteration"]
    return {iteration: best.stat().st_ctime - saved.stat().st_mtime} if is_latest else {}


def main() -> None:
    out = Path(sys.argv[1])
    command = [str(ROOT / "rlhf"), "run", str(ROOT / "algorithms/grpo.rlhf"), "--json", "--out", str(out)]
    seconds: dict[int, float] = {}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as run:
        for _ in run.stdout or []:
            seconds |= latest_keeping(out)
    seconds |= latest_keeping(out)

    total = json.loads((out / "manifest.json").read_text())["outcome"]["seconds"]
    kept = sum(seconds.values())
    print(f"best after iterations {list(seconds)}: {kept:.2f} s of {total} s, {100 * kept / total:.2f} %")


if __name__ == "__main__":
    main()
