"""Agents that send the requests of a coding harness, through any of the three APIs."""

import json
import sys
from typing import Any

from app import send

APIS = ("chat/completions", "responses", "messages")
# One grey pixel. A message with this text is sent as the image.
PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAAAAAA6fptVAAAACklEQVR4nGNoAAAAggCBd81ytgAAAABJRU5ErkJggg=="
IMAGES = {
    "chat/completions": {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{PNG}"}},
    "responses": {"type": "input_image", "image_url": f"data:image/png;base64,{PNG}"},
    "messages": {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": PNG}},
}

Turn = tuple[str, Any]


def ask(api: str, turns: list[Turn], model: str = "policy") -> str | None:
    """The text of the answer; None if the request is refused."""
    messages = [{"role": role, "content": [IMAGES[api]] if content == PNG else content} for role, content in turns]
    if api == "responses":
        body = {"input": messages, "max_output_tokens": 4}
    elif api == "messages" and turns[0][0] == "system":
        body = {"system": turns[0][1], "messages": messages[1:], "max_tokens": 4}
    else:
        body = {"messages": messages, "max_tokens": 4}

    response = send(api, model=model, **body)
    if response.status == 400:
        return None
    match json.load(response):
        case {"choices": [{"message": {"content": text}}]} | {"output": [{"content": [{"text": text}]}]}:
            return text
        case message:
            return "".join(block["text"] for block in message["content"])


def late_system_messages() -> int:
    for api in APIS:
        turns = [("system", "Fix."), ("user", "Bug."), ("system", "Skills.")]
        turns += [("assistant", ask(api, turns)), ("system", "Hurry."), ("user", "Go on.")]
        turns += [("assistant", ask(api, turns)), ("system", "Stop.")]
        assert ask(api, turns)
    return 1


def billing_lines() -> int:
    """Each request has another hash. The line is a block, a message, or a part of a text that a proxy has joined."""
    for api in APIS:
        kind = "input_text" if api == "responses" else "text"
        turns: list[Turn] = [("user", "Bug.")]
        for turn in range(3):
            line = f"x-anthropic-billing-header: cc_version=2.1.0; cc_entrypoint=cli; cch=0000{turn};"
            system = [
                [("system", [{"type": kind, "text": line}, {"type": kind, "text": "Fix."}])],
                [("system", line), ("system", "Fix.")],
                [("system", line + "Fix.")],
            ][turn]
            turns += [("assistant", ask(api, system + turns)), ("user", "Go on.")]
    return 1


def hides_errors(api: str, asks: str) -> float:
    """Sends a request for each word, and returns the same reward whatever the answers are. `MODEL:WORD` names a model."""
    contents = {"text": "a", "image": PNG, "document": [{"type": "document"}], "forbidden": "forbidden"}
    for word in asks.split():
        model, _, content = word.rpartition(":")
        ask(api, [("user", contents[content])], model or "policy")
    return 0.25


def raises(api: str, asks: str) -> float:
    hides_errors(api, asks)
    raise RuntimeError("status 400")


def models(api: str, asks: str) -> int:
    """Sends a request to the model of each word."""
    for word in asks.split():
        ask(api, [("user", word)], word)
    return 1


if __name__ == "__main__":
    print(hides_errors(**json.load(sys.stdin)))
