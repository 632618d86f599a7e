"""The time of one short training step, beside TRL's."""
