"""A reward that is slow while the file `paced` exists, so that a run neither outpaces its faults nor keeps a core busy."""

import time
from pathlib import Path


def score(response: str) -> float:
    if Path(__file__).with_name("paced").exists():
        time.sleep(0.25)
    return sum(map(ord, response)) % 5 / 4
