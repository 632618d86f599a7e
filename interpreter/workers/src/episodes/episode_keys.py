"""The API keys of episodes. They have a fixed form, by which they are masked here and in the logs (`recognize.rs`)."""

import re
import secrets

PREFIX = "sk-rlhf-"
KEY = re.compile(PREFIX + "[0-9a-f]{8,}")


def new_key() -> str:
    return PREFIX + secrets.token_hex(24)


def mask_keys(text: str) -> str:
    """Replaces the keys of all episodes, as in the output of a tool that has printed its environment."""
    return KEY.sub("***", text)
