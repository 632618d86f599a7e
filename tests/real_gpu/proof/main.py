"""Checks rlhf on this machine's GPU, in stages, and writes a report as the results arrive.

The exit code is 0 if every check passed or was skipped. Later commands in the same bundle add to the report.
"""

import argparse
import signal
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from bench.common.measuring import ROOT, absolute

from .bundle import Bundle
from .checks import Slot, Stage
from .process import interrupted
from .report import Report
from .schedule import Limits, run_slots
from .stages import OPTIONAL_SLOTS, SLOTS, Commands

ENTRIES = {entry.name: entry for _, entries in [*SLOTS, *OPTIONAL_SLOTS] for entry in entries}
INTERRUPTED_CODE = 130


def main() -> int:
    options = parse_arguments()
    for ending in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, lambda *_: interrupted.set())

    bundle = Bundle(options.bundle)
    bundle.join_weights()
    machine = bundle.describe_machine()
    if (options.device, options.size) != ("cuda", "real"):
        machine["rehearsal"] = f"device {options.device}, {options.size} sizes"
    out = options.out or bundle.folder / "report"
    report = Report(bundle.folder / "cache/results.json", out, machine)

    with tempfile.TemporaryDirectory(prefix="rlhf-models-") as models:
        commands = Commands(bundle, options.device, options.size, Path(models), options.stage_seconds)
        slots = choose_slots(options.chosen, commands, options.jobs)
        results = run_slots(slots, Limits(options.seconds, options.stage_seconds), bundle.environment(), report)

    faults = [f"{result.stage}:{result.check}" for result in results if result.status.is_fault]
    print(f"Did not pass: {' '.join(faults)}" if faults else "No check found a fault.")
    print(f"The report is {out / 'report.md'}")
    return INTERRUPTED_CODE if interrupted.is_set() else int(bool(faults))


def choose_slots(chosen: Mapping[str, Sequence[str]], commands: Commands, max_jobs: int | None) -> list[Slot]:
    """The slots of the chosen stages, in the table's order. Under `max_jobs`, each stage has a slot of its own."""
    slots = []
    for seconds, entries in [*SLOTS, *OPTIONAL_SLOTS]:
        stages = [
            Stage(
                entry.name,
                [entry.make_check(commands, name) for name in chosen[entry.name]],
                min(entry.jobs, max_jobs or entry.jobs),
            )
            for entry in entries
            if entry.name in chosen
        ]
        if max_jobs:
            slots += [Slot([stage], seconds) for stage in stages]
        elif stages:
            slots.append(Slot(stages, seconds))
    return slots


def parse_arguments() -> argparse.Namespace:
    optional = [entry.name for _, entries in OPTIONAL_SLOTS for entry in entries]
    listing = "\n".join(f"  {name:<14}{entry.checks}" for name, entry in ENTRIES.items())
    parser = argparse.ArgumentParser(
        prog="prove",
        description=__doc__,
        epilog=f"stages and their checks:\n{listing}\n\nThese run only by name: {', '.join(optional)}.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("stages", nargs="*", metavar="STAGE[:CHECK,…]", help="a stage, or some checks of its kind, as in programs:4,40")
    add("--out", type=absolute, metavar="DIR", help="the folder of the report; by default `report` in the bundle")
    add("--bundle", type=absolute, default=ROOT, metavar="DIR", help="the unpacked bundle, if this script is not in it")
    add("--seconds", type=positive, default=Limits.total_seconds, help="the limit of all stages together (%(default)s)")
    add("--stage-seconds", type=positive, default=Limits.stage_seconds, help="the limit of a stage (%(default)s)")
    add("--jobs", type=positive, metavar="N", help="run at most N checks at a time, for a smaller machine")
    add("--device", choices=["cuda", "cpu"], default="cuda", help="`cpu` rehearses the stages that need no GPU")
    add("--size", choices=["real", "tiny"], default="real", help="`tiny` shrinks models and jobs, for a rehearsal")
    options = parser.parse_intermixed_args()

    options.chosen = {}
    for word in options.stages or [name for name in ENTRIES if name not in optional]:
        stage, _, checks = word.partition(":")
        if stage not in ENTRIES:
            parser.error(f"no stage is called `{stage}`; these are: {', '.join(ENTRIES)}")
        options.chosen.setdefault(stage, []).extend(checks.split(",") if checks else ENTRIES[stage].checks.split())
    if not Bundle(options.bundle).rlhf.exists():
        parser.error(f"{options.bundle} has no bin/rlhf; make a bundle with tests/real_gpu/pack, and unpack it")
    return options


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)
