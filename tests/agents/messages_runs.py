"""The official `anthropic` client against a scripted model, whose answers come slowly."""

import time

from framework_runs import TEMPLATE
from scripted import ScriptedServer, call

PROGRAM = """
data rows = range(1)
env app() = agent("anthropic_client.py:protocol", turns: 5, timeout: 900, otherwise: -1)
model policy = causal("./slow", dtype: f32)
step over rows[B: 1], iterations: 1 {{
  play = generate(policy, with: app(), engine: vllm("{url}"))[T: ..400]
  log turns: mean(play.turns), threads: mean(play.threads), failed: mean(play.failed), finished: mean(play.finished)
}}
"""
# Longer than the read timeout of the agent's client.
SECONDS_PER_TURN = 3


class SlowServer(ScriptedServer):
    def answer(self, body):
        if "max_tokens" in body and not body.get("ignore_eos"):
            time.sleep(SECONDS_PER_TURN)
        return super().answer(body)


def play_protocol(start):
    server = SlowServer("slow", TEMPLATE.read_text())
    server.prepare(["<think>Add.</think>I add." + call("add", a=2, b=3)])
    run = start("messages-protocol", text=PROGRAM.format(url=server.url)).wait()

    # Three requests ask the same question, and the client's tool runner takes two turns in a fourth thread.
    found = [run.curve(name) for name in ("turns", "threads", "failed", "finished")]
    assert found == [[5], [4], [0], [0]] and len(server.prompts) == 5, (found, run.said())
    assert not any("retried" in name and value for name, value in run.lines("metrics")[0]["metrics"].items())
    assert "<|im_start|>tool\n5<|im_end|>" in server.tokenizer.decode(server.prompts[4])
