"""Starts the `rlhf` executable and reads its runs, for the comparisons in this folder.

`rlhf.load_run` passes over missing files, malformed lines and repeated iterations, which a comparison must notice.
"""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

Word = str | Path
Row = dict[str, Any]


def call(rlhf: Word, *words: Word, cwd: Path | None = None, **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs a command to its end, with further environment variables, and captures its output."""
    environment = os.environ | variables
    return subprocess.run([rlhf, *words], cwd=cwd, env=environment, capture_output=True, text=True, check=False)


def succeed(rlhf: Word, *words: Word, cwd: Path | None = None, **variables: str) -> subprocess.CompletedProcess[str]:
    """Like `call`, but fails with the command and its output unless the exit code is 0."""
    done = call(rlhf, *words, cwd=cwd, **variables)
    assert done.returncode == 0, f"{done.args} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done


def read_metrics(run: Word, kind: str | None = None) -> list[Row]:
    """A row per report, with `iteration` and the metrics. `kind` selects the reports of `"step"` or of `"eval"`."""
    reports = _read_lines(Path(run, "metrics.jsonl"))
    return [{"iteration": line["iteration"], **line["metrics"]} for line in reports if kind in (None, line["kind"])]


def read_samples(run: Word) -> list[Row]:
    """A row per logged response."""
    return _read_lines(Path(run, "samples.jsonl"))


def _read_lines(path: Path) -> list[Row]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]
