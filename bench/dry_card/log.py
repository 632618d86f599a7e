"""The log that each rank leaves; tests/dry/log.cpp writes it."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Range:
    """An NVTX range. Counts are sums over its occurrences and include its children's; gap and peak are maxima."""

    name: str
    occurrences: int
    launches: int
    graph_nodes: int
    captures: int
    syncs: int
    bytes_to_device: int
    bytes_to_host: int
    nccl_calls: int
    collective_bytes: int
    overlapped_bytes: int
    """The part of the collectives' bytes that has a matrix product beside it."""
    gemm_flops: float
    host_seconds: float
    exposed_seconds: float
    """The part of the host's time in which a GPU would have nothing to do."""
    longest_gap: float
    peak_allocated: int
    peak_growth: int
    """The most bytes that one occurrence has allocated beyond those at its start."""
    children: list["Range"]

    def walk(self, depth: int = 0) -> Iterator[tuple[int, "Range"]]:
        """This range and all within it, each with its depth."""
        yield depth, self
        for child in self.children:
            yield from child.walk(depth + 1)

    def child(self, name: str) -> "Range | None":
        return next((child for child in self.children if child.name == name), None)


@dataclass(frozen=True)
class Checkpoint:
    """The number and hash of a channel's NCCL calls up to the end of a call."""

    range: str
    calls: int
    hash: int


@dataclass(frozen=True)
class Channel:
    """A communicator's collectives, or its messages from one member to another, as one participant made them."""

    name: str
    participants: int
    checkpoints: list[Checkpoint]


@dataclass(frozen=True)
class RankLog:
    gpu: int
    """Ranks take GPUs in order, so this is also the rank."""
    root: Range
    peak_range: str
    """The ranges that were open when the most bytes were allocated."""
    peak_reserved: int
    allocation_retries: int
    allocation_failures: int
    untouched_host_bytes: int
    """The most host memory that was allocated but not resident, such as pinned buffers."""
    channels: list[Channel]
    violations: list[str]
    unmodelled: list[str]

    def reshard_buffers(self) -> int:
        """The most bytes that a weight sync has allocated."""
        return max((inner.peak_growth for _, inner in self.root.walk() if inner.name.startswith("move ")), default=0)


def read_logs(folder: Path) -> list[RankLog]:
    return sorted((read_log(json.loads(path.read_text())) for path in folder.glob("*.json")), key=lambda log: log.gpu)


def read_log(fields: dict[str, Any]) -> RankLog:
    root, channels = read_range(fields.pop("root")), list(map(read_channel, fields.pop("channels")))
    return RankLog(root=root, channels=channels, **fields)


def read_range(fields: dict[str, Any]) -> Range:
    children = list(map(read_range, fields.pop("children")))
    return Range(children=children, **fields)


def read_channel(fields: dict[str, Any]) -> Channel:
    checkpoints = [Checkpoint(**checkpoint) for checkpoint in fields.pop("checkpoints")]
    return Channel(checkpoints=checkpoints, **fields)
