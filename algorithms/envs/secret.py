"""The environment of guess.rlhf: one of some words is the secret."""

import random
import re


class Secret:
    """A turn counts if it names exactly one of the words. Whoever wastes no turn wins, and earns 1."""

    def reset(self, words: list[str]) -> str:
        self.words, self.left = set(words), list(words)
        self.secret = random.choice(words)
        return self.question()

    def step(self, text: str) -> tuple[str, float, bool]:
        named = self.words.intersection(re.findall(r"[a-z]+", text.lower()))
        if named == {self.secret}:
            return "Yes!", 1, True
        if len(named) == 1:
            self.left = [word for word in self.left if word not in named]
        return f"No. {self.question()}", 0, False

    def question(self) -> str:
        return f"Say {' or '.join(self.left)}."
