"""Adapters for Reasoning Gym, TextArena and GEM: `python("std.envs:TextArena", args: { game: "GuessTheNumber-v0" })`.

Other `args` are passed to the package. Each class imports its package lazily, so only the one in use must be installed.
The interpreter passes each turn without its thought.
"""

import importlib
from types import ModuleType
from typing import Any


class ReasoningGym:
    """One question of a task, sampled from the seed. The answer is the content of `<answer>` tags, or the whole response."""

    def __init__(self, task: str, **config: Any) -> None:
        self.gym = package("reasoning_gym", "reasoning-gym")
        self.task = task
        self.config = config
        self.reset(0)

    def reset(self, seed: int) -> str:
        self.dataset = self.gym.create_dataset(self.task, size=1, seed=seed, **self.config)
        self.entry = self.dataset[0]
        return str(self.entry["question"])

    def step(self, text: str) -> tuple[str, float, bool]:
        tagged = importlib.import_module("reasoning_gym.utils").extract_answer(text)
        return "", self.dataset.score_answer(text if tagged is None else tagged, self.entry), True


class TextArena:
    """A single-player TextArena game. The reward is given at the end of the episode."""

    def __init__(self, game: str, **options: Any) -> None:
        self.arena = package("textarena", "textarena")
        self.game = game
        self.options = options
        self.reset(0)

    def reset(self, seed: int) -> dict[str, str]:
        # The game is recreated because its wrappers keep the history across `reset`.
        self.env = self.arena.make(self.game, **self.options)
        self.env.reset(num_players=1, seed=seed)
        return self.observation()

    def step(self, text: str) -> tuple[dict[str, str], float, bool]:
        done, _ = self.env.step(text)
        return self.observation(), self.env.close()[0][0] if done else 0, done

    def observation(self) -> dict[str, str]:
        """Returns a dict instead of a string, so that the model is shown only the new part of the field."""
        _, observed = self.env.get_observation()
        text = observed if isinstance(observed, str) else "\n".join(message[1] for message in observed)
        return {"messages": text.strip()}


class GEM:
    """A GEM environment, selected by id. The model is shown the observation with GEM's instruction prefix and suffix."""

    def __init__(self, env: str, **options: Any) -> None:
        self.env = package("gem", "gem-llm").make(env, **options)

    def reset(self, seed: int) -> str:
        return self.observation(*self.env.reset(seed=seed))

    def step(self, text: str) -> tuple[str, float, bool, bool, dict[str, Any]]:
        observed, reward, done, truncated, info = self.env.step(text)
        return self.observation(observed, info), reward, done, truncated, info

    def close(self) -> None:
        if hasattr(self.env, "close"):
            self.env.close()

    @staticmethod
    def observation(observed: str, info: dict[str, Any]) -> str:
        return "\n".join(part.strip() for part in (info.get("prefix"), observed, info.get("suffix")) if part)


def package(module: str, name: str) -> ModuleType:
    try:
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        if error.name != module:
            raise
        raise ModuleNotFoundError(f"this environment needs `pip install {name}`") from error
