"""Environments and an agent that play the other side of a given conversation, and note in `got.jsonl` what they get."""

import json
import os
import urllib.request
from pathlib import Path


def note(value):
    with Path(__file__).with_name("got.jsonl").open("a") as file:
        print(json.dumps(value), file=file)


class User:
    def reset(self, messages):
        self.replies = [message["content"] for message in messages[1:-1] if message["role"] == "user"]

    def step(self, text):
        note(text)
        return self.replies.pop(0) if self.replies else None


class Shelves:
    def reset(self, messages):
        self.results = [message["content"] for message in messages if message["role"] == "tool"]

    def find(self, shelf: str, number: int):
        """Finds a book.

        Args:
            shelf: Its shelf.
            number: Its number.
        """
        return self.results.pop(0)


def listed_rows(completions, **_):
    return [sum(len(m["content"]) for m in messages if isinstance(m["content"], list)) for messages in completions]


def agent(messages, tools):
    """Asks in place of each assistant message, but for one that is marked as `given`."""
    history = []
    for message in messages:
        if message["role"] == "tool":
            message["tool_call_id"] = history[-1].get("tool_calls", [{"id": ""}])[0]["id"]
        if message["role"] == "assistant" and not message.pop("given", False):
            body = json.dumps({"model": "policy", "messages": history, "tools": tools}).encode()
            headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
            with urllib.request.urlopen(
                urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers)
            ) as reply:
                message = json.load(reply)["choices"][0]["message"]
            note(message)
        history.append(message)
    return 1
