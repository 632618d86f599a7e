"""Kept states, and faults while they are thinned or branched. `tasks.rs` starts these tests."""

import itertools
import os
import shutil
import subprocess
import unittest
from pathlib import Path
from unittest import mock

import rlhf
from branches import TASK, contents, curve, models
from row_identities import succeed
from runs import ROOT, Scene, command

LONG = ["grpo", *TASK[:-1], "steps=9"]


def kept(run):
    return sorted(int(state.name) for state in Path(run).glob("kept-states/*"))


def backdate(run):
    for path in [Path(run, "program.rlhf"), *Path(run).glob("kept-states/*")]:
        os.utime(path, (0, 0))


def inflate(folder, share):
    """Adds a sparse file whose size is a share of the free disk."""
    with Path(folder, "ballast").open("wb") as file:
        file.truncate(int(share * shutil.disk_usage(".").free))


class Keeping(Scene):
    def test_only_a_long_run_keeps_states_by_default(self):
        self.train(*LONG, "--iterations=1")
        self.assertEqual(kept("run"), [])
        backdate("run")
        self.assertIn("--from run@N (N: 2)", succeed("run", "--resume=run", "--iterations=2"))
        backdate("run")
        succeed("run", "--resume=run", "--iterations=3", "--keep-every=0")
        self.assertEqual(kept("run"), [2])

    def test_states_stay_within_their_share_and_yield_to_a_save(self):
        self.train(*LONG, "--iterations=3", "--keep-every=1")
        for state in Path("run/kept-states").iterdir():
            inflate(state, 0.135)
        self.assertIn("a quarter of the free disk", succeed("run", "--resume=run", "--iterations=4"))
        self.assertEqual(kept("run"), [2, 3, 4])

        # No state goes for a save that would not fit without them either.
        inflate("run/resume-state", 2)
        succeed("run", "--resume=run", "--iterations=5", "--keep-every=0")
        inflate("run/resume-state", 1.07)
        self.assertEqual(kept("run"), [2, 3, 4])
        self.assertIn("to make room for a save", succeed("run", "--resume=run", "--iterations=6"))
        self.assertEqual(kept("run"), [2, 4])

    def test_branch_begins_while_its_parent_saves(self):
        params = dict(word.split("=") for word in TASK) | {"steps": 100_000}
        parent = rlhf.run("grpo", out="parent", quiet=True, options={"threads": 1, "keep_every": 20}, **params)
        self.addCleanup(parent.stop)
        iterations = (event.iteration for event in parent if isinstance(event, rlhf.Iteration))
        self.assertIn(41, iterations)

        branch = rlhf.branch("parent", out="branch", quiet=True)
        first = next(event.iteration for event in branch if isinstance(event, rlhf.Iteration))
        branch.stop()
        self.assertTrue(any(iteration > first for iteration in iterations))
        self.assertEqual(curve("branch", "policy.loss")[0], curve("parent", "policy.loss")[first - 1])


class Faults(Scene):
    stride = 15

    def setUp(self):
        super().setUp()
        subprocess.run(["cc", "-shared", "-fPIC", ROOT / "tests/tasks/disk_faults.c", "-o", "faults.so"], check=True)
        self.train(*LONG, "--keep-every=1", out="parent")

    def faults(self, process, first_target):
        """The environments of a kill and of a full disk at some of the forty or so changes of the disk."""
        for at, kills in itertools.product(range(1, 38, self.stride), ["yes", ""]):
            variables = {"FAULT_IN": process, "FAULT_FROM": first_target, "FAULT_AT": str(at), "FAULT_KILLS": kills}
            yield mock.patch.dict(os.environ, variables | {"LD_PRELOAD": os.path.abspath("faults.so")})
            Path("fault").unlink()
            shutil.rmtree("run")

    def test_fault_while_branching_leaves_the_parent_whole(self):
        before = contents("parent")
        words = ["run", "--from=parent@8", "--out=run", "--continue"]
        for fault in self.faults("rlhf", "/.saving-"):
            with fault:
                command(*words)
            succeed(*words)
            self.assertTrue(contents("parent") == before)
            self.assertTrue(models("run") == models("parent"))

    def test_fault_while_thinning_leaves_only_whole_states(self):
        self.train(*LONG, "--iterations=6", out="start")
        shutil.copytree("parent/kept-states", "start/kept-states", ignore=shutil.ignore_patterns("7", "8"))
        backdate("start")
        for fault in self.faults("rlhf-rank", "/.saving-kept"):
            shutil.copytree("start", "run")
            with fault:
                command("run", "--resume=run", "--iterations=7")

            self.assertGreaterEqual(len(kept("run")), 5)
            for iteration in kept("run"):
                original = "run/resume-state" if iteration == 7 else f"parent/kept-states/{iteration}"
                self.assertTrue(contents(f"run/kept-states/{iteration}") == contents(original))
            succeed("run", "--resume=run")
            self.assertTrue(models("run") == models("parent"))


class ManyFaults(Faults):
    stride = 6


if __name__ == "__main__":
    unittest.main()
