"""Runs each kind of parallelism with the real NCCL on one GPU, and compares it with one rank on the CPU.

NCCL refuses two ranks on one GPU of a machine. So each rank has its own `NCCL_HOSTID`, and they meet over the loopback as
machines do over a network. That tests the calls and their order, but neither NVLink, symmetric memory nor any speed.
"""

import argparse
import json
import os
import random
import re
import socket
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[1] / "combinations"))
from compare import BF16, F32, assert_close, describe, read_metrics
from failure import Failure, Property
from files import FIXTURES, write_checkpoint
from logs import excerpts
from processes import cancel_on_signals, cancelled, session
from program import EVAL_EVERY, ITERATIONS

PROGRAM = """
use std.grpo {{ group_relative }}
use std.kl {{ k3 }}
data sums = jsonl("sums.jsonl") {{ question: text }}
data held = jsonl("held.jsonl") {{ question: text }}
// allow(M124): three iterations must move the weights by more than rounding
model policy = causal("./{family}", optim: adamw(1e-3, eps: 1e-4))
model anchor = frozen(policy)
step over sums[B: 4], iterations: {iterations} {{
  roll = generate(policy, chat(question))[G: 4, T: ..24]
  ref  = logp(anchor, roll)
  adv  = group_relative(len(roll, T), G)
  train policy {{
    lp = logp(policy, roll)
    minimize mean(mean(0.04 * k3(lp, ref) - exp(lp - roll.logp) * adv, T), [B, G])
  }}
  log length: mean(len(roll, T))
}}
// In bf16 the responses differ from the start. These numbers do not depend on them.
eval every {eval_every} over held {{
  gold = answer(chat(question), question)[T: ..12]
  lp   = logp(policy, gold)
  log likelihood: mean(lp), spread: std(lp)
}}
"""
PLAN = """
place moved on cluster(nodes: 2, gpus: 1) {
  roll on gpus(0, 2) { tp: 2 }
  ref on gpus(0, 1) { offload: host }
  train policy on gpus(0, 2) { dp: 2, zero: 3 }
}
"""


class Case(NamedTuple):
    ranks: int
    placement: str
    family: str = "smollm3"
    dtype: str = "f32"


# The longest case starts first.
CASES = {
    "tp-pp": Case(4, "--layout=t2p2"),
    "dp": Case(2, "--layout=d2"),
    "zero-2": Case(2, "--layout=d2z2"),
    "zero-3": Case(2, "--layout=d2z3"),
    "tp": Case(2, "--layout=t2sp"),
    "pp": Case(2, "--layout=p2"),
    "cp": Case(2, "--layout=d2c2"),
    "ep": Case(2, "--layout=d2e2z1", "mixtral"),
    "reallocation": Case(2, "--plan=plan.rlhf"),
    "tp-bf16": Case(2, "--layout=t2", "glm4-moe", "bf16"),
}

SHARED_GPU = {
    "RLHF_TEST_SHARED_GPU": "1",
    # On the stand-in GPU too, the ranks then have one card.
    "RLHF_GPU_MACHINE": "shared",
    # NCCL must not find a faster way between the supposed machines: InfiniBand, a plugin, or NVLink across nodes.
    "NCCL_NET": "Socket",
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_MNNVL_ENABLE": "0",
}
# A rank keeps two threads busy while it waits for NCCL, and most cases have two ranks.
CORES_PER_CASE = 3
# Time that the other tasks get to report their side, after one has failed.
GRACE_SECONDS = 3
# Lines of a log by which a run says that it has avoided what this test is about.
EVASIONS = re.compile(r"decoding continues without CUDA graphs.*|the (?:collectives|kernels) were not checked.*")


class Outcome(NamedTuple):
    has_passed: bool
    report: str


def main() -> int:
    options = parse_arguments()
    cancel_on_signals()
    # A default that the user may raise: NCCL's warnings go to the ranks' logs.
    os.environ.setdefault("NCCL_DEBUG", "WARN")

    passed = 0
    with ThreadPoolExecutor(options.jobs) as pool:
        names_and_addresses = zip(options.cases, free_addresses(len(options.cases)), strict=True)
        futures = [pool.submit(run_case, name, address, options) for name, address in names_and_addresses]
        for future in as_completed(futures):
            passed += future.result().has_passed
            print(future.result().report, flush=True)
    print(f"{passed} of {len(futures)} layouts agree")
    return int(passed < len(futures))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rlhf", type=lambda name: Path(name).absolute(), help="the executable `rlhf`")
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"some of {', '.join(CASES)}; by default all")
    jobs = max(1, len(os.sched_getaffinity(0)) // CORES_PER_CASE)
    parser.add_argument("--jobs", type=int, default=jobs, metavar="N", help=f"cases that run at a time; {jobs} here")
    parser.add_argument("--seconds", type=float, default=120, metavar="S", help="the time limit of each case")
    options = parser.parse_intermixed_args()
    options.cases = options.cases or list(CASES)
    if unknown := [name for name in options.cases if name not in CASES]:
        parser.error(f"there is no case {unknown[0]}")
    if options.jobs < 1:
        parser.error("--jobs is at least 1")
    return options


def free_addresses(count: int) -> list[str]:
    """Their ports lie below the ephemeral ones, which the connections of other cases could take in the meantime."""
    ports: set[int] = set()
    while len(ports) < count:
        port = random.randrange(10_000, 28_000)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            ports.add(port)
    return [f"127.0.0.1:{port}" for port in ports]


def run_case(name: str, address: str, options: argparse.Namespace) -> Outcome:
    if cancelled.is_set():
        return Outcome(False, f"{name} FAILS: the test was stopped before this case began")

    started = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="rlhf-layouts-") as scratch:
        folder = Path(scratch)
        try:
            notes = compare(options.rlhf, CASES[name], folder, address, options.seconds)
            return Outcome(True, "; ".join([f"{name} agrees ({time.monotonic() - started:.0f} s)", *notes]))
        except Failure as failure:
            reason = str(failure)
        except (OSError, ValueError, KeyError, TypeError):
            # A missing or damaged result must not cost the other cases their report.
            reason = traceback.format_exc().strip().replace("\n", "\n    ")
        logs = excerpts(folder, [*sorted(folder.glob("*.log")), *sorted(folder.glob("planned/**/*.log"))])
        return Outcome(False, f"{name} FAILS: {reason} ({time.monotonic() - started:.0f} s){logs}")


def compare(rlhf: Path, case: Case, folder: Path, address: str, seconds: float) -> list[str]:
    """Raises `Failure`, or returns notes on what could not be tested."""
    deadline = time.monotonic() + seconds
    write_checkpoint(FIXTURES / case.family, folder / case.family, {})
    for name, rows in {"sums": range(12), "held": range(12, 16)}.items():
        (folder / f"{name}.jsonl").write_text("".join(f'{{"question": "{row}+{row * row}="}}\n' for row in rows))
    (folder / "grpo.rlhf").write_text(PROGRAM.format(family=case.family, iterations=ITERATIONS, eval_every=EVAL_EVERY))
    (folder / "plan.rlhf").write_text(PLAN)

    # A rank that waits in vain says for what, before the time limit ends it.
    command = [str(rlhf), "run", "grpo.rlhf", "--threads=1", f"--patience={seconds / 2:.0f}", f"--dtype={case.dtype}"]
    run_together([*command, "--device=cpu", "--out=reference"], {"reference": {}}, folder, deadline)

    shared = SHARED_GPU | {"RLHF_TASKS": str(case.ranks), "RLHF_MEET": address}
    tasks = {f"task-{n}": shared | {"RLHF_TASK": str(n), "NCCL_HOSTID": f"host-{n}"} for n in range(case.ranks)}
    run_together([*command, "--device=cuda", case.placement, "--out=planned"], tasks, folder, deadline)

    # Sampling and training must agree with each other, also after the responses have departed from the reference.
    for key, drift in read_metrics(folder / "planned").items():
        if key[2] == "policy.drift" and not drift <= (BF16 if case.dtype == "bf16" else F32).drift:
            raise Failure(Property.SAME_NUMBERS, f"{describe(key)} is {drift}")
    return assert_close({"family": case.family, "bf16": case.dtype == "bf16"}, folder, "planned") + evasions(folder)


def run_together(command: list[str], variables: dict[str, dict[str, str]], folder: Path, deadline: float) -> None:
    """Runs the command once for each name in `variables`. Unless all succeed in time, it kills the rest and fails."""
    with ExitStack() as sessions:
        processes = {
            name: sessions.enter_context(session(command, folder / f"{name}.log", os.environ | own))
            for name, own in variables.items()
        }
        while True:
            codes = {name: process.poll() for name, process in processes.items()}
            if any(codes.values()):
                # The others may wait for the failed one for as long as their patience lasts.
                deadline = min(deadline, time.monotonic() + GRACE_SECONDS)
            if None not in codes.values() or time.monotonic() > deadline or cancelled.wait(0.05):
                break

    if any(code != 0 for code in codes.values()):
        ends = [f"{name} {'has not ended' if code is None else f'exits with {code}'}" for name, code in codes.items()]
        cause = "" if any(codes.values()) else "the test was stopped: " if cancelled.is_set() else "the time is up: "
        raise Failure(Property.RUNS, cause + ", ".join(ends))


def evasions(folder: Path) -> list[str]:
    """The fast paths and the checks that the planned run has done without."""
    fallbacks = json.loads((folder / "planned/manifest.json").read_bytes()).get("fallbacks", {})
    notes = []
    for reason in sorted(set(fallbacks.values())):
        notes.append(f"switched off as {reason}: {', '.join(name for name in fallbacks if fallbacks[name] == reason)}")
    for log in sorted(folder.glob("**/*.log")):
        notes += EVASIONS.findall(log.read_text(errors="replace"))
    return list(dict.fromkeys(notes))


if __name__ == "__main__":
    sys.exit(main())
