"""Tests of the checks that run on a real GPU, where a fault of their own would waste the card's time.

RLHF_EXECUTABLE names `rlhf`, and RLHF_CUDA the folder of the stand-in GPU.
"""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import family_logits
from cases import draw_case
from features import REAL_GPU
from files import FIXTURES, HERE, PROGRAM

LAYOUTS = HERE.parent / "real_gpu/layouts.py"
COMBINATIONS = HERE / "run"


def seed_with(feature):
    """A seed of `--real-gpu` that has the feature, and runs nothing before it starts its server."""
    drawn = ((seed, draw_case(seed, REAL_GPU).features) for seed in range(1000))
    return next(str(seed) for seed, features in drawn if features.get(feature) and not features.get("from_adapter"))


class InFolder(unittest.TestCase):
    def setUp(self):
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        self.folder = Path(scratch.name)

    def script(self, name, text):
        path = self.folder / name
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)
        return path

    def python(self, *arguments, **variables):
        """The exit code and the output."""
        ran = subprocess.run(
            [sys.executable, *arguments], env=os.environ | variables, capture_output=True, text=True, check=False
        )
        return ran.returncode, ran.stdout + ran.stderr


class SharedGpu(InFolder):
    def layout(self, rlhf):
        # Emulated kernels would take most of the time.
        return self.python(LAYOUTS, rlhf, "dp", "--seconds=1000", RLHF_FALLBACK="all", RLHF_DOCTOR="off")

    def test_ranks_share_the_gpu(self):
        code, output = self.layout(os.environ["RLHF_EXECUTABLE"])
        self.assertEqual(code, 0, output)
        self.assertIn("dp agrees", output)
        self.assertRegex(output, "switched off as forced: .*cuda_graph")

    def test_ranks_are_refused_without_the_variable(self):
        rlhf = shlex.quote(os.environ["RLHF_EXECUTABLE"])
        code, output = self.layout(self.script("rlhf", f'RLHF_TEST_SHARED_GPU=0 exec {rlhf} "$@"'))
        self.assertEqual(code, 1, output)
        self.assertIn("ranks 0 and 1 have the same GPU", output)


class LayoutFailures(InFolder):
    def test_failed_task_ends_the_waiting_one_and_later_cases_run(self):
        pids, ready = self.folder / "pids", self.folder / "ready"
        os.mkfifo(ready)
        waits = f"echo $$ >>'{pids}'; echo waiting for a peer; echo >'{ready}'; exec sleep 100000"
        fails = f"read line <'{ready}'; echo no such card; exit 3"
        rlhf = self.script("rlhf", f'case "$RLHF_TASK" in 0) {waits};; 1) {fails};; esac')

        code, output = self.python(LAYOUTS, rlhf, "dp", "tp", "--jobs=1", "--seconds=100000")
        self.assertEqual(code, 1, output)
        for name in "dp", "tp":
            self.assertIn(f"{name} FAILS: task-0 has not ended, task-1 exits with 3", output)
        self.assertIn("waiting for a peer", output)
        self.assertIn("no such card", output)
        self.assertEqual([Path("/proc", pid).exists() for pid in pids.read_text().split()], [False, False])

    def test_hang_ends_at_the_time_limit(self):
        code, output = self.python(LAYOUTS, self.script("rlhf", "exec sleep 100000"), "dp", "--seconds=0.1")
        self.assertEqual(code, 1, output)
        self.assertIn("dp FAILS: the time is up: reference has not ended", output)


class SeedReports(InFolder):
    def test_signal_to_the_group_while_the_engine_starts_is_no_failure(self):
        started = self.folder / "started"
        os.mkfifo(started)
        python = self.script("python", f"echo $$ >'{started}'; exec sleep 100000")
        command = [sys.executable, COMBINATIONS, self.script("rlhf", "exit 1"), seed_with("engine"), "--real-gpu"]
        environment = os.environ | {"RLHF_PYTHON": str(python)}

        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, start_new_session=True) as test:
            server = Path("/proc", started.read_text().strip())
            os.killpg(test.pid, signal.SIGTERM)
            self.assertEqual(test.stdout.read().decode(), "0 passed, 0 failed, 1 not finished\n")
        self.assertEqual(test.returncode, 130)
        self.assertFalse(server.exists())

    def test_engine_that_cannot_start_shows_its_log(self):
        python = self.script("python", "echo no module named torch >&2; exit 4")
        rlhf = self.script("rlhf", "exit 1")
        code, output = self.python(COMBINATIONS, rlhf, seed_with("engine"), "--real-gpu", RLHF_PYTHON=str(python))
        self.assertEqual(code, 1, output)
        self.assertIn("the engine exits with 4 before it serves", output)
        self.assertIn("no module named torch", output)

    def test_failed_run_shows_its_whole_message_and_the_log_of_its_rank(self):
        fails = "mkdir planned; seq 500 >planned/rank.log; echo '× first line'; echo '│ second line'; exit 1"
        rlhf = self.script("rlhf", f'if [ "$1" = run ]; then {fails}; fi')
        python = self.script("python", "echo http://engine.invalid")
        code, output = self.python(COMBINATIONS, rlhf, seed_with("engine"), "--real-gpu", RLHF_PYTHON=str(python))
        self.assertEqual(code, 1, output)
        lines = [line.strip() for line in output.splitlines()]
        for expected in "│ second line", "planned/rank.log:", "1", "[460 more lines]", "500":
            self.assertIn(expected, lines)


class UnfitEngine(InFolder):
    def fixture(self, name, **changes):
        """A copy with another config.json, and without the results that a bundle lacks."""
        results = shutil.ignore_patterns("expected.safetensors", "rows.json")
        config = shutil.copytree(FIXTURES / name, self.folder / name, ignore=results) / "config.json"
        config.write_text(json.dumps(json.loads(config.read_text()) | changes))
        return config.parent

    def test_logits_are_those_of_the_fixtures(self):
        self.assertTrue(family_logits.FILE.read_text() == family_logits.text(), f"run {family_logits.__file__}")

    def test_server_names_the_families_that_its_transformers_gets_wrong(self):
        # transformers 5.17 clamps at 7 whatever the config says, and does not know Qwen4.
        fixtures = [self.fixture("gpt-oss", swiglu_limit=7.0), self.fixture("qwen4", model_type="not_released")]
        command = [sys.executable, HERE / "engine_server.py", "--fixtures", self.fixture("qwen3"), *fixtures]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
            line = server.stdout.readline()
            server.kill()
        self.assertRegex(line, r"^the logits of gpt-oss in transformers \S+ are off by \S+; .* does not know qwen4$")

    def test_seed_runs_without_an_unfit_server_only_on_a_real_gpu(self):
        python = self.script("python", "echo it lacks the family")
        rlhf = self.script("rlhf", f'if [ "$1" = run ]; then cp {PROGRAM} "$COPY"; exit 5; fi')
        copy = self.folder / "copy"
        variables = {"RLHF_PYTHON": str(python), "COPY": str(copy)}

        for feature in "engine", "served_teacher":
            _, output = self.python(COMBINATIONS, rlhf, seed_with(feature), "--real-gpu", **variables)
            self.assertRegex(output, "the planned run exits with 5.*without the engine, since it lacks the family")
            self.assertNotIn("engine:", copy.read_text())

        code, output = self.python(COMBINATIONS, rlhf, seed_with("engine"), **variables)
        self.assertEqual(code, 1, output)
        self.assertIn("failed: [runs] it lacks the family", output)


if __name__ == "__main__":
    unittest.main()
