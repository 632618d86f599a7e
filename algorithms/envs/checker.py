"""The environment of retry.rlhf: it checks a sum and says what is wrong."""

import re


class Checker:
    """An equation with the right result earns 1 at the first attempt, and 0.5 at the second."""

    def reset(self, answer: str) -> None:
        self.answer = int(answer)
        self.worth = 1.0

    def step(self, text: str) -> tuple[str, float, bool]:
        equation = re.fullmatch(r"\d+ \+ \d+ = (\d{1,9})\.?", text.strip())
        if equation and int(equation[1]) == self.answer:
            return "Right.", self.worth, True
        self.worth /= 2
        if not equation:
            return "Write only the equation.", 0, False
        return "Too high. Try again." if int(equation[1]) > self.answer else "Too low. Try again.", 0, False
