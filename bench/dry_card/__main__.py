"""The command line of `bench/dry`."""

import argparse
import json
import signal
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from . import budgets, checks, data, report
from .cards import CARDS
from .jobs import JOBS, Job
from .models import shape_names
from .run import Outcome, run, run_alone

USAGE = """bench/dry PROGRAM [name=value…] --model [PARAM=]MODEL… [options] [-- flags of rlhf run]
       bench/dry --job NAME [name=value…] [options] [-- flags of rlhf run]
       bench/dry --all|--large|--one-machine [options]
       bench/dry --budgets [--card CARD]"""

DESCRIPTION = """Runs a program at real model sizes on the dry card, a GPU that only counts. It shows launches, host syncs,
bytes copied, the host's longest gap and peak memory. It shows no numbers of the model and no GPU time."""


def main() -> int:
    # Exiting by an exception stops the run and removes its temporary directory.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    own, flags = split_flags(sys.argv[1:])
    parser = make_parser()
    options = parser.parse_intermixed_args(own)

    if options.budgets:
        try:
            with_bf16 = [name for name, card in CARDS.items() if card.capability >= 80]
            return budgets.hold([options.card] if options.card else with_bf16)
        except (OSError, ValueError) as error:
            parser.exit(2, f"bench/dry: {error}\n")

    jobs = {name: customised(job, options, flags) for name, job in chosen_jobs(parser, options).items()}
    if options.json and not options.json.parent.is_dir():
        parser.error(f"--json: there is no directory {options.json.parent}")

    results, outcomes = {}, {}
    for name, job in jobs.items():
        print(report.heading(name, job), flush=True)
        with tempfile.TemporaryDirectory(prefix="rlhf-dry-") as temporary:
            folder = (options.keep / name if options.keep else Path(temporary)).resolve()
            try:
                folder.mkdir(parents=True, exist_ok=not options.keep)
                for label, outcome in labelled_runs(name, job, folder):
                    failures = checks.illegal(outcome) + (checks.unmet(job, outcome) if options.check else [])
                    failures += checks.too_slow(outcome) if options.timed else []
                    print(report.text(outcome, failures), flush=True)
                    results[label], outcomes[label] = {**asdict(outcome), "failures": failures}, outcome
            except (OSError, ValueError) as error:
                parser.exit(2, f"bench/dry: {error}\n")

    print(report.alone_table(outcomes), end="")
    if options.json:
        options.json.write_text(json.dumps(results, indent=1) + "\n")

    failed = [name for name, result in results.items() if result["failures"]]
    if len(results) > 1:
        print(
            f"{len(results) - len(failed)} of {len(results)} runs passed"
            + (f"; failed: {', '.join(failed)}" if failed else "")
        )
    return 1 if failed else 0


def labelled_runs(name: str, job: Job, folder: Path) -> Iterator[tuple[str, Outcome]]:
    for outcome in run_alone(job, folder) if job.nodes > 1 else [run(job, folder)]:
        yield f"{name}, rank {outcome.only_rank.rank}" if outcome.only_rank else name, outcome


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="bench/dry",
        usage=USAGE,
        description=DESCRIPTION,
        epilog="jobs:\n" + "\n".join(f"  {name:<16}{job.summary}" for name, job in JOBS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("words", nargs="*", help=argparse.SUPPRESS)
    add("--job", action="append", choices=JOBS, metavar="NAME", default=[], help="a job of the list below; repeatable")
    add("--all", action="store_true", help="all jobs")
    add("--large", action="store_true", help="the jobs on several machines")
    add("--one-machine", action="store_true", help="the other jobs")
    add("--budgets", action="store_true", help="hold launches, syncs and steps to their limits, on all cards")
    add(
        "--check",
        action="store_true",
        help="also fail unless all iterations finish, a job's backward passes run, and the "
        f"memory forecast is within {checks.TOLERANCE:.0%}% of the allocator's peak; for a rank alone, unless it saves, "
        f"within {checks.HOST_MEMORY / 1e9:.0f} GB on the host and its job's limits on launches, syncs, values sent and tokens to text",
    )
    add(
        "--timed",
        action="store_true",
        help=f"also fail unless a lone rank's exposed time is under {checks.HOST_SHARE:.0%}% of the forecast; needs an idle machine",
    )
    add(
        "--model",
        action="append",
        metavar="[PARAM=]MODEL",
        default=[],
        help="the checkpoint for a param (`base`): a "
        f"directory with a config.json and a tokenizer, or one of {', '.join(shape_names())}; repeatable",
    )

    add("--layers", type=positive, metavar="N", help="keep only the first N layers of each model")
    add("--card", choices=CARDS, help="the GPU (h100)")
    add("--gpus", type=positive, metavar="N", help="GPUs and ranks of a machine (1)")
    add(
        "--nodes",
        type=positive,
        metavar="N",
        help="machines (1). With several, `rlhf plan` gets the flags, and the first and "
        "the last rank of its plan run alone",
    )
    add("--rank", action="append", type=int, metavar="N", default=[], help="run this rank instead of those; repeatable")
    add("--iterations", type=positive, metavar="N", help=f"iterations ({Job.iterations})")
    add(
        "--mean-length",
        type=positive,
        metavar="N",
        help=f"mean tokens of a response before truncation ({Job.mean_length})",
    )

    add("--gsm8k", type=Path, metavar="DIR", help="GSM8K's real train.jsonl and test.jsonl, for the job gsm8k")
    add("--json", type=Path, metavar="FILE", help="write all counts of all ranks to this file")
    add("--keep", type=Path, metavar="DIR", help="keep models, data, logs and the run directory in DIR/NAME")
    return parser


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def split_flags(arguments: list[str]) -> tuple[list[str], list[str]]:
    """The arguments before `--`, and those after it."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    return arguments[:end], arguments[end + 1 :]


def is_chosen(job: Job, options: argparse.Namespace) -> bool:
    in_its_group = options.large if job.nodes > 1 else options.one_machine
    return bool(options.all or in_its_group)


def chosen_jobs(parser: argparse.ArgumentParser, options: argparse.Namespace) -> dict[str, Job]:
    programs = [word for word in options.words if "=" not in word]
    names = [name for name, job in JOBS.items() if is_chosen(job, options)] or options.job
    if len(programs) + bool(names) != 1:
        parser.error("name one program, or jobs by --job, --large or --all")
    if options.gsm8k and "gsm8k" not in names:
        parser.error("--gsm8k is for the job gsm8k")
    jobs = {name: JOBS[name] for name in names}
    if options.gsm8k:
        jobs["gsm8k"] = replace(jobs["gsm8k"], data=partial(data.real_gsm8k, options.gsm8k), answers=Job.answers)
    if programs and not options.model:
        parser.error("a program needs --model")
    return jobs or {Path(programs[0]).stem: Job(programs[0], models={}, trains=False)}


def customised(job: Job, options: argparse.Namespace, flags: list[str]) -> Job:
    """The job with what the command line changes."""
    models = dict(model.split("=", 1) if "=" in model else ("base", model) for model in options.model)
    params = dict(word.split("=", 1) for word in options.words if "=" in word)
    settings = {
        name: getattr(options, name) for name in ("layers", "card", "gpus", "nodes", "iterations", "mean_length")
    }
    return replace(
        job,
        summary="" if models or params or flags or options.layers else job.summary,
        models=job.models | models,
        params=job.params | params,
        flags=tuple(flags) or job.flags,
        only_ranks=tuple(options.rank) or job.only_ranks,
        **{name: value for name, value in settings.items() if value is not None},
    )


if __name__ == "__main__":
    sys.exit(main())
