"""The speed of `rlhf check` and the editor, and of a clone's build against a wheel's."""
