"""Journeys from a user's file to the gradient. See README.md."""

import argparse
import logging
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

from commands import SOURCES, Commands
from models import write_checkpoints
from options import check_options
from parity import Errors, check_trainer
from properties import PROGRAMS, check_cells, check_encodings

Result = TypeVar("Result")


def seed_range(text: str) -> range:
    first, _, end = text.partition("..")
    return range(int(first), int(end) if end else int(first) + 1)


class Suite:
    """Runs checks in folders of their own, and keeps the folders of those that fail."""

    def __init__(self, executable: Path) -> None:
        self.executable = executable.resolve()
        self.folder = Path(tempfile.mkdtemp(prefix="journeys-"))
        self.failures = 0
        write_checkpoints(self.folder / "models")

    def run(
        self, part: str, check: Callable[[Commands, Path, str, int], Result], program: str, seeds: Iterable[int]
    ) -> list[Result]:
        results = []
        for seed in seeds:
            folder = self.folder / f"{part}-{program}-{seed}"
            folder.mkdir()
            try:
                results.append(check(Commands(self.executable, folder), self.folder / "models", program, seed))
            except AssertionError as failure:
                self.failures += 1
                print(f"FAILED --{part} {seed} --programs {program}: {failure}")
            else:
                shutil.rmtree(folder)
        return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rlhf", type=Path)
    for part in "encodings", "cells", "trainers":
        parser.add_argument(f"--{part}", type=seed_range, default=range(0), metavar="FIRST..END")
    parser.add_argument("--programs", nargs="+", choices=list(SOURCES), default=list(SOURCES))
    args = parser.parse_args()

    # TRL prints each unscored response.
    logging.getLogger("trl").setLevel(logging.ERROR)

    print(f"options: the manual has all {check_options()} of TRL's")
    started = time.monotonic()
    suite = Suite(args.rlhf)

    for program in args.programs:
        for part, check in ("encodings", check_encodings), ("cells", check_cells):
            if program in PROGRAMS and (counts := suite.run(part, check, program, getattr(args, part))):
                totals = ", ".join(f"{count} {name}" for name, count in sum(counts, Counter[str]()).items())
                print(f"{part} of {program}: {len(counts)} seeds pass, with {totals}")

        if errors := suite.run("trainers", check_trainer, program, args.trainers):
            largest = ", ".join(
                f"{name} {max(getattr(error, name) for error in errors):.1e}" for name in Errors._fields
            )
            print(f"{program} against TRL: {len(errors)} seeds pass; largest differences: {largest}")

    if suite.failures:
        sys.exit(f"{suite.failures} failed; their files and commands are in {suite.folder}")
    shutil.rmtree(suite.folder)
    print(f"passed in {time.monotonic() - started:.0f} s")


if __name__ == "__main__":
    main()
