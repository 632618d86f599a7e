"""The puzzles of family.rlhf and their verifier, both from Reasoning Gym. A seed determines a puzzle."""

from typing import Any

try:
    import reasoning_gym
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("this task needs `pip install reasoning-gym`") from error


def question(seed: int) -> str:
    return str(dataset(seed)[0]["question"])


def score(response: str, seed: int) -> float:
    puzzles = dataset(seed)
    return float(puzzles.score_answer(response, puzzles[0]))


def dataset(seed: int) -> Any:
    """One puzzle about two parents and their child."""
    return reasoning_gym.create_dataset("family_relationships", size=1, seed=seed, min_family_size=3, max_family_size=3)
