"""Workers that call a reward function, or start a reward command."""
