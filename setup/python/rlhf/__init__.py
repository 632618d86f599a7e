"""`python -m rlhf` starts the `rlhf` command. There is no Python interface."""
