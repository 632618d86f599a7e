"""However a run is started, its secrets are in no process list or stored file, and its rows reach no tracker."""

import json
import os
import re
import shutil
import socket
import subprocess
import threading
import unittest
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest import mock

import rlhf
import yaml
from runs import Scene, command

# Nothing about this text or its param's name suggests a secret.
SECRET = "planted it's"
JUDGE_KEY = "planted-4-the-judge"
ROW = "confidential"

PROGRAM = """
param licence: secret = ""
param judge: text = ""

data rows = jsonl("rows.jsonl") { question: text }
model policy = causal("./model", optim: adamw(1e-5))
reward graded(t: text) -> float = python("own.py:graded", args: { licence: licence }, workers: 1)
reward counted(t: text) -> float = command("./count", env: ["JUDGE"])
reward judged(t: text) -> float = grade("judge", "{t}", judge, token: "JUDGE")
env game() = python("own.py:Game", turns: 1, args: { licence: licence }, workers: 1)
env app(question: text) = agent("own.py:agent", turns: 1, args: { licence: licence }, workers: 1)

step over rows[B: 1], iterations: 1 {
  played = generate(policy, chat(question), with: game())[T: ..2]
  solved = generate(policy, with: app(question))[U: ..128]
  r      = graded(played.text) + counted(played.text) + judged(played.text) + played.reward + solved.reward
  train policy { minimize -mean(r * logp(policy, played)) }
}
"""

# Each piece of the user's code writes down the command lines of all processes that the test has started.
CODE = """
import json, os, subprocess, urllib.request

def list_processes(caller, licence):
    assert licence.endswith("it's")
    listed = subprocess.check_output(["ps", "-A", "-ww", "-o", "pid=,ppid=,args="], text=True)
    processes = [line.split(None, 2) for line in listed.splitlines()]
    started = [os.environ["TEST_PID"]]
    for parent in started:
        started += [pid for pid, ppid, *_ in processes if ppid == parent]
    with open(f"processes-of-{caller}", "a") as file:
        file.writelines(f"{words}\\n" for pid, _, *words in processes if pid in started)

def graded(t, licence):
    list_processes("reward", licence)
    print(licence)
    return 1

class Game:
    def __init__(self, licence):
        self.licence = licence

    def reset(self):
        pass

    def step(self, text):
        list_processes("environment", self.licence)
        return "", 1, True

def agent(question, licence):
    list_processes("agent", licence)
    body = json.dumps({"model": "policy", "messages": [{"role": "user", "content": question}], "max_tokens": 2}).encode()
    headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    urllib.request.urlopen(urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers))
    return 1
"""
COUNT = """#!/bin/sh
[ -n "$JUDGE" ] && "$RLHF_PYTHON" -c 'import runpy; runpy.run_path("own.py")["list_processes"]("command", "it\\x27s")'
sed s/.*/1/
"""

TRACKER = """
def write_down(*values, **named):
    with open("tracked", "a") as file:
        print(values, named, file=file)
    return named

init = log = finish = Table = write_down
"""

# The part of Ray that the driver uses, with threads as actors.
RAY = """
import sys
from concurrent import futures
from types import SimpleNamespace
from unittest.mock import Mock

sys.modules["ray.util"] = sys.modules["ray.util.placement_group"] = sys.modules["ray.util.scheduling_strategies"] = Mock()
init = kill = get_runtime_context = Mock()
util = SimpleNamespace(get_node_ip_address=lambda: "127.0.0.1")
threads = futures.ThreadPoolExecutor()

class Actor:
    def __init__(self, instance):
        self.instance = instance

    def __getattr__(self, name):
        return SimpleNamespace(remote=lambda *arguments: threads.submit(getattr(self.instance, name), *arguments))

def remote(**_):
    return lambda kind: SimpleNamespace(options=lambda **_: SimpleNamespace(remote=lambda: Actor(kind())))

def get(calls):
    return [call.result() for call in calls] if isinstance(calls, list) else calls.result()

def wait(calls, num_returns, timeout):
    return list(futures.wait(calls, timeout, futures.FIRST_COMPLETED).done), None
"""

SLURM = """
SLURM_JOB_ID=7
srun() { "${@:3}"; }
scontrol() { false; }
"""


class Judge(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200 if self.headers["Authorization"] == f"Bearer {JUDGE_KEY}" else 401)
        self.end_headers()
        self.wfile.write(json.dumps({"choices": [{"message": {"content": "1"}}]}).encode())

    def log_message(self, *_: object) -> None:
        pass


class Planted(Scene):
    def setUp(self) -> None:
        super().setUp()
        judge = self.enterContext(HTTPServer(("127.0.0.1", 0), Judge))
        threading.Thread(target=judge.serve_forever, args=[0.01], daemon=True).start()
        self.addCleanup(judge.shutdown)
        self.params = {"licence": SECRET, "judge": f"http://127.0.0.1:{judge.server_port}/v1"}

        Path("packages").mkdir()
        for name, text in {
            "p.rlhf": PROGRAM,
            "own.py": CODE,
            "count": COUNT,
            "rows.jsonl": json.dumps({"question": ROW}),
            "keys.toml": "".join(f"{name} = {json.dumps(value)}\n" for name, value in self.params.items()),
            "packages/trackio.py": TRACKER,
            "packages/ray.py": RAY,
        }.items():
            Path(name).write_text(text)
        Path("count").chmod(0o755)

        variables = {"JUDGE": JUDGE_KEY, "TEST_PID": str(os.getpid()), "RLHF_DEVICE": "cpu"}
        folders = {"PYTHONPATH": os.path.abspath("packages"), "RLHF_CACHE": os.path.abspath("cache")}
        self.enterContext(mock.patch.dict(os.environ, variables | folders))
        self.words = ["p.rlhf", "--params=keys.toml", "--out=run", "--track=trackio", "--threads=1"]

    def rlhf(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs a command that succeeds, and keeps its output among the files that are searched."""
        ran = subprocess.run([os.environ["RLHF_EXECUTABLE"], *words], capture_output=True, text=True, check=False)
        self.assertEqual(ran.returncode, 0, ran.stderr)
        Path("output").write_text(ran.stdout + ran.stderr)
        return ran

    def assert_nothing_leaked(self) -> None:
        for caller in ("reward", "command", "environment", "agent"):
            self.assertIn("rlhf-rank", Path(f"processes-of-{caller}").read_text())
        for path in Path().rglob("*"):
            if path.is_file() and path.name != "keys.toml":
                self.assertNotIn(b"planted", path.read_bytes(), path)

        self.assertIn(ROW, Path("run/samples.jsonl").read_text())
        self.assertIn("policy.loss", Path("tracked").read_text())
        self.assertNotIn(ROW, Path("tracked").read_text())


class Local(Planted):
    def test_command_line(self) -> None:
        self.rlhf("run", *self.words)
        self.assert_nothing_leaked()

    def test_python(self) -> None:
        rlhf.run("p.rlhf", params=self.params, out="run", quiet=True, options={"track": "trackio", "threads": 1}).wait()
        self.assert_nothing_leaked()

    def test_command_with_a_secret_is_refused(self) -> None:
        for source in ('command("./count", env: ["JUDGE"])', '"own.py:agent"'):
            replacement = 'command("./count " + licence)' if "count" in source else 'command: "./count " + licence'
            Path("p.rlhf").write_text(PROGRAM.replace(source, replacement))
            status, output = command("check", "p.rlhf", "--params=keys.toml", "licence=planted")
            self.assertEqual(status, 1, output)
            self.assertRegex(output, r"(?s)D312.*holds a secret")
            self.assertNotIn("planted", output)


class Launched(Planted):
    def test_slurm(self) -> None:
        script = self.rlhf("launch", "slurm", *self.words, "--print").stdout
        Path("job.sh").write_text(SLURM + script)
        subprocess.run(["bash", "job.sh"], check=True)
        self.assert_nothing_leaked()

    def test_ray(self) -> None:
        self.rlhf("launch", "ray", *self.words)
        self.assert_nothing_leaked()

    def test_kubernetes(self) -> None:
        launched = self.rlhf("launch", "kubernetes", *self.words, "--image=own")
        job = list(yaml.safe_load_all(launched.stdout))[-1]
        [container] = job["spec"]["template"]["spec"]["containers"]
        [creation] = re.findall(r".*kubectl create secret.*", launched.stderr)
        secret = subprocess.check_output(["bash", "-c", f"kubectl() {{ cat; }}; {creation}"], text=True)

        # A pod has neither the submitter's variables nor their cache.
        del os.environ["JUDGE"]
        shutil.rmtree("cache")
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        variables = {variable["name"]: variable.get("value", "job") for variable in container["env"]}
        variables |= dict(line.split("=", 1) for line in secret.splitlines())
        with mock.patch.dict(os.environ, variables, RLHF_MEET=address, JOB_COMPLETION_INDEX="0"):
            self.rlhf(*container["command"][1:])
        self.assert_nothing_leaked()


class Requested(Planted):
    def test_samples_are_sent_until_the_trackers_are_named_again(self) -> None:
        Path("p.rlhf").write_text(PROGRAM.replace("iterations: 1", "iterations: 3"))
        for words, is_sent in [
            ([*self.words, "--track-samples", "--iterations=1"], True),
            (["--resume=run", "--iterations=2"], True),
            (["--resume=run", "--track=trackio"], False),
        ]:
            Path("tracked").write_text("")
            self.rlhf("run", *words)
            self.assertEqual(ROW in Path("tracked").read_text(), is_sent, words)

    def test_sweep_sends_samples_on_request(self) -> None:
        self.rlhf("sweep", *self.words, "--track-samples", "--no-save")
        self.assertIn(ROW, Path("tracked").read_text())


if __name__ == "__main__":
    unittest.main()
