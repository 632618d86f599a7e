"""Tests of `prove` that need no GPU. `PlantedKernel` needs RLHF_EXECUTABLE, and the stand-in GPU in RLHF_CUDA."""

import contextlib
import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import unittest
from pathlib import Path
from unittest import mock

HERE = Path(__file__).resolve().parent
sys.path += [str(HERE.parents[1]), str(HERE.parent / "combinations")]
import layouts
from bench.common.measuring import Json
from bench.gpu import trace
from bench.gpu.jobs import JOBS
from learning import find_faults
from processes import session_members
from proof.bundle import Bundle
from proof.checks import Check, Slot, Stage
from proof.main import ENTRIES
from proof.report import Report
from proof.schedule import Limits, run_slots
from proof.stages import SLOTS, Commands


def shell(name: str, script: str) -> Check:
    return Check(name, ["sh", "-c", script])


def alone(stage: str, *checks: Check) -> Slot:
    return Slot([Stage(stage, checks)], reserved_seconds=100)


class InFolder(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.out = self.folder / "report"

    def checks(self, stage: str) -> Json:
        return dict(json.loads((self.out / "report.json").read_text())["stages"][stage]["checks"])

    def statuses(self, stage: str) -> dict[str, str]:
        return {name: check["status"] for name, check in self.checks(stage).items()}

    def script(self, name: str, text: str) -> None:
        file = self.folder / name
        file.parent.mkdir(exist_ok=True)
        file.write_text(f"#!/bin/sh\n{text}\n")
        file.chmod(0o755)


class Stages(InFolder):
    def run_slots(self, *slots: Slot) -> None:
        """Time stands still, except that it jumps past a stage's limit when the file `hanging` appears."""

        def clock() -> float:
            return Limits.stage_seconds + 1 if (self.folder / "hanging").exists() else 0

        report = Report(self.folder / "state.json", self.out, {"GPU": "none"})
        with mock.patch("time.monotonic", clock), contextlib.redirect_stdout(io.StringIO()):
            run_slots(slots, Limits(), {**os.environ, "SHARED": str(self.folder)}, report)

    def logs(self) -> dict[str, bytes]:
        with tarfile.open(self.out / "logs.tar.gz") as archive:
            return {member.name: file.read() for member in archive if (file := archive.extractfile(member))}

    def test_failure_crash_and_hang_are_reported_and_later_stages_run(self) -> None:
        self.run_slots(
            alone("faulty", shell("fails", "echo wrong sum; exit 1"), shell("crashes", "kill -SEGV $$")),
            alone("absent", Check("command", [self.folder / "absent"])),
            alone("stuck", shell("hangs", 'echo waiting; touch "$SHARED/hanging"; sleep 9999'), shell("next", "true")),
            alone("later", shell("passes", "echo fine")),
        )

        self.assertEqual(self.statuses("faulty"), {"fails": "FAILED", "crashes": "CRASHED"})
        self.assertEqual(self.statuses("absent"), {"command": "FAILED"})
        self.assertEqual(self.statuses("stuck"), {"hangs": "TIMED OUT", "next": "NOT STARTED"})
        self.assertEqual(self.statuses("later"), {"passes": "passed"})
        self.assertIn("| fails | FAILED | 0 | wrong sum |", (self.out / "report.md").read_text())
        self.assertEqual(self.logs()["stuck/hangs/output.log"], b"waiting\n")

    def test_hang_leaves_no_process_even_in_another_session(self) -> None:
        child = """trap "" TERM; echo $$ >"$SHARED/session"; touch "$SHARED/hanging"; sleep 9999"""
        self.run_slots(alone("stuck", shell("hangs", f"setsid sh -c '{child}' & wait")))
        self.assertEqual(session_members(int((self.folder / "session").read_text())), [])

    def test_report_has_a_result_before_the_next_check_starts(self) -> None:
        self.run_slots(alone("both", shell("first", "echo early"), shell("second", 'grep early "$SHARED"/report/*.md')))
        self.assertEqual(self.statuses("both"), {"first": "passed", "second": "passed"})

    def test_later_command_adds_to_the_report_and_replaces_what_it_repeats(self) -> None:
        self.run_slots(alone("first", shell("kept", "true"), shell("repeated", "false")))
        self.run_slots(alone("first", shell("repeated", "true")), alone("second", shell("new", "true")))
        self.assertEqual(self.statuses("first"), {"kept": "passed", "repeated": "passed"})
        self.assertEqual(self.statuses("second"), {"new": "passed"})

    def test_only_a_failed_check_keeps_the_logs_of_its_runs(self) -> None:
        writes = "mkdir run; echo reason >run/rank.log; echo weights >run/model.safetensors"
        self.run_slots(alone("seeds", shell("1", writes), shell("2", f"{writes}; exit 1")))
        self.assertEqual(set(self.logs()), {"seeds/1/output.log", "seeds/2/output.log", "seeds/2/run/rank.log"})

    def test_report_has_figures_but_no_folder_of_the_machine(self) -> None:
        script = """echo '{"log": "'"$PWD"'/rank.log", "error": NaN}' >found.json; echo "3 GB/s in $SHARED/model" """
        self.run_slots(alone("stage", shell("check", script)))
        check = self.checks("stage")["check"]
        self.assertEqual(check["summary"], "3 GB/s in …/model")
        self.assertEqual(check["figures"], {"found": {"log": "…/rank.log", "error": "NaN"}})

    def test_stage_gets_the_time_that_later_ones_have_not_reserved(self) -> None:
        slots = [alone("first"), alone("second"), alone("third")]
        self.assertEqual(Limits(1200).seconds_for(slots, elapsed=0), 180)
        self.assertEqual(Limits(1200).seconds_for(slots, elapsed=870), 130)
        self.assertEqual(Limits(150).seconds_for(slots, elapsed=0), 50)

    def test_reservations_fit_the_limits(self) -> None:
        reserved = [seconds for seconds, _ in SLOTS]
        self.assertLessEqual(sum(reserved), Limits.total_seconds)
        self.assertLessEqual(max(reserved), Limits.stage_seconds)

    def test_stages_name_every_layout_and_every_job(self) -> None:
        jobs = [job for entry in ENTRIES.values() if entry.make_check is Commands.job for job in entry.checks.split()]
        self.assertCountEqual(jobs, JOBS)
        self.assertCountEqual(ENTRIES["layouts"].checks.split(), layouts.CASES)

    def test_weights_are_joined_once_all_pieces_are_there(self) -> None:
        bundle = Bundle(self.folder)
        bundle.smollm2.mkdir()
        (bundle.smollm2 / "model.safetensors.2-of-2").write_text("second")
        bundle.join_weights()
        self.assertFalse((bundle.smollm2 / "model.safetensors").exists())

        (bundle.smollm2 / "model.safetensors.1-of-2").write_text("first ")
        bundle.join_weights()
        self.assertEqual((bundle.smollm2 / "model.safetensors").read_text(), "first second")


class Verdicts(InFolder):
    def test_learning_needs_a_gain_on_the_gpu_with_all_kernels(self) -> None:
        good = {"accuracy": {0: 0.5, 15: 0.4, 30: 0.7}, "device": "cuda", "fallbacks": {"ema": "slower"}}
        self.assertEqual(find_faults(good, "cuda"), [])

        bad = {"accuracy": {0: 0.5, 15: 0.9, 30: 0.52}, "device": "cpu", "fallbacks": {"norm": "faulty"}}
        self.assertRegex("; ".join(find_faults(bad, "cuda")), "not risen.*device cpu.*`norm` is switched off")

    def test_crash_in_one_module_of_the_kernel_tests_spares_the_others(self) -> None:
        self.script(
            "tests",
            """case "$*" in
                *--list*) printf '%s: test\\n' norm::first norm::second rotary::only ;;
                *norm::*) echo 'test norm::first ... ok'; kill -SEGV $$ ;;
            esac""",
        )
        command = [sys.executable, HERE / "kernel_tests.py", self.folder / "tests"]
        done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 1)
        self.assertEqual(done.stdout.splitlines()[-1], "2 of 3 tests passed; these did not: norm::second")

    def test_trace_sums_kernels_and_gaps(self) -> None:
        add = "at::native::CUDAFunctor_add<c10::BFloat16>"
        lines = [
            "0\tnvjet_tst_128x8_64x12_2x1_v_bz_TNT",
            f"1\tvoid at::native::vectorized_elementwise_kernel<8, {add} >(int, {add})",
            "2\tcopy to the host",
            "1000000\t3000000\t1\t0",
            # Another stream copies during that product.
            "1500000\t2000000\t0\t2",
            "3010000\t4010000\t1\t0",
            "8010000\t8260000\t0\t1",
            "0\t0\t0\t1",
            "9000000\t91",
        ]
        summary = trace.summarize(trace.read_launches("\n".join(lines)))
        expected = [
            ("idle after GEMM (cuBLAS)", False, 4.0, 1),
            ("GEMM (cuBLAS)", True, 3.0, 2),
            ("copy to the host", False, 0.5, 1),
            ("elementwise CUDAFunctor_add", False, 0.25, 1),
            ("idle between launches", True, 0.01, 1),
        ]
        self.assertEqual([tuple(entry.values()) for entry in summary], expected)


class PlantedKernel(InFolder):
    def prove(self, spoiled: str) -> int:
        """Runs the doctor, and then a stage whose executable is a script that passes."""
        self.script("bin/kernel-tests", "echo 'module::name: test'")
        (self.folder / "bin/rlhf").symlink_to(os.environ["RLHF_EXECUTABLE"])
        (self.folder / "algorithms").symlink_to(HERE.parents[1] / "algorithms")
        command = [sys.executable, str(HERE / "prove"), "kernels", "kernel-tests", f"--bundle={self.folder}"]
        command += ["--size=tiny", "--seconds=9999", "--stage-seconds=9999"]
        return subprocess.run(command, env=os.environ | {"RLHF_GPU_SPOIL": spoiled}, check=False).returncode

    def assert_reported(self, spoiled: str, verdict: str) -> None:
        self.assertEqual(self.prove(spoiled), 1)
        doctor = self.checks("kernels")["doctor"]
        self.assertEqual(doctor["status"], "FAILED")
        self.assertRegex(doctor["summary"], rf"`adamw` is switched off as faulty.*: {verdict}")
        self.assertEqual(self.statuses("kernel-tests"), {"all": "passed"})

    def test_wrong_kernel_is_reported_and_the_next_stage_runs(self) -> None:
        self.assert_reported("adamw_step", "disagrees")

    def test_crashing_kernel_is_reported_and_the_next_stage_runs(self) -> None:
        self.assert_reported("adamw_step:crash", "failed")


if __name__ == "__main__":
    unittest.main()
