"""Tails a run directory and sends its metrics, and on request its samples, to one tracker.

The first line of standard input is the configuration as JSON; the end of the input means that the run is over, and a line
`done` before it that it did not fail. Each line on standard output is shown to the user.
"""

import sys

# `wandb/` in the working directory is a folder of runs, not the package.
if sys.path[:1] == [""]:
    del sys.path[0]

import fcntl
import json
import os
import threading
import time
import traceback
import uuid
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Protocol

COLUMNS = ["iteration", "prompt", "response", "reward"]
# A table holds the latest samples since the one before. Each is an upload, so they are a minute apart.
TABLE_ROWS = 256
TABLE_SECONDS = 60

# The lines of metrics that are compared if a resumed run repeats them.
REMEMBERED_LINES = 2000

POLL_SECONDS = 0.5
RETRY_SECONDS = 30
# The time for which this process may keep sending after its run has ended.
LINGER_SECONDS = 600


@dataclass
class Settings:
    tracker: str
    run: str
    project: str
    name: str
    config: dict[str, Any]
    # Names of the step's metrics: an evaluation's metric of the same name is renamed.
    ambiguous: list[str]
    resumed: bool
    sends_samples: bool


@dataclass
class State:
    """Upload state of this run: its id in the tracker, and the last iteration sent of each kind of line."""

    id: str = ""
    step: int = -1
    eval: int = -1
    samples: int = -1
    # The checksums of the latest lines, by kind and iteration.
    checksums: dict[str, int] = field(default_factory=dict)


class Tracker(Protocol):
    id: str
    location: str

    def metrics(self, iteration: int, values: dict[str, float]) -> None: ...
    def table(self, iteration: int, rows: list[list[Any]]) -> None: ...
    def finish(self, code: int) -> None: ...


class Wandb:
    def __init__(self, settings: Settings, resumed_id: str) -> None:
        import wandb

        self.make_table = wandb.Table
        self.run = wandb.init(
            id=resumed_id or None,
            resume="allow" if resumed_id else None,
            project=os.environ.get("WANDB_PROJECT", settings.project),
            name=os.environ.get("WANDB_NAME", settings.name),
            dir=os.environ.get("WANDB_DIR", os.path.join(settings.run, "trackers")),
        )
        self.run.config.update(settings.config, allow_val_change=True)
        # W&B's own step advances with every row, but an iteration and its evaluation need the same x value.
        self.run.define_metric("*", step_metric="iteration")
        self.id = self.run.id
        self.location = os.path.dirname(self.run.dir) if self.run.offline else self.run.url

    def metrics(self, iteration: int, values: dict[str, float]) -> None:
        self.run.log({**values, "iteration": iteration})

    def table(self, iteration: int, rows: list[list[Any]]) -> None:
        self.run.log({"rollouts/samples": self.make_table(columns=COLUMNS, data=rows), "iteration": iteration})

    def finish(self, code: int) -> None:
        self.run.finish(exit_code=code)


class Mlflow:
    def __init__(self, settings: Settings, resumed_id: str) -> None:
        # MLflow refuses a folder as its store unless this variable is set.
        os.environ.setdefault("MLFLOW_ALLOW_FILE_STORE", "true")
        import mlflow

        self.mlflow = mlflow
        if not resumed_id and not {"MLFLOW_EXPERIMENT_NAME", "MLFLOW_EXPERIMENT_ID", "MLFLOW_RUN_ID"} & set(os.environ):
            mlflow.set_experiment(settings.project)
        run = mlflow.active_run() or mlflow.start_run(run_id=resumed_id or None, run_name=settings.name)
        # MLflow refuses to change a param, so a resumed run logs only new ones.
        mlflow.log_params({name: value for name, value in settings.config.items() if name not in run.data.params})
        self.id = run.info.run_id
        self.location = f"run {self.id}"

    def metrics(self, iteration: int, values: dict[str, float]) -> None:
        def sanitize(name: str) -> str:
            return "".join(c if c.isalnum() or c in "_-. /" else "_" for c in name)

        self.mlflow.log_metrics({sanitize(name): value for name, value in values.items()}, step=iteration)

    def table(self, iteration: int, rows: list[list[Any]]) -> None:
        columns = {name: [row[at] for row in rows] for at, name in enumerate(COLUMNS)}
        self.mlflow.log_table(columns, f"samples/{iteration:06}.json")

    def finish(self, code: int) -> None:
        self.mlflow.end_run("FAILED" if code else "FINISHED")


class Tensorboard:
    def __init__(self, settings: Settings, resumed_id: str) -> None:
        from tensorboard.plugins.hparams.summary_v2 import hparams_pb
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        self.id = settings.name
        self.location = os.path.join(settings.run, "trackers", "tensorboard")
        self.writer = EventFileWriter(self.location)
        if not resumed_id:
            self.write(0, [hparams_pb(settings.config)])

    def write(self, iteration: int, summaries: list[Any]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event

        for summary in summaries:
            self.writer.add_event(Event(wall_time=time.time(), step=iteration, summary=summary))
        self.writer.flush()

    def metrics(self, iteration: int, values: dict[str, float]) -> None:
        from tensorboard.compat.proto.summary_pb2 import Summary

        self.write(iteration, [Summary(value=[Summary.Value(tag=name, simple_value=x)]) for name, x in values.items()])

    def table(self, iteration: int, rows: list[list[Any]]) -> None:
        from tensorboard.plugins.text.summary_v2 import text_pb

        # TensorBoard renders cells as Markdown. Indenting them keeps a model's output literal.
        cells = [["\n".join(f"    {line}" for line in str(cell).splitlines()) for cell in row] for row in rows]
        self.write(iteration, [text_pb("rollouts/samples", [COLUMNS, *cells])])

    def finish(self, code: int) -> None:
        self.writer.close()


class Trackio:
    def __init__(self, settings: Settings, resumed_id: str) -> None:
        import trackio

        self.trackio = trackio
        # Trackio resumes runs by name, and names such as `grpo-1` recur, so a random suffix is added.
        self.id = resumed_id or f"{settings.name}-{uuid.uuid4().hex[:4]}"
        project = os.environ.get("TRACKIO_PROJECT", settings.project)
        trackio.init(project=project, name=self.id, config=settings.config, resume="allow")
        self.location = f"run {self.id} of the project {project}"

    def metrics(self, iteration: int, values: dict[str, float]) -> None:
        self.trackio.log(values, step=iteration)

    def table(self, iteration: int, rows: list[list[Any]]) -> None:
        self.trackio.log({"rollouts/samples": self.trackio.Table(columns=COLUMNS, data=rows)}, step=iteration)

    def finish(self, code: int) -> None:
        self.trackio.finish()


TRACKERS: dict[str, Callable[[Settings, str], Tracker]] = {
    "wandb": Wandb,
    "mlflow": Mlflow,
    "tensorboard": Tensorboard,
    "trackio": Trackio,
}


class Tail:
    """Reader of a growing file. A line whose handling fails is yielded again."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.offset = 0

    def __iter__(self) -> Iterator[dict[str, Any]]:
        if not self.path.exists():
            return
        with self.path.open("rb") as file:
            file.seek(self.offset)
            while (line := file.readline()).endswith(b"\n"):
                yield json.loads(line)
                self.offset += len(line)


def values_of(line: dict[str, Any], ambiguous: list[str]) -> dict[str, float]:
    """A line of metrics.jsonl under the names that trackers get. Its iteration is the tracker's step.

    A metric keeps its name from the program. An evaluation's metric becomes `eval/NAME` if training has a metric of the
    same name. Timings are under `seconds/` and `run/`, and sources under `eval_by_source/` and `step_by_source/`.
    """
    if line["kind"] == "eval":
        shared = {name for name in line["metrics"] if name in ambiguous or "." in name or name.endswith("/failed")}
        values = {f"eval/{name}" if name in shared else name: x for name, x in line["metrics"].items()}
    else:
        values = line["metrics"] | {f"seconds/{call}": x for call, x in line["seconds"].items()}
        for name in ("total_seconds", "sampled_tokens", "answer_tokens", "gpu_memory", "gpu_utilisation"):
            values[f"run/{name}"] = line.get(name)
        for kind, flops in line.get("flops", {}).items():
            values[f"run/{kind}_flops_per_second"] = flops["per_second"]
            values[f"run/{kind}_share_of_peak"] = flops.get("share_of_peak")
    for source, metrics in line.get("sources", {}).items():
        values |= {f"{line['kind']}_by_source/{key_part(source)}/{name}": x for name, x in metrics.items()}
    return {name: x for name, x in values.items() if x is not None}


def key_part(source: str) -> str:
    """A source's name within a key, which trackers use as a path. If that changes it, a checksum keeps it distinct."""
    plain = "".join(c if c.isalnum() or c in "_-" else "_" for c in source)[:60]
    return plain if plain == source else f"{plain}-{zlib.crc32(source.encode()):08x}"


def row_of(sample: dict[str, Any]) -> list[Any]:
    """Makes a table row of a sample. For an episode, the response is its transcript and the reason that it ended."""
    prompt = sample["prompt"]
    response = sample["response"]
    if sample.get("messages"):
        response = f"{transcript(sample['messages'])}\n(end: {sample.get('end')})"
    return [
        sample["iteration"],
        transcript(prompt) if isinstance(prompt, list) else str(prompt),
        response,
        sample["reward"],
    ]


def transcript(messages: list[dict[str, Any]]) -> str:
    def line(message: dict[str, Any]) -> str:
        calls = [json.dumps(call.get("function", call), ensure_ascii=False) for call in message.get("tool_calls") or []]
        thread = f"[thread {message['thread']}] " if "thread" in message else ""
        return f"{thread}{message.get('model', message['role'])}: " + " ".join(
            filter(None, [str(message.get("content") or ""), *calls])
        )

    return "\n".join(map(line, messages))


class Relay:
    """Sends new lines to a tracker. Iterations that a resumed run repeats identically are sent once.

    On GPUs, a repeated iteration may have other metrics. Those are sent too, and the tracker keeps both values.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.path = Path(settings.run, "trackers", f"{settings.tracker}.json")
        self.state = (
            State(**json.loads(self.path.read_bytes())) if settings.resumed and self.path.is_file() else State()
        )
        self.tracker = TRACKERS[settings.tracker](settings, self.state.id)
        self.state.id = self.tracker.id
        self.save()

        self.metrics = Tail(Path(settings.run, "metrics.jsonl"))
        self.samples = Tail(Path(settings.run, "samples.jsonl"))
        self.rows: deque[list[Any]] = deque(maxlen=TABLE_ROWS)

    def save(self) -> None:
        staged = self.path.with_suffix(f".{uuid.uuid4().hex}")
        staged.write_text(json.dumps(asdict(self.state)))
        staged.replace(self.path)

    def send_metrics(self, notify: Callable[[str], None]) -> None:
        state = self.state
        for line in self.metrics:
            kind = line["kind"]
            iteration = line["iteration"]
            key = f"{kind} {iteration}"
            checksum = zlib.crc32(json.dumps(line["metrics"]).encode())
            if iteration <= getattr(state, kind):
                if state.checksums.get(key, checksum) == checksum:
                    continue
                notify(f"iterations from {iteration} on are sent again with new values; the abandoned ones stay there")
                state.eval = min(state.eval, iteration - 1)
                state.samples = min(state.samples, iteration - 1)

            self.tracker.metrics(iteration, values_of(line, self.settings.ambiguous))
            setattr(state, kind, iteration)
            state.checksums = dict([*state.checksums.items(), (key, checksum)][-REMEMBERED_LINES:])
            self.save()

    def send_samples(self) -> bool:
        """Returns whether there were new lines."""
        for sample in self.samples:
            # An iteration's samples are complete when its metrics are there.
            if sample["iteration"] > self.state.step:
                break
            if sample["iteration"] > self.state.samples:
                self.rows.append(row_of(sample))
        if not self.rows:
            return False

        self.tracker.table(self.state.step, list(self.rows))
        self.rows.clear()
        self.state.samples = self.state.step
        self.save()
        return True


class Run:
    """The pipes to `rlhf run`."""

    def __init__(self) -> None:
        # The pipes move to private descriptors, so that packages print to the log, and a prompt for a key reads EOF.
        self.input = os.fdopen(os.dup(0), "rb")
        self.output = os.dup(1)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)

        self.settings = Settings(**json.loads(self.input.readline()))
        self.over = threading.Event()
        self.code = 1
        threading.Thread(target=self.wait, daemon=True).start()

    def wait(self) -> None:
        self.code = int(self.input.read().strip() != b"done")
        self.over.set()
        time.sleep(LINGER_SECONDS)
        os._exit(1)

    def notify(self, text: str) -> None:
        try:
            os.write(self.output, f"{text.splitlines()[0][:300]}\n".encode(errors="replace"))
        except BrokenPipeError:
            print(text)


def follow(run: Run) -> int:
    relay = None
    table_due = 0.0
    has_failed = False

    while True:
        is_last = run.over.is_set()
        pause = POLL_SECONDS
        try:
            if relay is None:
                relay = Relay(run.settings)
                run.notify(str(relay.tracker.location))
            relay.send_metrics(run.notify)
            if run.settings.sends_samples and (is_last or time.monotonic() >= table_due) and relay.send_samples():
                table_due = time.monotonic() + TABLE_SECONDS
            if is_last:
                relay.tracker.finish(run.code)
                return 0
        except Exception as error:  # noqa: BLE001 - each package has its own exception for an unreachable server
            traceback.print_exc()
            if isinstance(error, ImportError) and relay is None:
                run.notify(f"{error}; `{sys.executable} -m pip install {run.settings.tracker}` installs it")
                return 1
            if not has_failed:
                run.notify(f"{type(error).__name__}: {error}")
            if is_last:
                return 1
            has_failed = True
            pause = RETRY_SECONDS

        run.over.wait(pause)


def main() -> int:
    run = Run()
    with open(Path(run.settings.run, "trackers", f"{run.settings.tracker}.log"), "rb") as log:
        try:
            # The tracker of an earlier start may still be sending.
            fcntl.flock(log, fcntl.LOCK_EX)
        except OSError:
            print("this file system does not support locks")
        return follow(run)


sys.exit(main())
