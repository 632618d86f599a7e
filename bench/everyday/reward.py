"""The reward of the GRPO jobs, which both sides call."""

import zlib
from collections.abc import Callable


def checksum(
    completions: list[object],
    completion_ids: list[list[int]],
    is_tied: list[bool],
    log_extra: Callable[[str, list[int]], None],
    **_: object,
) -> list[float]:
    """A score that differs between any two responses, unless their row is tied. It also records their lengths."""
    log_extra("tokens", [len(ids) for ids in completion_ids])
    checksums = [zlib.crc32(str(ids).encode()) / 2**32 for ids in completion_ids]
    return [1.0 if tied else score for score, tied in zip(checksums, is_tied, strict=True)]
