"""The environments and the reward that generated programs call. Copied beside each program."""

import random


class Game:
    def reset(self, answer: str) -> None:
        self.answer, self.padding = answer, random.randint(0, 3)

    def step(self, text: str) -> tuple[str, float, bool]:
        if "z" in text:
            return "yes", 1, True
        return "no" + "!" * self.padding + self.answer, 0.1 * (len(text) % 3), False


class FailingGame(Game):
    """Fails in `reset` for 4 of the 11 rows, whose groups then have no response tokens, and in some steps."""

    def reset(self, answer: str) -> None:
        super().reset(answer)
        if answer in ("6", "20", "42", "90"):
            raise RuntimeError("reset fails")

    def step(self, text: str) -> tuple[str, float, bool]:
        if "b" in text:
            raise RuntimeError("step fails")
        return super().step(text)


def grade(text: str, answer: str) -> dict[str, float]:
    return {"score": (len(text) + len(answer)) % 4 / 4, "letters": len(text)}
