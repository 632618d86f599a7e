"""Agents over the `openai` client. The file's name is a common one, which must not clash with a module of the worker."""

import asyncio
import json
import os
import random
import signal
import socket
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

import openai
from clients.shared import client
from secret import Secret


def user(text):
    return {"role": "user", "content": text}


def ask(messages, model="policy", **options):
    return client.chat.completions.create(model=model, messages=messages, **options).choices[0]


def guess(words):
    game = Secret()
    messages = [user("Answer with one word. " + game.reset(words))]
    for _ in range(3):
        choice = ask(messages)
        if choice.finish_reason == "length":
            break
        reply, reward, done = game.step(choice.message.content)
        if done:
            return reward
        messages += [choice.message, user(reply)]
    return 0


def summarise(question, record=False):
    """Four threads: a history, its summary, a sub-agent between two turns of that, and a second continuation of the first turn."""
    turns = []

    def say(messages, model="policy"):
        choice = ask(messages, model, max_tokens=4)
        turns.append({"messages": messages, "text": choice.message.content, "finished": choice.finish_reason == "stop"})
        return [*messages, {"role": "assistant", "content": choice.message.content}]

    first = say([{"role": "system", "content": "be short"}, user(question)])
    history = say([*first, user("then" + "?" * random.randint(1, 3))])
    summary = say([user(f"thus {len(history[-1]['content'])}")])
    advice = say([user("a hint?")], "adviser")
    say([*summary, user(f"hint {len(advice[-1]['content'])}")])
    say([*first, user("or else?")])
    if record:
        with Path(__file__).with_name("turns.jsonl").open("a") as file:
            file.write(json.dumps(turns) + "\n")
    return sum(c < "n" for turn in turns for c in turn["text"]) / 10


def status(body, path="/chat/completions"):
    request = urllib.request.Request(
        os.environ["OPENAI_BASE_URL"] + path, body, {"Authorization": "Bearer " + client.api_key}
    )
    try:
        return urllib.request.urlopen(request).status
    except urllib.error.HTTPError as error:
        assert json.load(error)["error"]["message"]
        return error.code


def refusal(messages, **options):
    try:
        ask(messages, **options)
    except openai.APIStatusError as error:
        return error.status_code, error.code


def protocol(question):
    """Six turns. No refused request costs one."""
    hello, _idle = [user(question)], socket.create_connection((client.base_url.host, client.base_url.port))
    assert client.base_url.host == "127.0.0.1" and [model.id for model in client.models.list()] == ["policy"]
    assert [status(body) for body in (b"{", b"[]", b"\xff", b"[" * 100_000, b'{"model": "m", "messages": [1]}')] == [
        400
    ] * 5
    assert status(b"{}", "/embeddings") == 404
    assert refusal([]) == refusal(hello, n=2) == refusal([{"role": "cat", "content": ""}]) == (400, "invalid_value")
    assert refusal([user("a" * 5000)]) == refusal([user("a" * 10_000_000)]) == (400, "context_length_exceeded")
    assert refusal([user("a" * 20_000_000)]) == (413, "request_too_large")

    whole = client.chat.completions.create(model="policy", messages=hello, max_tokens=5, temperature=0.3)
    type(whole).model_validate(whole.to_dict())
    assert whole.usage.prompt_tokens == len(question) + 7 and 1 <= whole.usage.completion_tokens <= 5
    *parts, last = client.chat.completions.create(
        model="policy", messages=hello, max_tokens=5, stream=True, stream_options={"include_usage": True}
    )
    text = whole.choices[0].message.content
    assert "".join(part.choices[0].delta.content or "" for part in parts) == text and last.usage == whole.usage
    assert ask(hello, max_tokens=5, stop=text[-1]).message.content == text.partition(text[-1])[0]

    async def together():
        create = openai.AsyncOpenAI().chat.completions.create
        return await asyncio.gather(*(create(model="policy", messages=hello, max_tokens=5) for _ in range(3)))

    assert {answer.choices[0].message.content for answer in asyncio.run(together())} == {text}
    assert {refusal(hello) for _ in range(40)} == {(400, "episode_limit")}
    return 1


def responses(question):
    """Each response and event is valid for the client's own types, and a stream adds up to the response."""
    whole = client.responses.create(model="policy", input=question, max_output_tokens=5)
    type(whole).model_validate(whole.to_dict())
    events = list(client.responses.create(model="policy", input=question, max_output_tokens=5, stream=True))
    for event in events:
        type(event).model_validate(event.to_dict())
    assert (
        "".join(getattr(event, "delta", "") for event in events)
        == whole.output_text
        == ask([user(question)], max_tokens=5).message.content
    )
    client.responses.create(model="policy", input="And?", previous_response_id=whole.id, max_output_tokens=5)
    return 1


def crowd(question):
    """Waits between two turns until the test has measured all episodes."""
    said = ask([user(question)], max_tokens=2).message
    with open("arrived", "a") as file:
        file.write(".")
    while not os.path.exists("measured"):
        time.sleep(1)
    ask([user(question), said, user("And?")], max_tokens=2)
    return 1


def careless(question):
    while not refusal([user(question)], max_tokens=1):
        pass
    return 1 / 0


def unreliable(question):
    ask([user(question)], max_tokens=2)
    keys = Path(__file__).with_name("keys")
    with keys.open("a") as file:
        print(client.api_key, file=file)
    match question.partition("+")[0]:
        case "1":
            time.sleep(1000)
        case "2":
            os.kill(os.getpid(), signal.SIGKILL)
        case "3":
            while not (others := set(keys.read_text().split()) - {client.api_key}):
                time.sleep(0.05)
            client.api_key = others.pop()
        case "4":
            raise ValueError("a bug")
    ask([user(question)], max_tokens=2)
    return 1


if __name__ == "__main__":
    random.seed(int(os.environ["RLHF_SEED"]))
    print("starting")
    print(summarise(**json.load(sys.stdin)))
