"""Anthropic's Messages API, as a translation from and to chat completions."""

import itertools
import json
from collections.abc import Iterator
from typing import Any

from ..process.protocol import Json
from .chat_api import Api, ApiError, field, named_events, read_parts, read_stops, require
from .protocol import ChatRequest

# The fields that are translated. All others keep their names, and so are followed or reported as in chat completions.
TRANSLATED = ("messages", "system", "tools", "tool_choice", "thinking", "output_config", "stop_sequences")
# The types of blocks that each role may send, as do a system prompt and a tool's result.
BLOCK_TYPES = {
    "user": ("text", "image", "tool_result"),
    "assistant": ("text", "thinking", "tool_use"),
    "system": ("text",),
    "tool": ("text", "image"),
}
# The keys of each object that are read or harmless. R410 warns of the others.
KNOWN_KEYS = {
    "messages[]": {"role", "content"},
    "messages[].content[]": {
        "type", "text", "source", "thinking", "signature", "id", "name", "input", "caller", "tool_use_id", "content",
        "cache_control",
    },
    "tools[]": {"type", "name", "description", "input_schema", "cache_control", "eager_input_streaming"},
    "thinking": {"type", "display"},
    "output_config": {"effort"},
}  # fmt: skip
THINKING_TYPES = ("enabled", "adaptive", "between_tools", "disabled")
TOOL_CHOICES = {"auto": "auto", "none": "none", "any": "required", "tool": "required"}
STOP_REASONS = {"stop": "end_turn", "length": "max_tokens", "tool_calls": "tool_use"}
ERROR_TYPES = {401: "authentication_error", 404: "not_found_error", 413: "request_too_large"}
# The error on which the official clients' tool runners repeat their request without `thread`.
THREAD_UNSUPPORTED = "thread_unsupported_request"
# Some clients drop a thought that has no signature. The server never checks it.
SIGNATURE = "rlhf"


class MessagesApi(Api):
    key_variable = "ANTHROPIC_API_KEY"

    def chat_body(self, body: Any) -> Json:
        field(body, "max_tokens", int)
        return translate_request(body)

    def chat_request(self, body: Json, chat_body: Json) -> ChatRequest:
        return super().chat_request(body, chat_body) | {"separates_thought": bool(wants_thinking(body))}

    def response(self, body: Json, completion: Json) -> Json:
        (choice,) = completion["choices"]
        stop_sequence = choice.get("stop_reason") if choice["finish_reason"] == "stop" else None
        shows_thought = field(body, "thinking", dict, {}).get("display") != "omitted"
        return {
            "id": "msg_" + completion["id"].rpartition("-")[2],
            "type": "message",
            "role": "assistant",
            "model": completion["model"],
            "content": [
                block if shows_thought or block["type"] != "thinking" else block | {"thinking": ""}
                for block in answer_blocks(choice["message"])
            ],
            "stop_reason": "stop_sequence" if stop_sequence else STOP_REASONS[choice["finish_reason"]],
            "stop_sequence": stop_sequence,
            "usage": {
                "input_tokens": completion["usage"]["prompt_tokens"],
                "cache_creation_input_tokens": 0,
                "cache_read_input_tokens": 0,
                "output_tokens": completion["usage"]["completion_tokens"],
            },
        }

    def stream(self, body: Json, response: Json) -> str:
        return named_events(events(response))

    def error_body(self, error: ApiError) -> Json:
        # Anthropic has no code for this error, so harnesses look for its words before they shorten their history.
        prefix = "prompt is too long: " if error.code == "context_length_exceeded" else ""
        fields: Json = {
            "type": ERROR_TYPES.get(error.status, "invalid_request_error"),
            "message": prefix + error.message,
        }
        if error.code == THREAD_UNSUPPORTED:
            fields["details"] = {"error_code": error.code}
        return {"type": "error", "error": fields, "request_id": None}

    def model(self, name: str) -> Json:
        created_at = "1970-01-01T00:00:00Z"
        return {"id": name, "type": "model", "display_name": name, "created_at": created_at, "lifecycle": "active"}

    def model_list(self, name: str) -> Json:
        return {"data": [self.model(name)], "has_more": False, "first_id": name, "last_id": name}


class TokenCountApi(MessagesApi):
    """`/v1/messages/count_tokens`. Its completion is the rank's `Count`."""

    def chat_body(self, body: Any) -> Json:
        return translate_request(body) | {"stream": False}

    def chat_request(self, body: Json, chat_body: Json) -> ChatRequest:
        return super().chat_request(body, chat_body) | {"counts_tokens": True}

    def response(self, body: Json, completion: Json) -> Json:
        return {"input_tokens": completion["prompt_tokens"]}


def translate_request(body: Any) -> Json:
    """The body of the chat completion that a request stands for."""
    messages = chat_messages(field(body, "messages", list))
    require(not body.get("compaction"), "compaction", "none; ask the model for a summary")
    if body.get("thread"):
        message = "Invalid 'thread': the server keeps no history; send the whole conversation in 'messages'."
        raise ApiError(message, "thread", THREAD_UNSUPPORTED)

    # A last message of the assistant is a prefill, which the model continues.
    if messages[-1:] == [{"role": "assistant", "content": ""}]:
        messages.pop()
    require(messages, "messages", "at least one message")
    require("tool_calls" not in messages[-1], "messages", "a 'tool_result' after the last 'tool_use'")
    if body.get("system") and (system := text_of(read_blocks(body, "system", "system"), "system")):
        messages.insert(0, {"role": "system", "content": system})

    choice = field(body, "tool_choice", dict, {"type": "auto"})
    require(field(choice, "tool_choice.type", str) in TOOL_CHOICES, "tool_choice.type", one_of(TOOL_CHOICES))
    variables = field(body, "chat_template_kwargs", dict, {})
    if (thinks := wants_thinking(body)) is not None:
        variables = {"enable_thinking": thinks} | variables

    translated = {
        "messages": messages,
        "continue_final_message": messages[-1]["role"] == "assistant",
        "tools": [chat_tool(tool, f"tools[{at}]") for at, tool in enumerate(field(body, "tools", list, []))],
        "tool_choice": TOOL_CHOICES[choice["type"]],
        "parallel_tool_calls": not field(choice, "tool_choice.disable_parallel_tool_use", bool, False),
        "chat_template_kwargs": variables,
        "reasoning_effort": field(field(body, "output_config", dict, {}), "output_config.effort", str, None),
        "stop": read_stops(field(body, "stop_sequences", list, []), "stop_sequences"),
    }
    others = {name: value for name, value in body.items() if name not in TRANSLATED} | unknown_keys(body)
    return others | {name: value for name, value in translated.items() if value not in (None, [])}


def wants_thinking(body: Json) -> bool | None:
    """None if the request leaves it to the chat template."""
    if (thinking := field(body, "thinking", dict, None)) is None:
        return None
    require(field(thinking, "thinking.type", str) in THINKING_TYPES, "thinking.type", one_of(THINKING_TYPES))
    return bool(thinking["type"] != "disabled")


def chat_tool(tool: Any, path: str) -> Json:
    kind = field(tool, f"{path}.type", str, "custom")
    require(kind == "custom", f"{path}.type", "'custom': the model does not know Anthropic's own tools")
    function = {
        "name": field(tool, f"{path}.name", str),
        "description": field(tool, f"{path}.description", str, None),
        "parameters": field(tool, f"{path}.input_schema", dict),
    }
    return {"type": "function", "function": {key: value for key, value in function.items() if value is not None}}


def chat_messages(messages: list[Any]) -> list[Json]:
    """Translates the messages. As in Anthropic's API, consecutive ones of one role are a single turn."""
    turns: list[tuple[str, list[Json]]] = []
    for at, message in enumerate(messages):
        role = field(message, f"messages[{at}].role", str)
        require(role in ("user", "assistant", "system"), f"messages[{at}].role", "one of user, assistant, system")
        if not turns or turns[-1][0] != role:
            turns.append((role, []))
        turns[-1][1].extend(read_blocks(message, f"messages[{at}].content", role))

    translated = []
    for role, blocks in turns:
        translated += [assistant_message(blocks)] if role == "assistant" else input_messages(role, blocks)
    return translated


def read_blocks(holder: Any, path: str, role: str) -> list[Json]:
    """Validates the content at the end of `path`. A string stands for one block of text."""
    content = field(holder, path, str | list)
    blocks = [{"type": "text", "text": content}] if isinstance(content, str) else content
    return [read_block(block, f"{path}[{at}]", role) for at, block in enumerate(blocks)]


def read_block(block: Any, path: str, role: str) -> Json:
    """A block with its type, in the form that chat completions have for a part, a call or a tool's message."""
    kind = field(block, f"{path}.type", str)
    require(kind in BLOCK_TYPES[role], f"{path}.type", one_of(BLOCK_TYPES[role]))
    match kind:
        case "image":
            source = field(block, f"{path}.source", dict)
            require(source.get("type") == "base64", f"{path}.source.type", "'base64'; no URL or file is opened")
            media_type, data = (field(source, f"{path}.source.{key}", str) for key in ("media_type", "data"))
            return {"type": "image_url", "image_url": f"data:{media_type};base64,{data}"}
        case "tool_use":
            arguments = json.dumps(field(block, f"{path}.input", dict))
            function = {"name": field(block, f"{path}.name", str), "arguments": arguments}
            return {"type": "function", "id": field(block, f"{path}.id", str), "function": function}
        case "tool_result":
            parts = [] if block.get("content") is None else read_blocks(block, f"{path}.content", "tool")
            call_id = field(block, f"{path}.tool_use_id", str)
            return {"type": kind, "tool_call_id": call_id, "content": text_of(parts, f"{path}.content")}
        case _:
            return {"type": kind, "text": field(block, f"{path}.{kind}", str)}


def assistant_message(blocks: list[Json]) -> Json:
    text, thought = (
        "".join(block["text"] for block in blocks if block["type"] == kind) for kind in ("text", "thinking")
    )
    optional = {"reasoning_content": thought, "tool_calls": [block for block in blocks if block["type"] == "function"]}
    return {"role": "assistant", "content": text} | {key: value for key, value in optional.items() if value}


def input_messages(role: str, blocks: list[Json]) -> list[Json]:
    """A turn of the user or the system. Each result of a tool becomes a message of its own."""
    messages = []
    for are_results, group in itertools.groupby(blocks, lambda block: block["type"] == "tool_result"):
        if are_results:
            messages += [{"role": "tool"} | {key: block[key] for key in ("tool_call_id", "content")} for block in group]
        else:
            messages.append({"role": role, "content": text_of(list(group), "messages[].content")})
    return messages or [{"role": role, "content": ""}]


def text_of(parts: list[Json], path: str) -> str:
    return read_parts(parts, path, ("text",))


def one_of(names: Any) -> str:
    return "one of " + ", ".join(names)


def unknown_keys(body: Json) -> Json:
    """The keys within a valid request's objects that have no effect, by their paths."""
    contents = [message["content"] for message in body["messages"] if isinstance(message["content"], list)]
    objects = {
        "messages[]": body["messages"],
        "messages[].content[]": itertools.chain.from_iterable(contents),
        "tools[]": body.get("tools") or [],
        "thinking": [body.get("thinking") or {}],
        "output_config": [body.get("output_config") or {}],
    }
    return {
        f"{path}.{key}": value
        for path, holders in objects.items()
        for holder in holders
        for key, value in holder.items()
        if value and key not in KNOWN_KEYS[path]
    }


def answer_blocks(message: Json) -> Iterator[Json]:
    if "reasoning" in message:
        yield {"type": "thinking", "thinking": message["reasoning"], "signature": SIGNATURE}
    if message["content"]:
        yield {"type": "text", "text": message["content"], "citations": None}
    for call in message.get("tool_calls", []):
        name = call["function"]["name"]
        yield {"type": "tool_use", "id": call["id"], "name": name, "input": json.loads(call["function"]["arguments"])}


def events(response: Json) -> Iterator[Json]:
    """A response as a stream, in which each block comes in one piece."""
    end = {key: response[key] for key in ("stop_reason", "stop_sequence")}
    start: Json = response | dict.fromkeys(end) | {"content": [], "usage": response["usage"] | {"output_tokens": 0}}
    yield {"type": "message_start", "message": start}

    for index, block in enumerate(response["content"]):
        empty, deltas = block_deltas(block)
        yield {"type": "content_block_start", "index": index, "content_block": block | empty}
        yield from ({"type": "content_block_delta", "index": index, "delta": delta} for delta in deltas)
        yield {"type": "content_block_stop", "index": index}

    yield {"type": "message_delta", "delta": end, "usage": response["usage"]}
    yield {"type": "message_stop"}


def block_deltas(block: Json) -> tuple[Json, list[Json]]:
    """The fields of a block that are empty at its start, and the deltas that fill them."""
    if block["type"] == "tool_use":
        return {"input": {}}, [{"type": "input_json_delta", "partial_json": json.dumps(block["input"])}]
    keys = ["thinking", "signature"] if block["type"] == "thinking" else ["text"]
    return dict.fromkeys(keys, ""), [{"type": f"{key}_delta", key: block[key]} for key in keys]
