"""Real servers on loopback, started by the command that `rlhf check` prints, and the runs that use them."""

import atexit
import contextlib
import json
import os
import signal
import socket
import subprocess
import time
import urllib.request
import uuid
from pathlib import Path

HERE = Path(__file__).resolve().parent
ENVIRONMENTS = HERE.parents[1] / ".cache/engines"
KEYS = {"ENGINE_KEY": uuid.uuid4().hex, "ENGINE_ADMIN_KEY": uuid.uuid4().hex}
# Seconds after which a server or a run counts as hanging.
PATIENCE = 900

COMMON_VARIABLES = {
    # Otherwise vLLM compiles its sampler at the first request.
    "TORCHDYNAMO_DISABLE": "1",
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "DO_NOT_TRACK": "1",
}
CPU_VARIABLES = {
    "vllm": {
        "VLLM_TARGET_DEVICE": "cpu",
        "VLLM_HOST_IP": "127.0.0.1",
        "VLLM_NO_USAGE_STATS": "1",
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    },
    "sglang": {
        "SGLANG_USE_CPU_ENGINE": "1",
        "SGLANG_HOST_IP": "127.0.0.1",
        # The compiled radix tree is built for another PyTorch.
        "SGLANG_UNIFIED_RADIX_TREE_CORE_BACKEND": "python",
    },
}
CPU_OPTIONS = {
    "vllm": """--enforce-eager -cc.custom_ops='["none"]' --kv-cache-memory-bytes 200000000""",
    "sglang": "--device cpu --attention-backend torch_native --grammar-backend none --disable-overlap-schedule "
    "--max-total-tokens 16384 --skip-server-warmup --lora-backend torch_native --sleep-on-idle",
}
# A context that tiny episodes can outgrow, and the option that sets it.
CONTEXT = 200
CONTEXT_OPTION = {"vllm": f"--max-model-len {CONTEXT}", "sglang": f"--context-length {CONTEXT}"}


def free_url():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return f"http://127.0.0.1:{free.getsockname()[1]}"


def wait_until(condition):
    end = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < end, "waited in vain"
        time.sleep(0.1)


class Server:
    """A server for the first URL of `program`."""

    def __init__(self, kind, program, options="", variables=None):
        checked = Run(program.parent, "check", program.name, "--no-scripts", variables=variables).wait()
        command = checked.log.read_text().split("start a server with:\n")[1].splitlines()[0]
        port = command.split()[-1]
        self.url, self.log = f"http://127.0.0.1:{port}", program.parent / f"server-{port}.log"
        self.command, self.process = f"{command} {CPU_OPTIONS[kind]} {options}", None
        self.variables = os.environ | KEYS | COMMON_VARIABLES | CPU_VARIABLES[kind] | (variables or {})
        self.variables["PATH"] = f"{ENVIRONMENTS / kind / 'bin'}:{os.environ['PATH']}"
        self.variables["PYTHONPATH"] = str(HERE / f"{kind}_site")
        for name in ("VLLM_CACHE_ROOT", "VLLM_CONFIG_ROOT", "SGLANG_CACHE_DIR"):
            self.variables[name] = str(ENVIRONMENTS / kind / "cache")

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, failure, *_):
        self.kill()
        if failure:
            print(self.log.read_text()[-5000:])

    def start(self):
        # SGLang's own rendezvous would listen on every address.
        rendezvous = {"SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE": f"file://{self.log}.{uuid.uuid4().hex}"}
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                ["bash", "-c", self.command], env=self.variables | rendezvous, stdout=log, stderr=log, process_group=0
            )

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def ask(self, route, body=None):
        headers = {"Authorization": f"Bearer {KEYS['ENGINE_KEY']}", "Content-Type": "application/json"}
        request = urllib.request.Request(self.url + route, None if body is None else json.dumps(body).encode(), headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=PATIENCE) as reply:
            return reply.read().decode()

    def is_up(self):
        assert self.process.poll() is None, "the server has exited"
        with contextlib.suppress(OSError):
            return bool(self.ask("/v1/models"))
        return False

    def requests(self):
        """The number of sampling requests so far."""
        return sum(self.log.read_text().count(f'"POST {route} ') for route in ("/v1/completions", "/generate"))


class Run:
    """A started command of rlhf."""

    def __init__(self, folder, *arguments, variables=None, launcher=()):
        self.log = folder / f"rlhf-{uuid.uuid4().hex}.log"
        self.out = folder / arguments[arguments.index("--out") + 1] if "--out" in arguments else None
        with self.log.open("w") as log:
            variables = os.environ | KEYS | (variables or {})
            self.process = subprocess.Popen(
                [*launcher, os.environ["RLHF"], *arguments], cwd=folder, env=variables, stdout=log, stderr=log
            )
        atexit.register(self.process.kill)

    def said(self):
        """The output so far, with wrapped messages joined."""
        return " ".join(self.log.read_text().replace("│", " ").split())

    def wait(self, code=0, says=""):
        try:
            self.process.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            self.process.kill()
            raise AssertionError(f"still running after {PATIENCE} s:\n{self.log.read_text()}") from None

        assert self.process.returncode == code and says in self.said(), self.log.read_text()
        assert not any(key in self.said() for key in KEYS.values())
        return self

    def lines(self, name):
        return [json.loads(line) for line in (self.out / f"{name}.jsonl").read_text().splitlines()]

    def curve(self, metric):
        return [line["metrics"][metric] for line in self.lines("metrics") if metric in line["metrics"]]
