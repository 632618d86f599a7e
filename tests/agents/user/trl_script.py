"""A training script for TRL, in which the model fills a jug to a target level."""

import argparse

from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer


def litres(buckets: int) -> int:
    """Converts buckets to litres.

    Args:
        buckets: The number of buckets.
    """
    return 3 * buckets


def closeness(environments, target, **kwargs):
    """None for a jug that stayed empty."""
    return [
        1 / (1 + abs(jug.level - goal)) if jug.level else None for jug, goal in zip(environments, target, strict=True)
    ]


def verbosity(completions, **kwargs):
    """One per tool call and a hundredth per character, including those of the tools' results and errors."""
    return [
        sum(len(message.get("tool_calls", [])) + len(message["content"]) / 100 for message in messages)
        for messages in completions
    ]


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--capacity", type=int, default=100)
    capacity = parser.parse_args().capacity

    class Jug:
        def reset(self, target, **kwargs):
            self.level = 0
            return f" The target is {target} litres."

        def pour(self, amount: int) -> str:
            """Adds water to the jug.

            Args:
                amount: The volume in litres.
            """
            if self.level + amount > capacity:
                raise ValueError(f"The jug holds only {capacity} litres.")
            self.level += amount
            return f"The level is {self.level}."

        def get_reward(self):
            return self.level / capacity

    rows = [{"prompt": [{"role": "user", "content": "Fill the jug."}], "target": target} for target in (6, 7, 2, 4)]
    GRPOTrainer(
        model="Qwen/Qwen3-0.6B",
        reward_funcs=[closeness, verbosity],
        args=GRPOConfig(reward_weights=[2.0, -0.25]),
        train_dataset=Dataset.from_list(rows),
        tools=[litres],
        environment_factory=Jug,
    ).train()


if __name__ == "__main__":
    main()
