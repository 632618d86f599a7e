"""Excerpts of logs, so that a failure can be understood where its files are not at hand."""

from collections.abc import Iterable
from pathlib import Path

# The first error is usually near the start of a log, and the last state at its end.
FIRST_LINES = 10
LAST_LINES = 30
LINE_CHARACTERS = 300


def excerpts(folder: Path, logs: Iterable[Path]) -> str:
    """The start and the end of each log that has any text, under its path in `folder`. Every line is indented."""
    text = ""
    for log in filter(Path.is_file, logs):
        lines = [line[:LINE_CHARACTERS] for line in log.read_text(errors="replace").splitlines() if line.strip()]
        if (omitted := len(lines) - FIRST_LINES - LAST_LINES) > 1:
            lines[FIRST_LINES:-LAST_LINES] = [f"[{omitted} more lines]"]
        if lines:
            text += f"\n    {log.relative_to(folder)}:" + "".join(f"\n        {line}" for line in lines)
    return text
