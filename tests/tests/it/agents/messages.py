"""Agents that speak Anthropic's Messages API, and assert what they get."""

import http.client
import json
import os
from urllib.parse import urlsplit

from app import BOOK, ask, is_first_time, user

TOOL = {"name": "book", "input_schema": BOOK["parameters"], "cache_control": {"type": "ephemeral"}}
SYSTEM = [{"type": "text", "text": "Book.", "cache_control": {"type": "ephemeral"}}]


def send(path="", **body):
    connection = http.client.HTTPConnection(urlsplit(os.environ["ANTHROPIC_BASE_URL"]).netloc)
    body = json.dumps({"model": "policy", "max_tokens": 200} | body)
    connection.request("POST", f"/v1/messages{path}?beta=true", body, {"x-api-key": os.environ["ANTHROPIC_API_KEY"]})
    return connection.getresponse()


def create(**body):
    return json.load(send(**body))


def count(**body):
    return json.load(send("/count_tokens", max_tokens=None, **body))["input_tokens"]


def streamed(**body):
    """Adds the events of a stream up to a message."""
    events = []
    for text in send(stream=True, **body).read().decode().lstrip(":\n").split("\n\n")[:-1]:
        name, data = text.split("\n")
        events.append(json.loads(data.removeprefix("data: ")))
        assert name == "event: " + events[-1]["type"]

    start, *block_events, end, stop = events
    assert [start["type"], end["type"], stop["type"]] == ["message_start", "message_delta", "message_stop"]
    blocks = [event["content_block"] for event in block_events if "content_block" in event]
    for event in block_events:
        for key, value in event.get("delta", {}).items():
            if key == "partial_json":
                blocks[event["index"]]["input"] = json.loads(value)
            elif key != "type":
                blocks[event["index"]][key] += value
    return start["message"] | end["delta"] | {"content": blocks, "usage": end["usage"]}


def booking(api):
    """A thought with two calls, then an answer."""
    if api == "chat":
        settings = {"tools": [{"type": "function", "function": BOOK}]}
        messages = [{"role": "system", "content": "Book."}, user("a")]
        first = ask(*messages, **settings)
        results = [{"role": "tool", "tool_call_id": call["id"], "content": "ok"} for call in first["tool_calls"]]
        return ask(*messages, first, *results, user("And?"), **settings)["content"] == "Done"

    answer = {"whole": create, "streamed": streamed}[api]
    settings = {"system": SYSTEM, "tools": [TOOL], "thinking": {"type": "adaptive"}}
    first = answer(messages=[user("a")], **settings)
    thought, *calls = first["content"]
    assert (first["stop_reason"], thought["thinking"]) == ("tool_use", "Hm") and thought["signature"]
    assert [call["input"] for call in calls] == [{"seats": 2}] * 2

    contents = ["ok", [{"type": "text", "text": "ok"}]]
    results = [
        {"type": "tool_result", "tool_use_id": call["id"], "content": content}
        for call, content in zip(calls, contents, strict=True)
    ]
    messages = [user("a"), {"role": "assistant", "content": first["content"]}, user(results), user("And?")]
    second = answer(messages=messages, **settings)
    return second["stop_reason"] == "end_turn" and second["content"][0]["text"] == "Done"


def mixed():
    """A turn of one API is continued through the other."""
    first = ask(user("a"))
    create(messages=[user("a"), {"role": "assistant", "content": first["content"]}, user("b")])
    return 1


def fields():
    stopped = create(messages=[user("a")], stop_sequences=["z", "</s>"], thinking={"type": "disabled"}, speed="fast")
    assert (stopped["stop_reason"], stopped["stop_sequence"]) == ("stop_sequence", "</s>")
    assert stopped["content"][0]["text"] == "x"

    single = {"type": "auto", "disable_parallel_tool_use": True}
    assert len(create(messages=[user("b")], tools=[TOOL], tool_choice=single)["content"]) == 1

    prefilled = create(messages=[user("c"), {"role": "assistant", "content": "So"}], max_tokens=2)
    assert prefilled["stop_reason"] == "max_tokens" and prefilled["usage"]["output_tokens"] == 2

    thinking = {"type": "enabled", "budget_tokens": 1024, "display": "omitted"}
    failed = {"type": "tool_result", "tool_use_id": "c", "is_error": True}
    hidden = create(messages=[user([failed])], thinking=thinking, tool_choice={"type": "any"}, top_k=3)
    assert [block.get("text", block.get("thinking")) for block in hidden["content"]] == ["", "d"]
    return 1


def errors():
    image = {"type": "image", "source": {"type": "url", "url": "file:///image.png"}}
    for changes, status, kind, words in [
        ({"max_tokens": None}, 400, "invalid_request_error", "'max_tokens'"),
        ({"messages": [{"role": "tool", "content": "a"}]}, 400, "invalid_request_error", "'messages[0].role'"),
        ({"messages": [user([image])]}, 400, "invalid_request_error", "'messages[0].content[0].source.type'"),
        ({"messages": [user([{"type": "document"}])]}, 400, "invalid_request_error", "'messages[0].content[0].type'"),
        ({"tools": [{"type": "bash_20250124", "name": "bash"}]}, 400, "invalid_request_error", "'tools[0].type'"),
        ({"stop_sequences": [""]}, 400, "invalid_request_error", "'stop_sequences'"),
        ({"thread": {"type": "create"}}, 400, "invalid_request_error", "'thread'"),
        ({"system": "a" * (2 << 20)}, 400, "invalid_request_error", "prompt is too long"),
        ({"system": "a" * (17 << 20)}, 413, "request_too_large", "16 MiB"),
    ]:
        response = send(**{"messages": [user("a")]} | changes)
        body = json.load(response)
        assert (response.status, body["type"], body["error"]["type"]) == (status, "error", kind), body
        assert words in body["error"]["message"], body
    create(messages=[user("a")])
    return 1


def counting():
    """Reports what it has counted before each of two turns."""
    messages = [user("a")]
    counts = {}
    for turn in ("first", "second"):
        counts[turn] = count(messages=messages, tools=[TOOL])
        answer = create(messages=messages, tools=[TOOL])
        assert answer["usage"]["input_tokens"] == counts[turn]
        messages += [{"role": "assistant", "content": answer["content"]}, user("b")]

    assert count(messages=[user("1 " * 40_000)]) > 32768
    answers = [json.load(send("/count_tokens", messages=messages)) for _ in range(256)]
    assert ["error" in answer for answer in answers] == [False] * 255 + [True]
    return {"score": 1} | counts


def interrupted():
    """Once, it loses a service between two turns, so that its episode is replayed with its token counts."""
    messages = [user("a")]
    for turn in range(2):
        tokens = count(messages=messages)
        if turn == 1 and is_first_time("interrupted"):
            raise ConnectionRefusedError
        answer = create(messages=messages, max_tokens=2)
        messages += [{"role": "assistant", "content": answer["content"]}, user(str(tokens))]
    return 1
