"""Tests of the checks that run on a real GPU, where a fault of their own would waste the card's time.

RLHF_EXECUTABLE names `rlhf`, and RLHF_CUDA the folder of the stand-in GPU.
"""

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from files import HERE

LAYOUTS = HERE.parent / "real_gpu/layouts.py"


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


if __name__ == "__main__":
    unittest.main()
