"""The environments of the scenarios."""

import time
from pathlib import Path


class Counter:
    """A tool whose calls are the reward. While the file `hold` exists, a call of a run creates `held` and waits."""

    def reset(self, **columns):
        self.calls = 0

    def get_reward(self):
        return self.calls

    def count(self):
        """Counts its calls."""
        folder = Path(__file__).parent
        while (folder / "hold").exists() and any(folder.glob("*/engine-*")):
            (folder / "held").touch()
            time.sleep(0.05)
        self.calls += 1
        return self.calls


class Talkative:
    """Episodes that outgrow any context."""

    def reset(self):
        return ""

    def step(self, text):
        return "again " * 8, 1.0, False
