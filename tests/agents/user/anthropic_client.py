"""Agents over the `anthropic` client. Its types are generated from the API's reference, so they judge the server's JSON."""

import os

import anthropic
import openai
from anthropic.types import ErrorResponse, Message, MessageTokensCount, ModelInfo, RawMessageStreamEvent
from pydantic import BaseModel, TypeAdapter

COUNT = {"name": "count", "description": "Counts its calls."}
NO_ARGUMENTS = {"type": "object", "properties": {}}
QUESTION = [{"role": "user", "content": "What is 2 + 3?"}]


def count_with_openai(question):
    client = openai.OpenAI()
    tools = [{"type": "function", "function": COUNT | {"parameters": NO_ARGUMENTS}}]
    messages = [{"role": "system", "content": "count"}, {"role": "user", "content": question}]
    calls = 0
    for _ in range(3):
        reply = client.chat.completions.create(model="policy", messages=messages, tools=tools, max_tokens=60)
        messages.append(message := reply.choices[0].message)
        if not message.tool_calls:
            break
        for call in message.tool_calls:
            calls += 1
            messages.append({"role": "tool", "tool_call_id": call.id, "content": str(calls)})
    return calls


def count_with_anthropic(question, streamed):
    client = anthropic.Anthropic()
    messages = [{"role": "user", "content": question}]
    request = {"model": "policy", "system": "count", "tools": [COUNT | {"input_schema": NO_ARGUMENTS}]}
    calls = 0
    for _ in range(3):
        counted = client.messages.count_tokens(messages=messages, **request)
        if streamed:
            with client.messages.stream(messages=messages, max_tokens=60, **request) as stream:
                reply = stream.get_final_message()
        else:
            reply = client.messages.create(messages=messages, max_tokens=60, **request)
        assert reply.usage.input_tokens == counted.input_tokens
        if reply.stop_reason != "tool_use":
            break

        results = []
        for call in (block for block in reply.content if block.type == "tool_use"):
            calls += 1
            results.append({"type": "tool_result", "tool_use_id": call.id, "content": str(calls)})
        messages += [{"role": "assistant", "content": reply.content}, {"role": "user", "content": results}]
    return calls


def count(question, client):
    """The same loop through each client. Its reward is the number of its tool calls."""
    return count_with_openai(question) if client == "openai" else count_with_anthropic(question, client == "streamed")


def validated(kind, text):
    """Parses JSON that must have all required fields of a type, and no field that the type lacks."""
    parsed = TypeAdapter(kind).validate_json(text, strict=True)
    pending = [parsed]
    for value in pending:
        if isinstance(value, BaseModel):
            assert not value.model_extra, value
            pending += vars(value).values()
        elif isinstance(value, list):
            pending += value
    return parsed


def add(a: int, b: int) -> str:
    """Adds two numbers."""
    return str(a + b)


def refusal(client, error_class, **changes):
    try:
        client.messages.create(**{"model": "policy", "max_tokens": 9, "messages": QUESTION} | changes)
    except error_class as error:
        # The reference lists the type of a 413, but the client has no class for it.
        if error.status_code != 413:
            validated(ErrorResponse, error.response.text)
        return error.type, error.api_message
    raise AssertionError(f"no error for {list(changes)}")


def check_errors(client):
    stranger = client.with_options(api_key="sk-wrong")
    assert refusal(stranger, anthropic.AuthenticationError)[0] == "authentication_error"
    assert refusal(client, anthropic.BadRequestError, messages=[])[0] == "invalid_request_error"
    assert refusal(client, anthropic.BadRequestError, messages=[], stream=True)[0] == "invalid_request_error"
    assert refusal(client, anthropic.BadRequestError, system="a " * 40_000)[1].startswith("prompt is too long")
    assert refusal(client, anthropic.ContentTooLargeError, system="a" * 20_000_000)[0] == "request_too_large"
    try:
        client.messages.batches.list()
    except anthropic.NotFoundError as error:
        assert validated(ErrorResponse, error.response.text).error.type == "not_found_error"
    else:
        raise AssertionError("batches are not served")


def protocol():
    """Five turns, each a thought, a text and a call of `add`. Each takes longer than the client's read timeout."""
    client = anthropic.Anthropic(timeout=anthropic.Timeout(60, read=2), max_retries=0)
    check_errors(client.with_options(timeout=60))
    assert [model.id for model in client.models.list()] == ["policy"]
    validated(ModelInfo, client.models.with_raw_response.retrieve("policy").read())

    tool = anthropic.beta_tool(add).to_dict()
    request = {"model": "policy", "messages": QUESTION, "tools": [tool], "thinking": {"type": "adaptive"}}
    patient = client.with_options(timeout=60)
    counted = validated(MessageTokensCount, patient.messages.with_raw_response.count_tokens(**request).read())
    request["max_tokens"] = 99

    whole = validated(Message, client.messages.with_raw_response.create(**request).read())
    thought, text, call = whole.content
    assert (thought.thinking, text.text, call.name, call.input) == ("Add.", "I add.", "add", {"a": 2, "b": 3})
    assert whole.stop_reason == "tool_use" and whole.usage.input_tokens == counted.input_tokens

    with client.messages.with_streaming_response.create(stream=True, **request) as response:
        lines = [line.removeprefix("data: ") for line in response.iter_lines() if line.startswith("data: ")]
    events = [validated(RawMessageStreamEvent, line) for line in lines]
    assert (events[0].type, events[-1].type) == ("message_start", "message_stop")

    # The beta methods append a query to the path. A token is sent as a bearer key.
    bearer = client.with_options(auth_token=os.environ["ANTHROPIC_API_KEY"])
    with bearer.beta.messages.stream(**request) as stream:
        summed = stream.get_final_message()
    assert [block.to_dict() for block in summed.content[::2]] == [
        thought.to_dict(),
        call.to_dict() | {"id": summed.content[2].id},
    ]
    assert (summed.content[1].text, summed.stop_reason) == (text.text, "tool_use")
    assert summed.usage.to_dict() == whole.usage.to_dict()

    # The client raises the error of the episode's limit, which must count as that limit and not as a failure.
    client.beta.messages.tool_runner(**request | {"tools": [anthropic.beta_tool(add)]}).until_done()
    raise AssertionError("the episode has no limit")
