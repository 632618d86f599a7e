"""Gives each stage its turn and its share of the time."""

import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from .checks import Check, Result, Slot, Stage, Status
from .process import interrupted, run_check
from .report import Report


@dataclass(frozen=True)
class Limits:
    total_seconds: float = 1200
    stage_seconds: float = 180

    def seconds_for(self, slots: Sequence[Slot], elapsed: float) -> float:
        """The limit of the first of the remaining slots: all that the others have not reserved.

        If the time does not cover all reservations, each shrinks by the same factor.
        """
        left = self.total_seconds - elapsed
        own = slots[0].reserved_seconds
        later = sum(slot.reserved_seconds for slot in slots[1:])
        return min(self.stage_seconds, max(left - later, left * own / (own + later)))


def run_slots(slots: Sequence[Slot], limits: Limits, environment: Mapping[str, str], report: Report) -> list[Result]:
    started = time.monotonic()
    results = []
    for index, slot in enumerate(slots):
        now = time.monotonic()
        deadline = now + limits.seconds_for(slots[index:], now - started)
        with ThreadPoolExecutor(len(slot.stages)) as pool:
            running = [pool.submit(run_stage, stage, deadline, environment, report) for stage in slot.stages]
        results += [result for stage in running for result in stage.result()]
    return results


def run_stage(stage: Stage, deadline: float, environment: Mapping[str, str], report: Report) -> list[Result]:
    def run(check: Check) -> Result | None:
        if interrupted.is_set():
            return None
        try:
            result, logs = run_check(stage.name, check, environment, deadline)
        except OSError as error:
            # A disk that one check has filled is free again for the next.
            result = Result(stage.name, check.name, Status.FAILED, str(error))
            logs = {}
        report.add(result, logs)
        return result

    started = time.monotonic()
    with ThreadPoolExecutor(stage.jobs) as pool:
        results = [result for result in pool.map(run, stage.checks) if result]
    if results:
        report.end_stage(stage.name, time.monotonic() - started)
    return results
