"""The JSON of OpenAI's chat completions API: requests are validated and normalised, and answers are written.

This is also the core of the other APIs, which translate from and to it.
"""

import contextlib
import itertools
import json
import re
import sys
import time
from collections.abc import Iterable, Iterator
from typing import Any

from ..process.images import image_text
from ..process.protocol import Json
from .protocol import ChatRequest, Complete
from .request_fields import MAX_NAME, REASONING, ignored_fields

ROLES = {"system": "system", "developer": "system", "user": "user", "assistant": "assistant", "tool": "tool"}
MAX_DEPTH = 64
MAX_STOPS = 16
# Claude Code's system prompt has a line that changes in every request. A proxy may append text to its last field.
BILLING_HEADER = "x-anthropic-billing-header"
BILLING_LINE = re.compile(rf"^{BILLING_HEADER}:(?:(?: *\w+=[^;\s]*;)+(?! *\w+=) *|.*)\n?", re.MULTILINE)


class ApiError(Exception):
    """An error response."""

    def __init__(self, message: str, param: str | None = None, code: str | None = None, status: int = 400) -> None:
        self.message = message
        self.param = param
        self.code = code
        self.status = status


class Api:
    """The chat completions API. A subclass overrides what differs in another API; `body` is always a request as it was sent."""

    # The variable in which the API's clients find their key.
    key_variable = "OPENAI_API_KEY"

    def chat_body(self, body: Any) -> Any:
        """The body of the chat completion that a request stands for."""
        return body

    def chat_request(self, body: Json, chat_body: Json) -> ChatRequest:
        return read_request(chat_body)

    def response(self, body: Json, completion: Json) -> Json:
        return completion

    def stream(self, body: Json, response: Json) -> str:
        """A response as server-sent events."""
        parts = [*map(json.dumps, chunks(response, body.get("stream_options") or {})), "[DONE]"]
        return "".join(f"data: {part}\n\n" for part in parts)

    def error_body(self, error: ApiError) -> Json:
        fields = {"message": error.message, "type": "invalid_request_error", "param": error.param, "code": error.code}
        return {"error": fields}

    def model(self, name: str) -> Json:
        return {"id": name, "object": "model", "created": 0, "owned_by": "rlhf"}

    def model_list(self, name: str) -> Json:
        return {"object": "list", "data": [self.model(name)]}


def named_events(events: Iterable[Json]) -> str:
    """Server-sent events, each named by its type."""
    return "".join(f"event: {event['type']}\ndata: {json.dumps(event)}\n\n" for event in events)


def parse_json(text: bytes | str) -> Any:
    """JSON that a rank can read too: finite numbers, whole characters, and bounded nesting. ValueError otherwise."""
    try:
        value = json.loads(text)
        json.dumps(value, allow_nan=False, ensure_ascii=False).encode()
    except RecursionError:
        raise ValueError("it is nested too deeply") from None

    level = [value]
    for _ in range(MAX_DEPTH):
        containers = [
            item.values() if isinstance(item, dict) else item for item in level if isinstance(item, dict | list)
        ]
        if not (level := list(itertools.chain.from_iterable(containers))):
            return value
    raise ValueError("it is nested too deeply")


def field(holder: Any, path: str, kind: Any, default: Any = ...) -> Any:
    """The field at the end of `path`, which is required unless it has a default."""
    parent, _, name = path.rpartition(".")
    if not isinstance(holder, dict):
        raise ApiError(f"'{parent or 'body'}' must be an object.", parent or None, "invalid_type")
    if (value := holder.get(name)) is None:
        if default is ...:
            raise ApiError(f"Missing required parameter: '{path}'.", path, "missing_required_parameter")
        return default
    if not isinstance(value, kind) or isinstance(value, bool) and kind is not bool:
        raise ApiError(f"Invalid type for '{path}': expected {getattr(kind, '__name__', kind)}.", path, "invalid_type")
    return value


def require(condition: object, path: str, expected: str) -> None:
    if not condition:
        raise ApiError(f"Invalid '{path}': expected {expected}.", path, "invalid_value")


def read_request(body: Any) -> ChatRequest:
    """Validates the body of a request. The result still has all its messages."""
    messages = field(body, "messages", list)
    tools = field(body, "tools", list, [])
    require(field(body, "n", int, 1) == 1, "n", "1; send a request for each answer")
    require(not body.get("functions"), "functions", "none; use 'tools'")
    require(len(field(body, "model", str)) <= MAX_NAME, "model", f"at most {MAX_NAME} characters")
    for at, tool in enumerate(tools):
        field(field(tool, f"tools[{at}].function", dict), f"tools[{at}].function.name", str)

    limit = field(body, "max_completion_tokens", int, field(body, "max_tokens", int, None))
    require(
        limit is None or limit > 0,
        "max_tokens" if limit == body.get("max_tokens") else "max_completion_tokens",
        "at least 1",
    )

    stop = field(body, "stop", str | list, [])
    stop = read_stops([stop] if isinstance(stop, str) else stop, "stop")

    for flag in ("stream", "parallel_tool_calls", "include_reasoning", "include_stop_str_in_output"):
        field(body, flag, bool, None)
    field(body, "stream_options", dict, None)

    variables = {
        "reasoning_effort": field(body, "reasoning_effort", str, None),
        "documents": field(body, "documents", list, None),
        "tools": tools,
    }
    closed = None if field(body, "add_generation_prompt", bool, True) else "closed"
    call_names: dict[str, str] = {}
    sent = [read_message(message, f"messages[{at}]", call_names) for at, message in enumerate(messages)]
    kept = list(without_billing_lines(sent))
    require(kept, "messages", "at least one message")
    return {
        "role": body["model"],
        "continues": None,
        "messages": kept,
        "variables": field(body, "chat_template_kwargs", dict, {})
        | {name: value for name, value in variables.items() if value},
        "calls_tools": bool(tools) and body.get("tool_choice") != "none",
        "max_tokens": limit and min(limit, sys.maxsize),
        "stop": stop,
        "ignored": ignored_fields(body) | ({} if kept == sent else {BILLING_HEADER: None}),
        "prompt_end": "continued" if field(body, "continue_final_message", bool, False) else closed,
        "separates_thought": False,
        "counts_tokens": False,
    }


def without_billing_lines(messages: list[Json]) -> Iterator[Json]:
    """With such a line no request would continue an earlier turn, so vLLM drops it too."""
    for message in messages:
        if message["role"] != "system" or not BILLING_LINE.search(message["content"]):
            yield message
        elif text := BILLING_LINE.sub("", message["content"]):
            yield message | {"content": text}


def read_stops(stops: list[Any], path: str) -> list[str]:
    are_short = all(isinstance(stop, str) and 0 < len(stop) <= MAX_NAME for stop in stops)
    require(len(stops) <= MAX_STOPS and are_short, path, "a few short strings")
    return stops


def read_message(message: Any, path: str, call_names: dict[str, str]) -> Json:
    """A message as chat templates take it. `call_names` collects the names of tool calls by their ids."""
    role = field(message, f"{path}.role", str)
    require(role in ROLES, f"{path}.role", "one of " + ", ".join(ROLES))
    content = field(message, f"{path}.content", str | list, "" if role == "assistant" else ...)
    if isinstance(content, list):
        content = read_parts(content, f"{path}.content", ("text",))
    normalized: Json = {"role": ROLES[role], "content": content}

    for at, call in enumerate(field(message, f"{path}.tool_calls", list, [])):
        call_path = f"{path}.tool_calls[{at}]"
        function = field(call, f"{call_path}.function", dict)
        name = call_names[field(call, f"{call_path}.id", str)] = field(function, f"{call_path}.function.name", str)
        arguments = field(function, f"{call_path}.function.arguments", str)
        with contextlib.suppress(ValueError):
            arguments = parse_json(arguments or "{}")
        normalized.setdefault("tool_calls", []).append(
            {"id": call["id"], "type": "function", "function": {"name": name, "arguments": arguments}}
        )

    if thought := next(filter(None, (field(message, f"{path}.{key}", str, None) for key in REASONING)), None):
        normalized["reasoning_content"] = thought
    if role == "tool":
        normalized["tool_call_id"] = field(message, f"{path}.tool_call_id", str)
        normalized["name"] = call_names.get(normalized["tool_call_id"], "unknown")
    elif name := field(message, f"{path}.name", str, None):
        normalized["name"] = name
    return normalized


def read_parts(parts: list[Any], path: str, text_types: tuple[str, ...]) -> str:
    """Content parts as one text. A line break separates adjacent texts."""
    pieces: list[str | None] = []
    for is_text, group in itertools.groupby(parts, lambda part: field(part, f"{path}[].type", str) in text_types):
        run = list(group)
        try:
            pieces += (
                ["\n".join(field(part, f"{path}[].text", str) for part in run)] if is_text else map(image_text, run)
            )
        except ValueError:
            pieces.append(None)
    require(None not in pieces, path, "text parts, and images as data URIs")
    return "".join(filter(None, pieces))


def write_completion(body: Json, request: ChatRequest, answer: Complete, turn: int) -> Json:
    """The response to a request and its body, from the rank's `Completion`."""
    text = answer["message"]["content"]
    keeps_stop = bool(body.get("include_stop_str_in_output"))
    ends = {stop: text.index(stop) + (len(stop) if keeps_stop else 0) for stop in request["stop"] if stop in text}
    text = text[: min(ends.values(), default=None)]

    message = {"role": "assistant", "content": text, "refusal": None}
    reason = "stop" if answer["finished"] else "length"
    if (thought := answer["message"].get("reasoning_content")) and body.get("include_reasoning") is not False:
        message |= dict.fromkeys(REASONING[:2], thought)

    calls = answer["message"].get("tool_calls", [])
    if body.get("parallel_tool_calls") is False:
        # As in vLLM, a request for a single call gets the first.
        calls = calls[:1]
    for at, call in enumerate(calls):
        # Ids are unique in an episode, and have the nine characters that Mistral's templates require.
        call_id = f"c{turn:05}{at:03}" if call["id"].startswith("call") else call["id"]
        function = call["function"] | {"arguments": json.dumps(call["function"]["arguments"], ensure_ascii=False)}
        message.setdefault("tool_calls", []).append({"id": call_id, "type": "function", "function": function})
        message["content"] = text or None
        reason = "tool_calls"

    choice = {"index": 0, "message": message, "logprobs": None, "finish_reason": reason}
    if ends:
        # The string that has ended the answer, under vLLM's name.
        choice["stop_reason"] = min(ends, key=ends.__getitem__)

    usage = {"prompt_tokens": answer["prompt_tokens"], "completion_tokens": answer["completion_tokens"]}
    return {
        "id": f"chatcmpl-{turn}",
        "object": "chat.completion",
        "created": int(time.time()),
        "model": request["role"],
        "choices": [choice],
        "usage": usage | {"total_tokens": sum(usage.values())},
    }


def chunks(completion: Json, options: Json) -> Iterator[Json]:
    """A completion as a stream: the whole message, its finish reason, and the usage if `options` ask for it."""
    (choice,) = completion["choices"]
    head = completion | {"object": "chat.completion.chunk", "usage": None}
    delta = dict(choice["message"])
    if "tool_calls" in delta:
        delta["tool_calls"] = [call | {"index": at} for at, call in enumerate(delta["tool_calls"])]

    for part, reason in (delta, None), ({}, choice["finish_reason"]):
        yield head | {"choices": [{"index": 0, "delta": part, "logprobs": None, "finish_reason": reason}]}
    if options.get("include_usage"):
        yield head | {"choices": [], "usage": completion["usage"]}
