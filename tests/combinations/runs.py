"""The runs of one case: planned, on one rank for reference, and interrupted."""

import json
import os
import random
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

from cases import Case
from compare import assert_close, assert_identical, assert_identity, assert_same_end
from failure import Failure, Property, Refused, UnfitEngine
from features import Features
from files import FIXTURES, HERE, PROGRAM, SFT_PROGRAM, write_case
from logs import excerpts
from plans import layout_flags
from processes import Completed, Interruption, first_line, rank_processes, run_command, send, session_members
from program import ITERATIONS, OTHER_TASK, SFT_RUN, TASK, evaluated_metric
from records import assert_same_records, assert_terms_add_up

# The time that a rank waits for another, which bounds the cost of a collective mismatch.
PATIENCE_SECONDS = 90
INTERRUPTED_CODE = 130
NO_ROWS = "rows meet this condition"
ONE_RANK = ["--layout", "d1"]
TASK_SETTINGS = ["weights=0.1,0.5", "score.workers=1", "policy.optim.beta2=0.9"]
MEASURE_SETTINGS = ["measure=user_code.py:fragile_measure", "measure.workers=1", "measure.otherwise=worst"]


class CaseRuns:
    """The commands of a case, in its folder. Each appends its command line to `commands.sh`."""

    def __init__(self, rlhf: Path, case: Case, folder: Path) -> None:
        self.rlhf, self.case, self.folder = rlhf, case, folder
        self.get = case.features.get
        self.notes: list[str] = []
        self.servers = ""
        self.latest_run = ""
        on_stand_in = self.get("cuda") is True and bool(os.environ.get("RLHF_CUDA"))
        self.on_gpu = on_stand_in or self.get("cuda") == "real"

        self.sources = ["sums=sums-*.jsonl", "given=user_code.py:by_name"] if self.get("replaced_sources") else []
        if mixture := self.get("mixture"):
            self.sources += [f"task={TASK},{OTHER_TASK}", *([] if mixture == "joined" else [f"mix={mixture}"])]
        second_score = "partial_score" if self.get("python_reward") else "by_name"
        self.sources += [f"score=task,user_code.py:{second_score}", *TASK_SETTINGS] if self.get("task") else []
        self.sources += MEASURE_SETTINGS if self.get("measure") else []
        self.sources += ["eval_samples=2"] if self.get("eval_samples") else []
        keep = {"last": ["--keep", "2"], "best": ["--keep-best", f"max:{evaluated_metric(case.features)}"]}
        self.program = [PROGRAM, *self.sources, "--seed", str(case.seed), *keep.get(self.get("keep", ""), [])]
        self.program += ["--skip-non-finite", "8"] if self.get("skip_non_finite") else []
        self.program += ["--dtype", "bf16" if self.get("bf16") else "f32"] if self.get("dtype_flag") else []

        self.device = ["--device", "cuda"] if self.on_gpu else []
        self.inspect = ["--inspect", f"1,{ITERATIONS}"] if self.get("inspect") else []
        self.plan = layout_flags(case.plan)

        self.variables = {"RLHF_TEST_SIZES": "small"} if self.get("small_sizes") else {}
        if on_stand_in:
            self.variables["RLHF_GPU_COUNT"] = str(self.get("ranks", 1))
            self.variables["REWARD_CUDA_DRIVER"] = f"{os.environ['RLHF_CUDA']}/libcuda.so.1"
            self.variables["RLHF_GPU_LAUNCHES"] = str(folder / "launches.txt")
            self.variables["RLHF_GPU_SLOW"] = str(random.Random(f"{case.seed} slowed GPU").getrandbits(30))
        self.variables |= {"RLHF_ALL_REDUCE": "symmetric"} if self.get("symmetric_all_reduce") else {}

    def check(self) -> list[str]:
        """Raises `Failure` or `Refused`, or returns notes on what could not be tested."""
        write_case(self.case, self.folder)
        if self.get("cuda") and not self.on_gpu:
            self.notes.append("on the CPU, since RLHF_CUDA is not set")
        if self.get("from_adapter"):
            data = [source for source in self.sources if source.startswith("sums=")]
            self.run_to_end(SFT_RUN, [SFT_PROGRAM, *data, "--out", SFT_RUN], {}, Property.RUNS)

        has_server = self.get("engine") or self.get("served_teacher")
        with engine_server(self.folder, self.case.features) if has_server else nullcontext("") as self.servers:
            self.run_planned()
            self.count_launches()
            assert_identity(self.case.features, self.folder / "planned")
            sizes = {"RLHF_TEST_SIZES": "exhaustive"} if self.get("exhaustive_reference") else {}
            self.run_to_end(
                "reference", [*self.program, *self.inspect, "--out", "reference", *ONE_RANK], sizes, Property.RUNS
            )
            self.notes += assert_close(self.case.features, self.folder, "planned")
            if self.get("searched"):
                self.run_searched()
            if self.get("branch"):
                self.run_branch()
            if self.inspect:
                self.check_records()
            if self.get("interruption"):
                self.run_interrupted()
                self.resume()
        return list(dict.fromkeys(self.notes))

    def logs(self) -> str:
        """Excerpts of the command lines, and of the logs of the engine, of the latest run and of its ranks."""
        files = [self.folder / "commands.sh", self.folder / "engine.log"]
        if self.latest_run:
            # The interrupted run has the directory in which it resumes.
            directory = "resumed" if self.latest_run == "interrupted" else self.latest_run
            files += [self.folder / f"{self.latest_run}.log", *sorted(self.folder.glob(f"{directory}/**/*.log"))]
        return excerpts(self.folder, files)

    def count_launches(self) -> None:
        if (launches := self.folder / "launches.txt").exists():
            self.notes.append(f"{len(launches.read_bytes().splitlines())} launches in one order")

    def check_records(self) -> None:
        assert_terms_add_up(self.folder / "planned", ITERATIONS)
        if not self.get("bf16"):
            assert_same_records(self.folder / "reference", self.folder / "planned")

    def run_planned(self) -> None:
        flags = [*self.program, *self.device, *self.plan, *self.inspect, "--out", "planned"]
        flags += ["--keep-every", str(self.get("branch"))] if self.get("branch") else []
        try:
            self.run_to_end("planned", flags, self.variables, Property.RUNS)
        except Failure as failure:
            if NO_ROWS in str(failure):
                alone = self.command("reference", run_arguments([*self.program, "--out", "reference", *ONE_RANK]), {})
                if str(failure).endswith(first_error(alone.output)) and NO_ROWS in alone.output:
                    raise Refused(first_error(alone.output)) from None
            if not (self.folder / "planned" / "job.json").exists():
                checked = self.command(
                    "check", ["check", PROGRAM, *self.sources, "--scripts", "--format", "concise"], self.variables
                )
                if checked.code == 1:
                    raise Refused(first_error(checked.output)) from None
            raise

    def run_searched(self) -> None:
        """The planner's own choice for the same ranks."""
        search = ["--plan", "auto", "--ranks", str(self.get("ranks", 1))]
        flags = [*self.program, *self.device, *search, "--out", "searched"]
        self.run_to_end("searched", flags, self.variables, Property.RUNS)
        self.notes += assert_close(self.case.features, self.folder, "searched")

    def run_branch(self) -> None:
        flags = ["--from", f"planned@{self.get('branch')}", "--out", "branch"]
        self.run_to_end("branch", flags, self.variables, Property.RESUMES)
        if not self.on_gpu:
            assert_same_end(self.folder / "planned", self.folder / "branch")

    def run_interrupted(self) -> None:
        iterations = 2 if self.get("interrupt_late") else 1
        flags = [*self.program, *self.device, *self.plan, "--out", "resumed"]
        flags += ["--continue"] if self.get("continue_flag") else []
        if self.get("interruption") == "iterations":
            self.run_to_end("interrupted", [*flags, "--iterations", str(iterations)], self.variables, Property.RUNS)
            return

        metrics, broken = self.folder / "resumed" / "metrics.jsonl", self.folder / "broken"
        strike, expected = {
            "SIGINT": (lambda pid: send(signal.SIGINT, [pid]), INTERRUPTED_CODE),
            "SIGTERM": (lambda pid: send(signal.SIGTERM, [pid]), INTERRUPTED_CODE),
            "SIGKILL": (lambda pid: send(signal.SIGKILL, [pid]), -signal.SIGKILL),
            "preemption": (lambda pid: send(signal.SIGTERM, session_members(pid)), INTERRUPTED_CODE),
            "lost-rank": (lambda pid: send(signal.SIGKILL, rank_processes(pid)[-1:]), 0),
            "failure": (lambda _: broken.touch(), 1),
        }[self.get("interruption", "")]
        flags += ["--restarts", "1"] if self.get("interruption") == "lost-rank" else []
        interruption = Interruption(
            strike, is_due=lambda: metrics.exists() and metrics.read_bytes().count(b'"kind":"step"') >= iterations
        )

        code, output = self.command("interrupted", run_arguments(flags), self.variables, interruption)
        broken.unlink(missing_ok=True)
        if code == 0 and expected != 0:
            self.notes.append("the run ended before its interruption")
        elif code != expected:
            raise Failure(Property.RESUMES, f"{self.get('interruption')} gives exit code {code}: {first_error(output)}")
        elif code > 0 and not (self.folder / "resumed" / "resume-state").exists():
            raise Failure(Property.RESUMES, f"{self.get('interruption')} saves no state: {first_error(output)}")

    def add_unread_column(self) -> None:
        for file in self.folder.glob("*.jsonl"):
            rows = [json.loads(line) | {"remark": at} for at, line in enumerate(file.read_text().splitlines())]
            file.write_text("".join(json.dumps(row) + "\n" for row in rows))

    def resume(self) -> None:
        if self.get("unread_edit"):
            self.add_unread_column()

        # After a signal the run may have saved nothing or be complete, and only `--continue` accepts both.
        if self.get("interruption") == "iterations" and not self.get("continue_flag"):
            flags = ["--resume", "resumed"]
        else:
            flags = [*self.program, *self.device, "--out", "resumed", "--continue"]
            flags += [] if self.get("resume_on_one_rank") else self.plan
        flags += ONE_RANK if self.get("resume_on_one_rank") else []
        self.run_to_end("resumed", flags, self.variables, Property.RESUMES)
        if self.get("resume_on_one_rank") or self.on_gpu:
            self.notes += assert_close(self.case.features, self.folder, "resumed")
        else:
            assert_identical(self.folder / "planned", self.folder / "resumed")

    def run_to_end(self, name: str, flags: list[str], variables: dict[str, str], tested: Property) -> None:
        code, output = self.command(name, run_arguments(flags), variables)
        if code != 0:
            raise Failure(tested, f"the {name} run exits with {code}: {first_error(output)}")

    def command(
        self, name: str, arguments: list[str], variables: dict[str, str], interruption: Interruption | None = None
    ) -> Completed:
        command = [str(self.rlhf), *arguments]
        if arguments[0] == "run":
            self.latest_run = name
        with (self.folder / "commands.sh").open("a") as script:
            print(*(f"{variable}={value}" for variable, value in variables.items()), *command, file=script)
        inherited = {variable: value for variable, value in os.environ.items() if variable != "RLHF_TEST_SIZES"}
        environment = {"RLHF_PYTHON": sys.executable} | inherited | variables
        environment |= {"RLHF_SERVERS": self.servers, "RLHF_SERVERS_TEACHER": self.servers}
        environment["RLHF_DEVICE"] = "cpu"
        completed = run_command(command, self.folder / f"{name}.log", environment, interruption)
        # A run may outlive a conflict, by a restart or a fallback.
        for log in [*self.folder.glob("*/**/*.log"), self.folder / f"{name}.log"]:
            if conflict := re.search(r"launch orders conflict.*", log.read_text(errors="replace")):
                raise Failure(Property.LAUNCH_ORDER, f"in the {name} run, {conflict[0]}")
        if panic := re.search(r"^.*(panicked|bug in rlhf).*$", completed.output, re.MULTILINE):
            raise Failure(Property.RUNS, f"the {name} run panics: {first_error(completed.output)} {panic[0].strip()}")
        return completed


@contextmanager
def engine_server(folder: Path, features: Features) -> Iterator[str]:
    """Yields the URL of a server. RLHF_PYTHON has transformers."""
    command = [os.environ.get("RLHF_PYTHON", HERE.parents[1] / ".venv/bin/python"), HERE / "engine_server.py"]
    teachers = [features["teacher"]] if features.get("served_teacher") else []
    policies = [features["family"]] if features.get("engine") else []
    command += [folder / teacher for teacher in teachers]
    command += ["--adapters"] if policies and features.get("lora") else []
    command += ["--fixtures", *(FIXTURES / family for family in teachers + policies)]

    with (
        (folder / "engine.log").open("w") as log,
        # `timeout` and Ctrl-C signal the whole process group. A server that died of that would look like a failure.
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, start_new_session=True) as server,
    ):
        try:
            if not (line := first_line(server)):
                raise Failure(Property.RUNS, f"the engine exits with {server.wait()} before it serves")
            if not line.startswith("http://"):
                raise UnfitEngine(line)
            yield line
        finally:
            server.kill()


def run_arguments(flags: list[str]) -> list[str]:
    return ["run", *flags, "--threads", "1", "--patience", str(PATIENCE_SECONDS)]


def first_error(output: str) -> str:
    """The first line that reports an error, or else the last line."""
    lines = [line.strip() for line in output.splitlines() if line.strip()] or [""]
    return next((line for line in lines if re.search(r"^×|error[\[:]|panic|bug in", line)), lines[-1])[:300]
