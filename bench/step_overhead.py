"""Times what a build adds to every step, beside another: `step_overhead.py RLHF OTHER_RLHF TINY_MODEL MODEL`.

The noise of a real step hides 1 %. So both builds train a tiny model on as many tokens, and their difference is divided by a real step.
"""

import argparse
import json
import statistics
import subprocess
import tempfile
from pathlib import Path

REPEATS = 5


def step_seconds(executable: str, program: str, model: str, steps: int) -> float:
    """The median of a run's steps."""
    with tempfile.TemporaryDirectory() as out:
        params = ["task=sums", "score=task", "held=none", f"base={model}", f"steps={steps}"]
        flags = ["--device=cpu", "--threads=1", "--no-save", f"--out={out}"]
        subprocess.run([executable, "run", program, *params, *flags], check=True, capture_output=True)
        lines = Path(out, "metrics.jsonl").read_text().splitlines()
    return statistics.median(float(json.loads(line)["total_seconds"]) for line in lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in "rlhf", "other", "tiny_model", "model":
        parser.add_argument(name)
    args = parser.parse_args()

    for program in "grpo", "ppo":
        builds = [args.rlhf, args.other]
        pairs = [[step_seconds(build, program, args.tiny_model, 20) for build in builds] for _ in range(REPEATS)]
        added = sorted(own - other for own, other in pairs)
        real = step_seconds(args.rlhf, program, args.model, 2)
        shares = f"{statistics.median(added) / real:.2%} ({added[0] / real:.2%} to {added[-1] / real:.2%})"
        print(f"{program:5} {1000 * statistics.median(added):+.1f} ms, or {shares} of a step of {real:.1f} s")


if __name__ == "__main__":
    main()
