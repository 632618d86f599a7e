"""An agent with the traffic of a coding agent. It runs no command: prompts and tool outputs are made-up source code.

Every request has the whole history. Each episode leaves a record of itself in the folder `episodes` beside this file.
"""

import json
import os
import random
import time
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = dict[str, Any]

NAMES = ("path", "config", "result", "items", "value", "index", "parser", "request", "cache", "node", "error", "name")
# A line has about 14 tokens.
SYSTEM_LINES = 70
TASK_LINES = 30
OUTPUT_LINES = (7, 35)
MAX_TOKENS = 1024


@dataclass(frozen=True)
class Answer:
    text: str
    # The id and the arguments of its tool call, if it has one.
    call: tuple[str, Json] | None
    # The tokens of the request and the answer together, as the server reports them.
    total_tokens: int


def source_code(generator: random.Random, lines: int) -> str:
    def line(number: int) -> str:
        target, owner, method, argument = generator.choices(NAMES, k=4)
        return f'{number}:    {target} = {owner}.{method}("{argument}")'

    return "\n".join(map(line, range(1, lines + 1)))


def tool(name: str) -> Json:
    generator = random.Random(name)
    command = {"type": "string", "description": source_code(generator, 1)}
    parameters = {"type": "object", "properties": {"command": command}, "required": ["command"]}
    return {"name": name, "description": source_code(generator, 3), "parameters": parameters}


SYSTEM = "You are a software engineer. Follow these examples:\n" + source_code(random.Random("system"), SYSTEM_LINES)
TOOLS = [tool(name) for name in ("bash", "view", "edit", "search")]


def post(url: str, headers: dict[str, str], body: Json) -> list[Json]:
    """The events of a stream, or else the one object of the response."""
    request = urllib.request.Request(url, json.dumps(body).encode(), headers | {"Content-Type": "application/json"})
    with urllib.request.urlopen(request) as response:
        text = response.read().decode()
    if not body["stream"]:
        return [json.loads(text)]
    return [json.loads(line.removeprefix("data: ")) for line in text.split("\n") if line.startswith("data: {")]


class ChatCompletions:
    """A conversation through OpenAI's chat completions."""

    def __init__(self, stream: bool) -> None:
        self.messages: list[Json] = [{"role": "system", "content": SYSTEM}]
        self.body = {"model": "policy", "messages": self.messages, "max_tokens": MAX_TOKENS, "stream": stream}
        self.body["tools"] = [{"type": "function", "function": function} for function in TOOLS]
        if stream:
            self.body["stream_options"] = {"include_usage": True}

    def ask(self, text: str, call_id: str | None) -> Answer:
        sender = {"role": "tool", "tool_call_id": call_id} if call_id else {"role": "user"}
        self.messages.append(sender | {"content": text})
        headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
        events = post(os.environ["OPENAI_BASE_URL"] + "/chat/completions", headers, self.body)

        # The first event of a stream has the whole message.
        message = events[0]["choices"][0]["delta" if self.body["stream"] else "message"]
        self.messages.append(message)
        calls = [(call["id"], json.loads(call["function"]["arguments"])) for call in message.get("tool_calls", [])]
        return Answer(message["content"] or "", calls[0] if calls else None, events[-1]["usage"]["total_tokens"])


class Messages:
    """A conversation through Anthropic's Messages API."""

    def __init__(self, stream: bool) -> None:
        self.messages: list[Json] = []
        self.body = {"model": "policy", "messages": self.messages, "max_tokens": MAX_TOKENS, "stream": stream}
        self.body["system"] = SYSTEM
        self.body["tools"] = [
            {"name": function["name"], "description": function["description"], "input_schema": function["parameters"]}
            for function in TOOLS
        ]

    def ask(self, text: str, call_id: str | None) -> Answer:
        result = [{"type": "tool_result", "tool_use_id": call_id, "content": text}]
        self.messages.append({"role": "user", "content": result if call_id else text})
        headers = {"x-api-key": os.environ["ANTHROPIC_API_KEY"], "anthropic-version": "2023-06-01"}
        events = post(os.environ["ANTHROPIC_BASE_URL"] + "/v1/messages", headers, self.body)

        message = accumulate(events) if self.body["stream"] else events[0]
        blocks = message["content"]
        self.messages.append({"role": "assistant", "content": blocks})
        calls = [(block["id"], block["input"]) for block in blocks if block["type"] == "tool_use"]
        total_tokens = message["usage"]["input_tokens"] + message["usage"]["output_tokens"]
        return Answer("".join(block.get("text", "") for block in blocks), calls[0] if calls else None, total_tokens)


def accumulate(events: list[Json]) -> Json:
    """The message in a stream of the Messages API, each of whose blocks comes in one delta."""
    message: Json = events[0]["message"]
    for event in events:
        if event["type"] == "content_block_start":
            message["content"].append(event["content_block"])
        elif event["type"] == "content_block_delta" and "text" in event["delta"]:
            message["content"][-1]["text"] = event["delta"]["text"]
        elif event["type"] == "content_block_delta":
            message["content"][-1]["input"] = json.loads(event["delta"]["partial_json"])
        elif event["type"] == "message_delta":
            message["usage"] |= event["usage"]
    return message


def cpu_seconds() -> dict[str, dict[str, float]]:
    """The CPU time so far of each process between this one and its rank, and of each thread of the rank, by their ids."""
    workers = {}
    process = Path("/proc", str(os.getppid()))
    while (process / "comm").read_text().strip() != "rlhf-rank":
        # This is the clock of `clock_getcpuclockid`, which Python lacks. It includes threads that have ended.
        workers[process.name] = time.clock_gettime(~int(process.name) << 3 | 2)
        process = Path("/proc", (process / "stat").read_text().rpartition(")")[2].split()[1])

    threads = {task.name: int((task / "schedstat").read_text().split()[0]) / 1e9 for task in process.glob("task/*")}
    return {"workers": workers, "rank": threads}


def run(task: int, turns: int, api: str, stream: bool) -> float:
    started = {"time": time.monotonic(), "cpu": cpu_seconds()}
    conversation = (Messages if api == "messages" else ChatCompletions)(stream)
    generator = random.Random(task)
    text = f"Task {task}: make the tests of this file pass.\n{source_code(generator, TASK_LINES)}"
    call_id = None

    record = []
    for _ in range(turns):
        answer = conversation.ask(text, call_id)
        call_id, arguments = answer.call or (None, None)
        record.append({"input": text, "text": answer.text, "arguments": arguments, "answered": time.monotonic()})

        # The episodes of a task share a seed, so their outputs differ only through the model's answers.
        generator.seed(f"{generator.random()} {answer.text} {arguments}")
        text = source_code(generator, generator.randint(*OUTPUT_LINES))

    ended = {"time": time.monotonic(), "cpu": cpu_seconds()}
    episode = {"turns": record, "total_tokens": answer.total_tokens, "started": started, "ended": ended}
    folder = Path(__file__).parent / "episodes"
    folder.mkdir(exist_ok=True)
    (folder / f"{os.getpid()}.json").write_text(json.dumps(episode))
    return generator.random()
