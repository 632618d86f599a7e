"""Each framework plays two tool episodes. transformers scores their turns on the requests that went over the wire."""

import json
import re
from pathlib import Path

from scripted import ScriptedServer, call

TEMPLATE = Path(__file__).resolve().parents[2] / "interpreter/text/tests/fixtures/templates/own-tagged.jinja"
PROGRAM = """
data rows = range(2)
env app(question: text) = agent("defaults.py:run", args: {{ framework: "{framework}" }}, turns: 2, timeout: 900)
model policy = causal("./scripted", dtype: f32)
step over rows[B: 1], iterations: 2 {{
  play = generate(policy, with: app("What is 2 + 3?"), engine: vllm("{url}"))[T: ..400]
  lp = logp(policy, play)
  log reward: mean(play.reward), turns: mean(play.turns), threads: mean(play.threads)
  log turn_0: sum(if play.turn == 0 then lp else 0), turn_1: sum(if play.turn == 1 then lp else 0)
}}
"""


def marked(**fields):
    """An answer in DSPy's format."""
    return "\n\n".join(f"<{name}>\n{value}\n</{name}>" for name, value in fields.items())


ADD = call("add", a=2, b=3)
TURNS = {
    "sdk": [ADD, "5"],
    "langgraph": [ADD, "5"],
    "pydantic": [ADD, "5"],
    "dspy": [
        marked(next_thought="Add.", tool_calls=json.dumps({"tool_calls": [{"name": "add", "args": {"a": 2, "b": 3}}]})),
        marked(
            next_thought="Done.", tool_calls=json.dumps({"tool_calls": [{"name": "submit", "args": {"answer": "5"}}]})
        ),
    ],
    "smolagents": [ADD, call("final_answer", answer="5")],
    "mini_swe": [
        call("bash", command="expr 2 + 3 > sum"),
        call("bash", command="echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT; cat sum"),
    ],
}


def message(item):
    """A message or an item of either API, as templates take it."""
    if item.get("type") == "function_call":
        item = {"role": "assistant", "tool_calls": [{"function": item}]}
    content = item.get("content") or item.get("output") or ""
    functions = [own["function"] for own in item.get("tool_calls") or []]
    return {
        "role": item.get("role", "tool").replace("developer", "system"),
        "content": content if isinstance(content, str) else "\n".join(part["text"] for part in content),
        "tool_calls": [
            {"function": {"name": own["name"], "arguments": json.loads(own["arguments"])}} for own in functions
        ],
    }


def prompt_of(body, tokenizer):
    system = [{"role": "system", "content": body["instructions"]}] if body.get("instructions") else []
    tools = body.get("tools") or []
    if "input" in body:
        keys = ("name", "description", "parameters", "strict")
        tools = [{"type": "function", "function": {key: tool[key] for key in keys if key in tool}} for tool in tools]
    messages = system
    for item in body.get("messages") or body["input"]:
        if item.get("type") == "function_call" and messages[-1]["role"] == "assistant":
            messages[-1]["tool_calls"] += message(item)["tool_calls"]
        else:
            messages.append(message(item))
    thinks = body.get("reasoning", {}).get("effort") != "none"
    return tokenizer.apply_chat_template(
        messages, tools=tools or None, add_generation_prompt=True, enable_thinking=thinks, tokenize=False
    )


def sent_bodies():
    """The requests of the last episode."""
    text = max(Path().glob("sent-*"), key=lambda path: path.stat().st_mtime).read_bytes().decode()
    return [json.JSONDecoder().raw_decode(text, head.end())[0] for head in re.finditer(r"\r\n\r\n(?={)", text)]


def play_all(start):
    server = ScriptedServer("scripted", TEMPLATE.read_text())
    gaps = []
    for framework, turns in TURNS.items():
        server.prepare(turns)
        run = start(f"default-{framework}", text=PROGRAM.format(framework=framework, url=server.url)).wait()
        assert run.curve("reward") == [1, 1] and run.curve("turns") == [len(turns)] * 2, run.said()
        for at, (body, turn, read) in enumerate(
            zip(sent_bodies(), server.turns, server.prompts[len(turns) :], strict=True)
        ):
            prompt = prompt_of(body, server.tokenizer)
            # An earlier turn keeps the empty thought after which it was sampled.
            if prompt.endswith("</think>"):
                prompt = prompt.replace("assistant\n<tool_call>", "assistant\n<think></think><tool_call>")
            assert server.tokenizer.decode(read) == prompt, (framework, server.tokenizer.decode(read), prompt)
            gaps.append(abs(run.curve(f"turn_{at}")[1] - sum(server.log_probabilities(read, turn))) / len(turn))
        seconds = [round(line["seconds"]["play"], 1) for line in run.lines("metrics")]
        print(
            f"  {framework}: {run.curve('threads')[1]:g} threads, seconds {seconds}, ignored {re.findall('sets (.*?) in its', run.said())}"
        )
    assert max(gaps) < 1e-4, gaps
    return f"{max(gaps):.1e} per token"
