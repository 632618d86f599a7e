"""Environments for the tests of conversations."""

import asyncio
import os
import random
import signal
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Literal


class Silent:
    reward = 0

    def reset(self, answer):
        pass

    def step(self, text):
        pass


class Dice:
    def reset(self, answer):
        self.answer = answer
        return f" ({random.randrange(1000)})"

    def step(self, text):
        return f"{self.answer}: {random.randrange(1000)}", text.count("a"), "cc" in text


class Slow(Dice):
    async def step(self, text):
        await asyncio.sleep(random.SystemRandom().random())
        return super().step(text)


class Gymnasium(Dice):
    def reset(self, *, seed=None, options=None):
        random.seed(seed)
        return super().reset(options["answer"]), {}

    def step(self, text):
        return *super().step(text), False, {}


class Objects(Dice):
    def step(self, text):
        observation, reward, done = super().step(text)
        return SimpleNamespace(observation=observation, reward=reward, done=done)


class Unseeded(Dice):
    def reset(self, answer):
        return super().reset(answer) + os.urandom(4).hex()


def add(a: int, b: float, unit: Literal["m", "s"] = "m", notes: list[str] | None = None) -> float:
    """Adds two numbers.

    Args:
        a: The first,
            a whole one.
        b: The second.
        unit: Of both.
        notes: For nobody.

    Returns:
        Their sum.
    """
    return a + b


class Adder:
    def reset(self, **columns):
        self.calls = 0

    async def get_reward(self):
        return self.calls

    def add(self, a: int, b: int):
        self.calls += 1
        if self.calls > 1:
            raise ValueError("Once is enough.")
        return a + b


class Troubled(Dice):
    """Goes wrong in turns that begin with `a`."""

    def step(self, text):
        return self.trouble() if text.startswith("a") else super().step(text)


class Raises(Troubled):
    def trouble(self):
        raise KeyError("door")


class Late(Troubled):
    def trouble(self):
        time.sleep(600)
        return "late", 100, False


class Dies(Troubled):
    def trouble(self):
        os.kill(os.getpid(), signal.SIGKILL)


class Prints(Troubled):
    def trouble(self):
        while True:
            print("x" * 1000)
            time.sleep(0.001)


class NotFinite(Troubled):
    def trouble(self):
        return "", float("nan"), False


class Shapeless(Troubled):
    def trouble(self):
        return 7


class Wordy(Troubled):
    def trouble(self):
        return "x" * 20_000_000


class Watched(Dice):
    """Notes its processes, and ends their supervisor once if it is told to."""

    def step(self, text):
        with open("pids", "a") as file:
            file.write(f"{os.getpid()} {os.getppid()} ")
        try:
            Path("end-supervisor").unlink()
        except FileNotFoundError:
            return super().step(text)
        os.kill(os.getppid(), signal.SIGKILL)
        time.sleep(600)
