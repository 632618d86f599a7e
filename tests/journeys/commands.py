"""`rlhf check` and `rlhf run`, as users type them."""

import json
import shlex
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from examples import Row

SOURCES = {
    "sft": "demos",
    "dpo": "pairs",
    "kto": "labels",
    "orpo": "pairs",
    "reward": "pairs",
    "grpo": "prompts",
    "rloo": "prompts",
}
REWARDS = Path(__file__).with_name("rewards.py")


class Tokens(NamedTuple):
    """A prompt and its response, with the loss mask."""

    ids: list[int]
    trained: list[bool]

    def trimmed(self) -> "Tokens":
        """Without what follows the last trained token, which no loss depends on."""
        end = max((index + 1 for index, is_trained in enumerate(self.trained) if is_trained), default=len(self.ids))
        return Tokens(self.ids[:end], self.trained[:end])

    def stopped_at(self, end_token: int) -> "Tokens":
        """Without the line break that ChatML writes after the last end token."""
        return Tokens(self.ids[:-1], self.trained[:-1]) if self.ids[-2] == end_token else self


class Shown(NamedTuple):
    # For each row, the sequence of each `answer` or `generate`.
    rows: list[list[Tokens]]
    # What the model does not read. A reward may still ask for it.
    ignored: list[str]


@dataclass
class Commands:
    executable: Path
    # The working directory, which gets the files and a log of the commands.
    folder: Path

    def show(self, program: str, source: str, *params: str) -> Shown:
        events = json_lines(self._call("check", program, *params, "--show-rows", "256", "--format", "json"))
        rows: dict[int, list[Tokens]] = {}
        for event in events:
            if event.get("event") == "row" and event["data"] == source:
                rows.setdefault(event["row"], []).append(Tokens(event["ids"], event["trained"]).trimmed())

        (data,) = (event for event in events if event.get("event") == "data" and event["name"] == source)
        return Shown(list(rows.values()), data["ignored"])

    def run(self, *words: str) -> Path:
        out = tempfile.mkdtemp(prefix="run-", dir=self.folder)
        self._call("run", *words, "--threads", "1", "--out", out)
        return Path(out)

    def _call(self, *words: str) -> str:
        command = [str(self.executable), *words]
        with (self.folder / "commands.txt").open("a") as log:
            print(shlex.join(command), file=log)

        result = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, timeout=600, check=False)
        errors = [line for line in result.stdout.split("\n") if '"level":"error"' in line]
        assert result.returncode == 0, "\n".join([shlex.join(command), *errors, result.stderr])
        return result.stdout


def json_lines(text: str) -> list[Row]:
    return [json.loads(line) for line in text.split("\n") if line]


def step_metrics(run: Path) -> list[Row]:
    return [line["metrics"] for line in json_lines((run / "metrics.jsonl").read_text()) if line["kind"] == "step"]
