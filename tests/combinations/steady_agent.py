"""An agent that earns 1 unless the trainer or the machine gets in its way."""

import fcntl
import json
import os
import tempfile
import time
import urllib.request
from pathlib import Path

READ_TIMEOUT_SECONDS = 0.5
TOTAL_TIMEOUT_SECONDS = 1.5
# Of each supervisor and its descendants.
MAX_PROCESSES = 14


def limit_processes():
    """Stands for `ulimit -u`, which does not bind root."""
    fork = os.fork
    started = Path(__file__).with_name(f"processes-{os.getpid()}")

    def limited_fork():
        with started.open("a+") as file:
            fcntl.lockf(file, fcntl.LOCK_EX)
            file.seek(0)
            if sum(os.path.exists(f"/proc/{pid}") for pid in file.read().split()) >= MAX_PROCESSES:
                raise BlockingIOError(11, "Resource temporarily unavailable")
            if pid := fork():
                print(pid, file=file)
        return pid

    os.fork = limited_fork


if os.fork.__name__ == "fork":
    limit_processes()


def post(path, body):
    key = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    deadline = time.monotonic() + TOTAL_TIMEOUT_SECONDS
    with urllib.request.urlopen(
        urllib.request.Request(os.environ["OPENAI_BASE_URL"] + path, json.dumps(body).encode(), key),
        timeout=READ_TIMEOUT_SECONDS,
    ) as reply:
        while (part := reply.read1()).isspace():
            if time.monotonic() > deadline:
                raise TimeoutError
        return json.loads(part + reply.read())


def ask(messages, speaks_anthropic):
    body = {"model": "policy", "messages": messages, "max_tokens": 3}
    if speaks_anthropic:
        text = "".join(block.get("text", "") for block in post("/messages", body)["content"])
    else:
        text = post("/chat/completions", body)["choices"][0]["message"]["content"]
    return {"role": "assistant", "content": text}


def run(answer):
    messages = [{"role": "user", "content": answer}]
    try:
        for turn in range(1 + int(answer) % 3):
            said = ask(messages, speaks_anthropic=turn == 1)
            with tempfile.TemporaryDirectory(dir=".") as folder:
                messages += [said, {"role": "user", "content": f"{folder[-4:]} {time.monotonic() % 1:.3f}"}]
    except OSError:
        return 0
    return 1
