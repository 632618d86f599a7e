"""What bench/tasks and bench/frontier share: starting the runs that are missing, and reading their evaluations."""

import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


def ensure(runs: Sequence[Path], *arguments: str | Path) -> None:
    """Calls `rlhf` with the arguments, unless all these runs are complete."""
    if not all(outcome(run).get("completed") for run in runs):
        subprocess.run([os.environ.get("RLHF", ROOT / "rlhf"), *arguments], check=True)


def outcome(run: Path) -> dict[str, float]:
    manifest = run / "manifest.json"
    return dict(json.loads(manifest.read_text()).get("outcome", {})) if manifest.exists() else {}


def evaluations(run: Path) -> list[dict[str, float]]:
    lines = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    return [line["metrics"] | {"iteration": line["iteration"]} for line in lines if line["kind"] == "eval"]


def local(dataset: Path | None) -> list[str]:
    """The param that selects a local copy of the data, if there is one."""
    return [f"dataset={dataset.resolve()}"] if dataset else []
