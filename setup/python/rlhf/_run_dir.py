"""The files of a run directory."""

import json
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ._batch import Batch
from ._command import NONE, Arguments, StrPath, arguments, capture
from ._notebook import report_frame
from ._records import Diagnostic, Error, failure

Row = dict[str, Any]


@dataclass(frozen=True)
class RunDir:
    """A run directory. Each property reads its files anew, so it follows a run in progress.

    An incomplete last line is skipped, and of an iteration that was logged twice, the later line is used. If the name
    of a metric or of a recorded value is taken by another field, it is stored as `metrics/NAME` or `values/NAME`.
    """

    dir: Path

    def __fspath__(self) -> str:
        """The directory, so that a run is valid wherever a path is, as in `base=run`."""
        return str(self.dir)

    @property
    def manifest(self) -> Row:
        """`manifest.json`: the program, `params`, `seed`, `versions` and, once the run has ended, its `outcome`."""
        return dict(json.loads((self.dir / "manifest.json").read_bytes()))

    @property
    def metrics(self) -> list[Row]:
        """A flat row per iteration: `iteration`, the logged metrics, `total_seconds`, `seconds/CALL` and so on."""
        return self._reports("step")

    @property
    def evals(self) -> list[Row]:
        """A flat row per evaluation, with columns as in `metrics`."""
        return self._reports("eval")

    @property
    def eval_rows(self) -> list[Row]:
        """A row per held-out prompt and stored evaluation: `iteration`, `row`, `prompt`, `response` and its own metrics."""
        files = [file for file in self.dir.glob("eval-rows/*.jsonl") if file.stem.isdecimal() and file.is_file()]
        rows = []
        for file in sorted(files, key=lambda file: int(file.stem)):
            for line in self._lines(f"eval-rows/{file.name}"):
                first = line["responses"][0] if line["responses"] else {}
                row = {"weights": {}, **line, "prompt": first.get("prompt"), "response": first.get("response")}
                metrics = row.pop("metrics")
                rows.append(row | {f"metrics/{name}" if name in row else name: x for name, x in metrics.items()})
        return rows

    @property
    def samples(self) -> list[Row]:
        """A row per logged response: `iteration`, `prompt`, `response`, `reward` and so on."""
        return list(self._lines("samples.jsonl"))

    def responses(self) -> Iterator[Row]:
        """Every response of a run with `iterations=0`, as a row for `sft`: `prompt`, `completion`, `reward` and so on."""
        return self._lines("responses.jsonl")

    def pairs(self) -> Iterator[Row]:
        """The best and the worst response to each prompt of such a run, as a row for `dpo`."""
        return self._lines("pairs.jsonl")

    @property
    def batches(self) -> list[Batch]:
        """The batches that `--inspect` and failures have recorded, by iteration and model."""
        matches = [re.fullmatch(r"(?:inspect|failure)-(\d+)(-\w+)?\.json", file.name) for file in self.dir.iterdir()]
        return [Batch(self.dir / name) for _, name in sorted((int(match[1]), match[0]) for match in matches if match)]

    @property
    def diagnostics(self) -> list[Row]:
        """A row per warning or error of the run: `iteration`, `level`, `code`, `message`, `help`, `file` and `line`."""
        rank_files = [f"ranks/{path.name}" for path in sorted(self.dir.glob("ranks/*.diagnostics.jsonl"))]
        rows = [row for name in ["diagnostics.jsonl", *rank_files] for row in self._lines(name)]
        return sorted(rows, key=lambda row: row["iteration"])

    @property
    def checkpoints(self) -> dict[str, Path]:
        """The saved models and adapters by name: `policy`, `checkpoint-best/policy`."""
        configs = [*self.dir.glob("*/*config.json"), *self.dir.glob("checkpoint-*/*/*config.json")]
        folders = {str(config.parent.relative_to(self.dir)): config.parent for config in sorted(configs)}
        # A name with a dot is being written or replaced.
        return {name: folder for name, folder in folders.items() if "." not in name}

    def chat(self, prompt: str | Sequence[Row], *, temperature: float = 0, options: Arguments = NONE) -> str:
        """The trained model's answer to a text or to messages, prompted as in the run.

        Each call loads the model; `options` are flags of `rlhf chat`.
        """
        messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else list(prompt)
        flags = {"temperature": temperature, "device": self.manifest.get("device"), **options, "json": True}
        if isinstance(flags.get("thinking"), bool):
            flags["thinking"] = json.dumps(flags["thinking"])

        process = capture(arguments("chat", flags, self.dir)._replace(stdin=json.dumps(messages)))
        remarks = process.stderr.decode(errors="replace")
        if process.returncode != 0:
            raise failure([], process.returncode, remarks)
        sys.stderr.write(remarks)
        return str(json.loads(process.stdout)["content"])

    def _repr_html_(self) -> str | None:
        return report_frame(self.dir)

    def _reports(self, kind: str) -> list[Row]:
        rows = {}  # if an iteration was logged twice, the later line counts
        for line in self._lines("metrics.jsonl"):
            if line.pop("kind") == kind:
                iteration = line.pop("iteration")
                metrics = line.pop("metrics")
                seconds = {f"seconds/{call}": time for call, time in line.pop("seconds").items()}
                sources = line.pop("sources", {}).items()
                by_source = {f"sources/{source}/{name}": x for source, means in sources for name, x in means.items()}
                rows[iteration] = {"iteration": iteration, **metrics, **line, **seconds, **by_source} | metrics
        return [rows[iteration] for iteration in sorted(rows)]

    def _lines(self, name: str) -> Iterator[Row]:
        with suppress(FileNotFoundError), open(self.dir / name, "rb") as lines:
            for line in lines:
                with suppress(ValueError):  # a run that is writing, or was killed, leaves half a line
                    yield json.loads(line)


def load_run(directory: StrPath) -> RunDir:
    """Opens the directory of a run, finished or not."""
    if not Path(directory, "manifest.json").is_file():
        raise Error([Diagnostic(f"`{directory}` has no manifest.json", help="name a run, such as runs/grpo-1")])
    return RunDir(Path(directory).absolute())
