"""Times the reading of large data files beside another build: `reading.py RLHF OTHER_RLHF MODEL`.

Each build trains one step on each file, in turns: `grpo` with a reward that takes a column on `prompts.jsonl`, and `sft` on the others.
With a tiny MODEL, indexing the rows is most of the work. It needs pandas.
"""

import argparse
import importlib
import os
import statistics
import subprocess
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple


class Cost(NamedTuple):
    cpu_seconds: float
    peak_kib: int


def write_files(folder: Path, rows: int) -> list[Path]:
    pandas = importlib.import_module("pandas")
    prompts = [f"What is {n} + {n + 1}? Think it through, and then give the sum." for n in range(rows)]
    answers = [f"Adding the two numbers gives {2 * n + 1}." for n in range(rows)]

    texts = pandas.DataFrame({"id": range(rows), "prompt": prompts, "completion": answers})
    texts.to_json(folder / "texts.jsonl", orient="records", lines=True)
    texts.to_csv(folder / "texts.csv", index=False)
    texts.to_parquet(folder / "texts.parquet")
    texts.rename(columns={"completion": "answer"}).to_json(folder / "prompts.jsonl", orient="records", lines=True)

    talks = [
        [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]
        for prompt, answer in zip(prompts, answers)
    ]
    pandas.DataFrame({"messages": talks}).to_json(folder / "messages.jsonl", orient="records", lines=True)
    return sorted(folder.iterdir())


def measure(executable: str, model: str, file: Path) -> Cost:
    with tempfile.TemporaryDirectory() as out:
        # Every training row is compared with this one.
        Path(out, "held.jsonl").write_text('{"prompt": "What is 0 + 0?", "completion": "0"}\n')
        Path(out, "reward.py").write_text("def score(response, answer=''):\n    return len(response + answer)\n")
        task = ["sft", f"demos={file}"]
        if file.stem == "prompts":
            task = ["grpo", f"prompts={file}", f"score={out}/reward.py:score"]
        params = [*task, f"held={out}/held.jsonl", f"base={model}", "steps=1", "limit=64"]
        flags = ["--threads=1", "--no-save", f"--out={out}/run"]
        with open(f"{out}/log", "w") as log:
            process = subprocess.Popen([executable, "run", "--device=cpu", *params, *flags], stdout=log, stderr=log)
        _, status, usage = os.wait4(process.pid, 0)
        if status:
            raise SystemExit(Path(out, "log").read_text())
    return Cost(usage.ru_utime + usage.ru_stime, usage.ru_maxrss)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in "rlhf", "other", "model":
        parser.add_argument(name)
    parser.add_argument("--rows", type=int, default=500_000)
    parser.add_argument("--repeats", type=int, default=5)
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        # A child's peak memory would include that of its parent.
        with ProcessPoolExecutor(1) as writer:
            files = writer.submit(write_files, Path(folder), args.rows).result()

        for file in files:
            pairs = [
                [measure(build, args.model, file) for build in (args.rlhf, args.other)] for _ in range(args.repeats)
            ]
            times = sorted(own.cpu_seconds / other.cpu_seconds for own, other in pairs)
            memory = statistics.median(1024 * (own.peak_kib - other.peak_kib) / args.rows for own, other in pairs)
            seconds = statistics.median(own.cpu_seconds for own, _ in pairs)
            time = f"{statistics.median(times):.2f} ({times[0]:.2f} to {times[-1]:.2f})"
            print(f"{file.name:16} {seconds:.1f} s of CPU; ratio of time {time}; peak memory {memory:+.0f} bytes a row")


if __name__ == "__main__":
    main()
