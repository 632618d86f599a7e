"""The report: `report.md`, `report.json` and `logs.tar.gz`, which are written again after every result."""

import io
import json
import re
import tarfile
import threading
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from bench.common.measuring import Json
from bench.gpu.tables import kernel_tables, markdown_table, step_table

from .checks import Result, Status

# The folders of an absolute path. Neither `GB/s` nor a URL matches.
FOLDERS = re.compile(r"(?<![\w.:/…])/(?:[\w.+@-]+/)+")


class Report:
    """The results of all commands in one bundle. A check that runs again replaces its earlier result."""

    def __init__(self, state: Path, out: Path, machine: Mapping[str, str]) -> None:
        self.state = state
        self.out = out
        self.lock = threading.Lock()
        for folder in (state.parent, out):
            folder.mkdir(parents=True, exist_ok=True)

        earlier = json.loads(state.read_text()) if state.exists() else {"stages": {}, "logs": {}}
        self.machine = machine
        self.stages: Json = earlier["stages"]
        # The texts of each check's logs, by `STAGE/CHECK` and then by path.
        self.logs: dict[str, dict[str, str]] = earlier["logs"]
        self.write()

    def add(self, result: Result, logs: Mapping[str, str]) -> None:
        with self.lock:
            print(
                f"{result.stage}:{result.check} {result.status} ({result.seconds:.0f} s) {result.summary}", flush=True
            )
            entry = {key: value for key, value in asdict(result).items() if key not in ("stage", "check")}
            self.stages.setdefault(result.stage, {"checks": {}})["checks"][result.check] = without_paths(entry)
            self.logs[f"{result.stage}/{result.check}"] = dict(logs)
            self.write()

    def end_stage(self, stage: str, seconds: float) -> None:
        with self.lock:
            self.stages[stage]["seconds"] = round(seconds)
            print(f"== {stage}: {tally(self.stages[stage])} in {seconds:.0f} s", flush=True)
            self.write()

    def write(self) -> None:
        content = {"machine": self.machine, "stages": self.stages}
        try:
            replace_file(self.state, json.dumps(content | {"logs": self.logs}).encode())
            replace_file(self.out / "report.json", (json.dumps(content, indent=1, ensure_ascii=False) + "\n").encode())
            replace_file(self.out / "report.md", markdown(self.machine, self.stages).encode())
            replace_file(self.out / "logs.tar.gz", archive(self.logs))
        except OSError as error:
            # The results are still in memory, and the next one writes them all.
            print(f"the report could not be written: {error}", flush=True)


def without_paths(value: object) -> object:
    """JSON whose absolute paths have lost their folders."""
    match value:
        case str():
            return FOLDERS.sub("…/", value)
        case dict():
            return {without_paths(key): without_paths(item) for key, item in value.items()}
        case list():
            return [without_paths(item) for item in value]
        case _:
            return value


def tally(stage: Json) -> str:
    counts = Counter(check["status"] for check in stage["checks"].values())
    return ", ".join(f"{counts[status]} {status}" for status in Status if counts[status])


def markdown(machine: Mapping[str, str], stages: Json) -> str:
    overview = [["stage", "checks", "seconds"]]
    overview += [[name, tally(stage), str(stage.get("seconds", ""))] for name, stage in stages.items()]
    sections = [
        "# rlhf on one machine\n",
        "".join(f"* {subject}: {description}\n" for subject, description in machine.items()),
        markdown_table(overview),
    ]

    measured: dict[str, Json] = {}
    for name, stage in stages.items():
        rows: list[Sequence[str]] = [["check", "result", "seconds", "details"]]
        for check_name, check in sorted(stage["checks"].items(), key=lambda item: natural_order(item[0])):
            if timing := check["figures"].get("timing"):
                measured.setdefault(timing["job"], {})[timing["side"]] = timing
            # The table of timed jobs says more than the line of one that passed.
            if not timing or check["status"] != Status.PASSED:
                rows.append([check_name, check["status"], f"{check['seconds']:.0f}", check["summary"]])
        if len(rows) > 1:
            sections.append(f"## {name}\n\n{markdown_table(rows)}")

    if measured:
        sections += [f"## Timed jobs\n\n{step_table(measured)}", kernel_tables(measured)]
    return "\n".join(filter(None, sections))


def natural_order(name: str) -> tuple[int, str]:
    """Sorts seeds by their value, and other names alphabetically."""
    return (int(name) if name.isdigit() else 0, name)


def archive(logs: Mapping[str, Mapping[str, str]]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=3) as tar:
        for check, texts in logs.items():
            for path, text in texts.items():
                data = text.encode()
                member = tarfile.TarInfo(f"{check}/{path}")
                member.size = len(data)
                tar.addfile(member, io.BytesIO(data))
    return buffer.getvalue()


def replace_file(file: Path, data: bytes) -> None:
    """Leaves either the old or the new content, whenever the command is killed."""
    unfinished = file.with_name(f".{file.name}")
    unfinished.write_bytes(data)
    unfinished.replace(file)
