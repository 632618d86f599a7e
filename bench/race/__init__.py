"""The time in which training reaches a reward, beside TRL's."""
