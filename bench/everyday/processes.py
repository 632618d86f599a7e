"""Runs a side, with one clock and one measure of memory for both."""

import os
import re
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

from bench.common.measuring import Child, Json, RunFailed, say


def run_side(command: Sequence[object], log: Path) -> tuple[list[Json], float]:
    """Returns a run's events, each with the seconds `elapsed` since the one before, and its peak memory in GB.

    That is the sum of the peak resident sets of its processes.
    """
    events: list[Json] = []
    peaks = [0.0]
    with log.open("w") as file, closing(Child(command, file)) as child:
        try:
            for event in child.events():
                # The first step has only the side's own clock, which leaves out loading.
                elapsed = event["at"] - events[-1]["at"] if events else event["total_seconds"]
                events.append(event | {"elapsed": elapsed})
                peaks = max(peaks, peaks_of_tree(child.process.pid), key=sum)
        except RunFailed as ending:
            output = log.read_text(errors="replace")
            say(output[-4000:])
            errors = re.findall(r"\b\w*(?:Error|Exception): .*", output)
            raise RunFailed(errors[-1][:300] if errors else str(ending)) from None

    # A run may exit before its last step is inspected. The figure from `wait4` covers that step, but it starts from
    # the peak of this process, and is only the run's if it is clearly higher.
    *others, largest = sorted(peaks)
    if child.peak_gb > 1.05 * max(peaks_of_tree(os.getpid()), default=0):
        largest = max(largest, child.peak_gb)
    return events, largest + sum(others)


def peaks_of_tree(root: int) -> list[float]:
    """The peak resident GB of a process and of each descendant. Empty without Linux's /proc."""
    statuses = {}
    for file in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):
            fields = re.findall(r"^(PPid|VmHWM):\s+(\d+)", file.read_text(errors="replace"), re.MULTILINE)
            statuses[int(file.parent.name)] = {name: int(value) for name, value in fields}

    def tree(parent: int) -> list[int]:
        children = [pid for pid, status in statuses.items() if status.get("PPid") == parent]
        return [parent, *(pid for child in children for pid in tree(child))]

    return [statuses[pid].get("VmHWM", 0) * 1024 / 1e9 for pid in tree(root) if pid in statuses]
