"""OpenAI's Responses API, as a translation from and to chat completions."""

from collections.abc import Iterator
from typing import Any

from ..process.protocol import Json
from .chat_api import Api, ApiError, field, named_events, read_parts, require

# Fields that chat completions have under another name. All others keep theirs.
RENAMED = {
    "max_output_tokens": "max_completion_tokens",
    "reasoning.effort": "reasoning_effort",
    "text.format": "response_format",
    "text.verbosity": "verbosity",
}
TEXT_PARTS = ("input_text", "output_text", "text", "reasoning_text", "summary_text")
# Fields of a request that its response repeats, with their defaults.
ECHOED: Json = {"parallel_tool_calls": True, "tool_choice": "auto", "tools": [], "metadata": {}} | dict.fromkeys(
    ["instructions", "previous_response_id", "max_output_tokens", "temperature", "top_p"]
)


class ResponsesApi(Api):
    """Keeps the responses of an episode, which later requests may refer to."""

    def __init__(self) -> None:
        # The input and output items of each response, and the output items, by their ids.
        self.histories: dict[str, list[Json]] = {}
        self.items: dict[str, Json] = {}

    def chat_body(self, body: Any) -> Json:
        messages = messages_of(self.inputs(body))
        require(messages, "input", "at least one message")
        for name in ("conversation", "prompt"):
            require(not body.get(name), name, "none; send the items in 'input', or use 'previous_response_id'")
        if instructions := field(body, "instructions", str, None):
            messages.insert(0, {"role": "system", "content": instructions})

        tools = []
        for at, tool in enumerate(field(body, "tools", list, [])):
            require(field(tool, f"tools[{at}].type", str) == "function", f"tools[{at}].type", "'function'")
            function = {
                key: tool[key]
                for key in ["name", "description", "parameters", *tool]
                if key != "type" and tool.get(key) is not None
            }
            tools.append({"type": "function", "function": function})

        options = {
            name: value
            for name, value in body.items()
            if name not in ("input", "instructions", "previous_response_id", "reasoning", "text")
        }
        options |= {
            f"{name}.{key}": value
            for name in ("reasoning", "text")
            for key, value in field(body, name, dict, {}).items()
        }
        return (
            {"model": "policy"}
            | {RENAMED.get(name, name): value for name, value in options.items()}
            | {"messages": messages, "tools": tools}
        )

    def response(self, body: Json, completion: Json) -> Json:
        """Translates the completion of a request, and stores it."""
        (choice,) = completion["choices"]
        turn = completion["id"].rpartition("-")[2]
        is_truncated = choice["finish_reason"] == "length"
        status = "incomplete" if is_truncated else "completed"
        output = [item | {"status": status} for item in output_items(choice["message"], turn)]

        self.histories[f"resp_{turn}"] = self.inputs(body) + output
        self.items |= {item["id"]: item for item in output}

        return {name: default if body.get(name) is None else body[name] for name, default in ECHOED.items()} | {
            "id": f"resp_{turn}",
            "object": "response",
            "created_at": completion["created"],
            "model": completion["model"],
            "status": status,
            "error": None,
            "incomplete_details": {"reason": "max_output_tokens"} if is_truncated else None,
            "output": output,
            "usage": {
                "input_tokens": completion["usage"]["prompt_tokens"],
                "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
                "output_tokens": completion["usage"]["completion_tokens"],
                "output_tokens_details": {"reasoning_tokens": 0},
                "total_tokens": completion["usage"]["total_tokens"],
            },
        }

    def stream(self, body: Json, response: Json) -> str:
        return named_events(events(response))

    def inputs(self, body: Any) -> list[Json]:
        """The items of a request, after those of the response that it continues."""
        request_input = field(body, "input", str | list)
        previous = field(body, "previous_response_id", str, None)
        if previous and previous not in self.histories:
            raise ApiError(
                "This episode has no such previous response.", "previous_response_id", "previous_response_not_found"
            )

        items = list(self.histories.get(previous, []))
        for item in [{"role": "user", "content": request_input}] if isinstance(request_input, str) else request_input:
            is_reference = field(item, "input[].type", str, None) == "item_reference"
            require(
                not is_reference or field(item, "input[].id", str) in self.items,
                "input[].id",
                "an item of this episode",
            )
            items.append(self.items[item["id"]] if is_reference else item)
        return items


def messages_of(items: list[Json]) -> list[Json]:
    """The messages of some items. A thought, a text and the calls that follow each other are one message."""
    messages: list[Json] = []

    def assistant_without(*keys: str) -> Json:
        """The last message if it is the assistant's and has none of `keys`; otherwise a new one."""
        if not messages or messages[-1]["role"] != "assistant" or messages[-1].keys() & keys:
            messages.append({"role": "assistant"})
        return messages[-1]

    for item in items:
        match item.get("type") or "message":
            case "message" if item.get("role") == "assistant":
                assistant_without("content")["content"] = text_of(item, "content")
            case "message":
                messages.append({"role": field(item, "input[].role", str), "content": text_of(item, "content")})
            case "reasoning":
                if key := next(filter(item.get, ("content", "summary")), None):
                    assistant_without("reasoning", "content", "tool_calls")["reasoning"] = text_of(item, key)
            case "function_call":
                function = {key: field(item, f"input[].{key}", str) for key in ("name", "arguments")}
                assistant_without().setdefault("tool_calls", []).append(
                    {"id": field(item, "input[].call_id", str), "function": function}
                )
            case "function_call_output":
                messages.append(
                    {
                        "role": "tool",
                        "tool_call_id": field(item, "input[].call_id", str),
                        "content": text_of(item, "output"),
                    }
                )
            case _:
                require(
                    False, "input[].type", "message, reasoning, function_call, function_call_output or item_reference"
                )
    return messages


def text_of(item: Json, key: str) -> str:
    path = f"input[].{key}"
    if isinstance(content := field(item, path, str | list), str):
        return content
    return read_parts(content, path, TEXT_PARTS)


def output_items(message: Json, turn: str) -> Iterator[Json]:
    if "reasoning" in message:
        yield {
            "id": f"rs_{turn}",
            "type": "reasoning",
            "summary": [],
            "content": [{"type": "reasoning_text", "text": message["reasoning"]}],
        }
    if message["content"] is not None:
        part = {"type": "output_text", "text": message["content"], "annotations": [], "logprobs": []}
        yield {"id": f"msg_{turn}", "type": "message", "role": "assistant", "content": [part]}
    for at, call in enumerate(message.get("tool_calls", [])):
        yield {"id": f"fc_{turn}_{at}", "type": "function_call", "call_id": call["id"]} | call["function"]


def events(response: Json) -> list[Json]:
    """A response as a stream, with one delta per item."""
    in_progress: Json = {
        "response": response | {"status": "in_progress", "output": [], "usage": None, "incomplete_details": None}
    }
    stream = [("created", in_progress), ("in_progress", in_progress)]
    for at, item in enumerate(response["output"]):
        stream += [(kind, fields | {"output_index": at}) for kind, fields in item_events(item)]
    stream.append((response["status"], {"response": response}))
    return [{"type": f"response.{kind}", "sequence_number": at} | fields for at, (kind, fields) in enumerate(stream)]


def item_events(item: Json) -> Iterator[tuple[str, Json]]:
    location = {"item_id": item["id"]}
    if item["type"] == "function_call":
        yield "output_item.added", {"item": item | {"status": "in_progress", "arguments": ""}}
        yield "function_call_arguments.delta", location | {"delta": item["arguments"]}
        yield "function_call_arguments.done", location | {"name": item["name"], "arguments": item["arguments"]}
    else:
        (part,) = item["content"]
        location["content_index"] = 0
        yield "output_item.added", {"item": item | {"status": "in_progress", "content": []}}
        yield "content_part.added", location | {"part": part | {"text": ""}}
        yield f"{part['type']}.delta", location | {"delta": part["text"], "logprobs": []}
        yield f"{part['type']}.done", location | {"text": part["text"], "logprobs": []}
        yield "content_part.done", location | {"part": part}
    yield "output_item.done", {"item": item}
