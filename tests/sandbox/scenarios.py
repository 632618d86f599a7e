"""Runs the named scenarios, or all, each in a folder of its own. `run` starts this script in new namespaces."""

import contextlib
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

import coding_agent
import verifiers_agent
from scene import Scene, ScriptedPolicy
from transformers.utils.logging import disable_progress_bar

LAST_PATIENCE = 5


def play(scenario, policy, folder):
    """Repeats a scenario with longer time limits if it has failed after a timeout, which may be the machine's fault."""
    for patience in (1, LAST_PATIENCE):
        with contextlib.chdir(tempfile.mkdtemp(dir=folder)):
            try:
                return scenario(Scene(policy, patience))
            except AssertionError:
                has_timed_out = any("no answer within" in log.read_text() for log in Path().glob("rlhf-*.log"))
                if patience == LAST_PATIENCE or not has_timed_out:
                    raise
                traceback.print_exc()


def main(*names):
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "start this script with tests/sandbox/run"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "--types", "tmpfs", "tmpfs", "/run"], check=True)
    disable_progress_bar()

    known = {scenario.__name__: scenario for scenario in coding_agent.SCENARIOS + verifiers_agent.SCENARIOS}
    failed = []
    with tempfile.TemporaryDirectory() as folder:
        policy = ScriptedPolicy(Path(folder, "scripted"))
        for name in names or known:
            started = time.monotonic()
            try:
                play(known[name], policy, folder)
                print(f"{name}: ok in {time.monotonic() - started:.0f} s", flush=True)
            except AssertionError:
                failed.append(name)
                traceback.print_exc()
    assert not failed, failed


if __name__ == "__main__":
    main(*sys.argv[1:])
