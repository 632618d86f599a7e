"""Starts the `rlhf` executable for the comparisons in this folder."""

import os
import subprocess
from pathlib import Path

Word = str | Path


def call(rlhf: Word, *words: Word, cwd: Path | None = None, **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs a command to its end, with further environment variables, and captures its output."""
    environment = os.environ | variables
    return subprocess.run([rlhf, *words], cwd=cwd, env=environment, capture_output=True, text=True, check=False)


def succeed(rlhf: Word, *words: Word, cwd: Path | None = None, **variables: str) -> subprocess.CompletedProcess[str]:
    """Like `call`, but fails with the command and its output unless the exit code is 0."""
    done = call(rlhf, *words, cwd=cwd, **variables)
    assert done.returncode == 0, f"{done.args} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done
