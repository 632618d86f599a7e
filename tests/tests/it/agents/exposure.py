"""Agents that test their own server's address and keys."""

import http.client
import json
import os
import sys
from urllib.parse import urlsplit

from app import HERE, ask, is_first_time, user
from messages import create


def address():
    url = urlsplit(os.environ["OPENAI_BASE_URL"])
    return url.hostname, url.port


def status(path, headers):
    connection = http.client.HTTPConnection(*address())
    connection.request("POST", path, json.dumps({"model": "policy", "max_tokens": 2, "messages": [user("a")]}), headers)
    response = connection.getresponse()
    response.read()
    return response.status


def located(host):
    assert address()[0] == host == urlsplit(os.environ["ANTHROPIC_BASE_URL"]).hostname
    assert {"internal", host} <= set(os.environ["NO_PROXY"].split(","))
    assert "ANTHROPIC_AUTH_TOKEN" not in list(os.environ) and not os.environ["ANTHROPIC_CUSTOM_HEADERS"]
    create(messages=[user("a")], max_tokens=2)
    return 1


def with_own_account():
    assert os.environ["ANTHROPIC_API_KEY"] == "own-key-1234" and "ANTHROPIC_BASE_URL" not in os.environ
    ask(user("a"), max_tokens=2)
    return 1


def other_keys():
    """Tries no key, a wrong one, and those of all earlier episodes."""
    key = os.environ["OPENAI_API_KEY"]
    with (HERE / "keys").open("a+") as file:
        file.seek(0)
        earlier = file.read().split()
        print(key, file=file)

    for path in ("/v1/chat/completions", "/v1/responses", "/v1/messages", "/v1/messages/count_tokens", "/v1/models"):
        assert status(path, {}) == 401
        for wrong in ("", "é", key[:-1], key + "0", *earlier):
            assert status(path, {"Authorization": f"Bearer {wrong}"}) == status(path, {"x-api-key": wrong}) == 401
    assert status("/v1/messages", {"Authorization": f"Bearer {key}"}) == 200
    assert status("/v1/chat/completions", {"x-api-key": key}) == 200
    return 1


def careless():
    """Puts its key into the log, into a request and, once, into an exception."""
    key = os.environ["OPENAI_API_KEY"]
    with (HERE / "keys").open("a") as file:
        print(key, file=file)
    print("printed", key, dict(os.environ))
    print(key, file=sys.stderr)
    first = ask(user(f"sent {key}"), max_tokens=2)
    ask(user(f"sent {key}"), first, user(key), max_tokens=2)
    if is_first_time("raised"):
        raise ValueError(f"raised {key}")
    return 1
