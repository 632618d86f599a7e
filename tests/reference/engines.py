"""Trains through the real vLLM and SGLang, where they are installed, and says which versions it met.

    python tests/reference/engines.py RLHF [MODEL]

Each server is started on loopback with MODEL. A run passes if it raises neither R408 nor R404, and the engine's
log-probabilities stay within 0.1 per token of those of training.
"""

import importlib.metadata
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

SERVERS = {
    "vllm": "vllm.entrypoints.openai.api_server --logprobs-mode processed_logprobs --gpu-memory-utilization 0.3 --model",
    "sglang": "sglang.launch_server --mem-fraction-static 0.3 --model-path",
}
PROGRAM = """
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal(MODEL, optim: adamw(1e-5))
step over sums[B: 4], iterations: 4 {
  roll = generate(policy, chat(question), temperature: 0.7, stop: ".", engine: ENGINE)[G: 4, T: ..32]
  train policy {
    lp = logp(policy, roll)
    minimize mean(exp(lp - roll.logp) * (len(roll, T) - mean(len(roll, T), G)))
    log apart: mean(abs(lp - roll.logp))
  }
}
"""


def wait_for(url: str, server: subprocess.Popen[bytes]) -> None:
    end = time.monotonic() + 900
    while server.poll() is None and time.monotonic() < end:
        try:
            urllib.request.urlopen(f"{url}/health", timeout=10).close()
            return
        except OSError:
            time.sleep(1)
    sys.exit("the server did not come up")


def train(rlhf: str, model: str, engine: str) -> str | None:
    """What went wrong, if anything did."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "sums.jsonl").write_text("".join(f'{{"question": "What is {n} + 7?"}}\n' for n in range(16)))
        (folder / "p.rlhf").write_text(PROGRAM.replace("ENGINE", engine).replace("MODEL", json.dumps(model)))
        words = [rlhf, "run", f"{name}/p.rlhf", "--out", f"{name}/run"]
        ran = subprocess.run(words, capture_output=True, text=True, check=False)
        if ran.returncode or "R404" in ran.stderr:
            return ran.stderr
        lines = (folder / "run/metrics.jsonl").read_text().splitlines()
        apart = max(json.loads(line)["metrics"]["apart"] for line in lines)
        return f"log-probabilities are {apart:.3f} apart" if apart > 0.1 else None


def main() -> int:
    model = sys.argv[2] if len(sys.argv) > 2 else "HuggingFaceTB/SmolLM2-135M-Instruct"
    passed = []
    for kind, words in SERVERS.items():
        try:
            version = importlib.metadata.version(kind)
        except importlib.metadata.PackageNotFoundError:
            print(f"{kind}: not installed")
            continue
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        command = [sys.executable, "-m", *words.split(), model, "--host", "127.0.0.1", "--port", str(port)]
        server = subprocess.Popen(command, env=os.environ | {"VLLM_SERVER_DEV_MODE": "1"}, start_new_session=True)
        try:
            wait_for(f"http://127.0.0.1:{port}", server)
            wrong = train(sys.argv[1], model, f'{kind}("http://127.0.0.1:{port}")')
        finally:
            if server.poll() is None:
                os.killpg(server.pid, signal.SIGTERM)
            server.wait()
        print(f"{kind} {version}: {wrong or 'passed'}")
        passed.append(wrong is None)
    return 0 if passed and all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
