"""An agent with two roles, whose episodes have two or four turns."""

import json
import os
import urllib.request


def ask(role, text):
    body = json.dumps({"model": role, "messages": [{"role": "user", "content": text}], "max_tokens": 3}).encode()
    headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    request = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers)
    with urllib.request.urlopen(request) as reply:
        return json.load(reply)["choices"][0]["message"]["content"]


def solve(question):
    work = ask("worker", question + ask("planner", question))
    if len(work) % 2:
        work = ask("worker", work + ask("planner", question + work))
    return sum(map(ord, work)) % 3
