"""Agents that assert what they get, and an environment in TRL's form."""

import contextlib
import fcntl
import http.client
import json
import os
import sys
import time
from pathlib import Path

HERE = Path(__file__).parent
BOOK = {
    "name": "book",
    "parameters": {"type": "object", "properties": {"seats": {"type": "integer"}, "hall": {"enum": ["A"]}}},
}


def send(path="chat/completions", **body):
    connection = http.client.HTTPConnection(os.environ["OPENAI_BASE_URL"].split("/")[2])
    connection.request(
        "POST",
        f"/v1/{path}",
        json.dumps({"model": "policy"} | body),
        {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
    )
    return connection.getresponse()


def user(text):
    return {"role": "user", "content": text}


def ask(*messages, **body):
    return json.load(send(messages=messages, **body))["choices"][0]["message"]


def is_first_time(name):
    with contextlib.suppress(FileExistsError):
        (HERE / name).mkdir()
        return True
    return False


def fields():
    assert (
        ask(user("a"), stop="</s>", include_stop_str_in_output=True, reasoning_effort="none", user="me", top_p=1)[
            "content"
        ]
        == "x</s>"
    )
    (call,) = ask(user("b"), tools=[{"type": "function", "function": BOOK}], parallel_tool_calls=False)["tool_calls"]
    assert json.loads(call["function"]["arguments"]) == {"seats": "2", "hall": "C"}
    assert send(messages=[user("c")], n=2).status == 400
    ask(user("c") | {"weight": 2}, unheard_of=0, chat_template_kwargs={"mood": 1})
    ask(user("d"), {"role": "assistant", "content": "So"}, continue_final_message=True, max_tokens=2)
    return {"score": 0.5, "win": True, "remark": "text"}


def responses(is_stored):
    settings = {"instructions": "Book.", "tools": [{"type": "function"} | BOOK]}
    first = json.load(send("responses", input="a", **settings))
    assert [item["type"] for item in first["output"]] == ["reasoning", "function_call"]
    result = {"type": "function_call_output", "call_id": first["output"][1]["call_id"], "output": "ok"}
    history = (
        {"previous_response_id": first["id"], "input": [result]}
        if is_stored
        else {"input": [user("a"), *first["output"], result]}
    )
    return json.load(send("responses", **history, **settings))["output"][0]["content"][0]["text"] == "Done"


def side_calls():
    ask(user("title"), model="small")
    first = ask(user("a"))
    ask(user("judge"), model="small")
    ask(user("a"), first, user("b"))
    ask(user("title"), model="small", max_tokens=1)
    return 1


def cached():
    if not is_first_time("answered"):
        return 5
    ask(user("a"), max_tokens=2)
    return 1


def impatient(is_repeatable):
    """Once, it hangs up on an answer for which it was kept waiting."""
    for _ in range(2):
        with send(messages=[user("a" if is_repeatable else str(os.getpid()))], max_tokens=2) as reply:
            if not reply.getheader("Content-Length") and is_first_time("hung-up"):
                return 0
            json.load(reply)
    return 1


def slow_update(text):
    while not (HERE / "hung-up").exists():
        time.sleep(0.01)
    return 0


def crowded(room):
    """Fails as `fork` does, unless one of so many places is free."""
    for place in range(room):
        with (HERE / f"place-{place}").open("w") as lock, contextlib.suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            for _ in range(2):
                ask(user("a"), max_tokens=2)
            return 1
    raise BlockingIOError(11, "Resource temporarily unavailable")


sys.path.append(str(HERE / "site-packages"))


def lazy():
    found = {name: name in sys.modules for name in ("plain", "keyed")}
    __import__("plain")
    assert __import__("keyed").KEY == os.environ["OPENAI_API_KEY"]
    ask(user("a"), max_tokens=2)
    return {"score": 1} | found


class Hall:
    def reset(self, **row):
        self.booked = 0

    def book(self, seats: int):
        """Books seats."""
        self.booked += seats


def income(environments, price, **others):
    return [env.booked * own for env, own in zip(environments, price, strict=True)]


def effort(completions):
    return [-len(messages) for messages in completions]


def other_task(**others):
    return [None]
