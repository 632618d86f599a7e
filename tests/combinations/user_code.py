"""The environments and the reward that generated programs call. Copied beside each program."""

import base64
import ctypes
import json
import os
import random
import struct
import urllib.request
import zlib
from pathlib import Path
from typing import Any

# On a GPU, the file takes a CUDA context when it is imported, as one with a reward model does.
if driver_file := os.environ.get("REWARD_CUDA_DRIVER"):
    driver = ctypes.CDLL(driver_file)
    assert driver.cuInit(0) == driver.cuDevicePrimaryCtxRetain(ctypes.byref(ctypes.c_void_p()), 0) == 0


def image_uri(seed: int) -> str:
    """A PNG or BMP file of noise. The generator needs no packages."""
    rng = random.Random(seed)
    width, height = (rng.randint(3, 8), rng.randint(17, 20))[:: rng.choice([1, -1])]
    if seed % 7 == 5:
        pixels = rng.randbytes(4 * width * height)
        header = struct.pack("<2sI4xIIiiHH24x", b"BM", 54 + len(pixels), 54, 40, width, height, 1, 32)
        return "data:image/bmp;base64," + base64.b64encode(header + pixels).decode()

    rows = b"".join(b"\0" + rng.randbytes(3 * width) for _ in range(height))
    chunks = [b"IHDR" + struct.pack(">IIBB3x", width, height, 8, 2), b"IDAT" + zlib.compress(rows, 0), b"IEND"]
    file = b"".join(
        struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks
    )
    return "data:image/png;base64," + base64.b64encode(b"\x89PNG\r\n\x1a\n" + file).decode()


def content(text: str) -> Any:
    """A text, with a new image if the case has a vision-language model."""
    if not Path(__file__).with_name("vision").exists():
        return text
    return [
        {"type": "image_url", "image_url": {"url": image_uri(random.randrange(1000))}},
        {"type": "text", "text": text},
    ]


class Game:
    def reset(self, answer: str) -> None:
        self.answer, self.padding = answer, random.randint(0, 3)

    def step(self, text: str) -> tuple[Any, float, bool]:
        if "z" in text:
            return "yes", 1, True
        return content("no" + "!" * self.padding + self.answer), 0.1 * (len(text) % 3), False


class FailingGame(Game):
    """Fails in `reset` for 4 of the 11 rows, whose groups then have no response tokens, and in some steps."""

    def reset(self, answer: str) -> None:
        super().reset(answer)
        if answer in ("6", "20", "42", "90"):
            raise RuntimeError("reset fails")

    def step(self, text: str) -> tuple[Any, float, bool]:
        if "b" in text:
            raise RuntimeError("step fails")
        return super().step(text)


class WithHistory:
    """Observations that repeat all earlier replies, as those of OpenEnv's servers do."""

    def __init__(self, game: Game) -> None:
        self.game = game

    def reset(self, answer: str) -> None:
        self.history = ""
        self.game.reset(answer)

    def step(self, text: str) -> tuple[dict[str, Any], float, bool]:
        reply, reward, done = self.game.step(text)
        hint = None if isinstance(reply, str) else reply[0]
        self.history += (reply[1]["text"] if hint else reply) + "\n"
        return {"history": self.history, "hint": hint}, reward, done

    def close(self) -> None:
        del self.game


def make(name: str) -> WithHistory:
    return WithHistory({"Game": Game, "FailingGame": FailingGame}[name]())


def say_as_anthropic(role: str, messages: list[dict[str, Any]]) -> str:
    """Counts the tokens of OpenAI's messages through the Messages API, then asks it for an answer."""

    def block(part: dict[str, Any]) -> dict[str, Any]:
        if part["type"] == "text":
            return part
        media_type, data = part["image_url"]["url"].removeprefix("data:").split(";base64,")
        return {"type": "image", "source": {"type": "base64", "media_type": media_type, "data": data}}

    def blocks(message: dict[str, Any]) -> list[dict[str, Any]]:
        parts = message["content"]
        return [{"type": "text", "text": parts}] if isinstance(parts, str) else list(map(block, parts))

    def post(path: str, **fields: Any) -> Any:
        turns = [{"role": message["role"], "content": blocks(message)} for message in messages]
        body = json.dumps({"model": role, "messages": turns} | fields).encode()
        key = {"x-api-key": os.environ["ANTHROPIC_API_KEY"]}
        with urllib.request.urlopen(
            urllib.request.Request(os.environ["ANTHROPIC_BASE_URL"] + path, body, key)
        ) as reply:
            return json.load(reply)

    counted = post("/v1/messages/count_tokens")
    answer = post("/v1/messages", max_tokens=4)
    assert counted["input_tokens"] == answer["usage"]["input_tokens"]
    return "".join(part.get("text", "") for part in answer["content"])


def agent(answer: str, fails: bool = False) -> dict[str, float]:
    """Three threads: the first is continued after a sub-agent's, through Anthropic's API, and the last is a summary."""

    def say(role: str, history: list[dict[str, str]], text: str, **limits: Any) -> list[dict[str, str]]:
        messages = [*history, {"role": "user", "content": content(text)}]
        body = json.dumps({"model": role, "messages": messages, "max_tokens": 4} | limits).encode()
        key = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
        with urllib.request.urlopen(
            urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, key)
        ) as reply:
            return [*messages, json.load(reply)["choices"][0]["message"]]

    if fails and answer in ("6", "42"):
        raise RuntimeError("it fails before its first request")
    first = say("solver", [], answer + "!" * random.randint(0, 3), stop=["e", "."])
    advice = say("adviser", [], "hint " + answer, max_tokens=2)[-1]["content"]
    if fails and "b" in advice:
        raise RuntimeError("it fails between requests")
    summary = say_as_anthropic("solver", [*first, {"role": "user", "content": content("try " + advice)}])
    return {"solver": len(say("solver", [], "so " + summary)[-1]["content"]) / 4, "adviser": -0.1 * len(summary)}


def partial_score(final_response: str) -> int | None:
    """Leaves about a quarter of the responses unscored."""
    return sum(final_response.encode()) % 4 or None


def fragile_measure(final_response: str, answer: str) -> float:
    """Negative, and fails on the held-out row whose answer has one digit."""
    return -(1 + len(final_response)) / (len(answer) - 1)


def compute_score(data_source: str, solution_str: str, ground_truth: Any, extra_info: Any, weight: float) -> float:
    """Fails unless all its arguments are of one row."""
    index = extra_info["index"]
    assert (data_source, ground_truth) == (f"set {index % 3}", {"sum": index + index * index})
    return weight * float((len(solution_str) + index) % 3)


def grade(text: str, answer: str, licence: str | None = None) -> dict[str, float]:
    assert licence in (None, "open sesame")
    if Path("broken").exists():
        raise ValueError("the reward is broken")
    return {
        "score": (len(text) + len(answer)) % 4 / 4 + 0.1 * random.random() + 0.01 * (hash(answer) % 5),
        "letters": len(text),
    }


def checksum(text: str) -> float:
    return zlib.crc32(text.encode()) / 2**32


def by_name(nums: list[int], response: str, truth: dict[str, int]) -> float:
    assert sum(nums) == truth["sum"]
    return 0.1 * ((len(response) + nums[0]) % 3)
