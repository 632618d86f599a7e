"""The environment of episodes.rlhf."""


class Reader:
    """Answers every turn with a text of so many tokens."""

    def reset(self, answer: str, tokens: float) -> None:
        self.answer = answer
        self.tokens = int(tokens)

    def step(self, text: str) -> tuple[str, float, bool]:
        return " ".join(["the"] * self.tokens), float(text.endswith(self.answer)), False
