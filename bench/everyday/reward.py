"""The reward of the GRPO jobs, which both sides call."""

import zlib
from collections.abc import Callable


def checksum(
    completions: list[object], completion_ids: list[list[int]], log_extra: Callable[[str, list[int]], None], **_: object
) -> list[float]:
    """A score that differs between any two responses, so that no advantage is zero. It also records their lengths."""
    log_extra("tokens", [len(ids) for ids in completion_ids])
    return [zlib.crc32(str(ids).encode()) / 2**32 for ids in completion_ids]
