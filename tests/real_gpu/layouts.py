"""Runs each kind of parallelism with the real NCCL on one GPU, and compares it with one rank on the CPU.

    layouts.py RLHF [CASE…]

NCCL refuses two ranks on one GPU of a machine. So each rank has its own `NCCL_HOSTID`, and they meet over the loopback as
machines do over a network. That tests the calls and their order, but neither NVLink nor any speed.
"""

import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[1] / "combinations"))
from compare import assert_close
from failure import Failure
from files import FIXTURES, write_checkpoint
from program import ITERATIONS

PROGRAM = """
use std.grpo {{ group_relative }}
use std.kl {{ k3 }}
data sums = jsonl("sums.jsonl") {{ question: text }}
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


CASES = {
    "dp": Case(2, "--layout=d2"),
    "zero-2": Case(2, "--layout=d2z2"),
    "zero-3": Case(2, "--layout=d2z3"),
    "tp": Case(2, "--layout=t2sp"),
    "pp": Case(2, "--layout=p2"),
    "cp": Case(2, "--layout=d2c2"),
    "ep": Case(2, "--layout=d2e2z1", "mixtral"),
    "reallocation": Case(2, "--plan=plan.rlhf"),
    "tp-pp": Case(4, "--layout=t2p2"),
    "tp-bf16": Case(2, "--layout=t2", "glm4-moe", "bf16"),
}


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


def compare(rlhf: Path, case: Case, folder: Path) -> list[str]:
    write_checkpoint(FIXTURES / case.family, folder / case.family, {})
    (folder / "sums.jsonl").write_text("".join(f'{{"question": "{row}+{row * row}="}}\n' for row in range(12)))
    (folder / "grpo.rlhf").write_text(PROGRAM.format(family=case.family, iterations=ITERATIONS))
    (folder / "plan.rlhf").write_text(PLAN)
    command = [rlhf, "run", "grpo.rlhf", "--threads=1", "--patience=60", f"--dtype={case.dtype}"]
    subprocess.run([*command, "--device=cpu", "--out=reference"], cwd=folder, check=True)

    shared = {"RLHF_TASKS": str(case.ranks), "RLHF_MEET": free_address(), "NCCL_SOCKET_IFNAME": "lo"}
    command += ["--device=cuda", case.placement, "--out=planned"]
    tasks = [
        subprocess.Popen(command, cwd=folder, env=os.environ | shared | {"RLHF_TASK": task, "NCCL_HOSTID": task})
        for task in map(str, range(case.ranks))
    ]
    codes = [task.wait() for task in tasks]
    assert not any(codes), f"the ranks ended with {codes}"
    return assert_close({"family": case.family, "bf16": case.dtype == "bf16"}, folder, "planned")


def main(rlhf: str, *names: str) -> int:
    has_failed = False
    for name in names or CASES:
        with tempfile.TemporaryDirectory() as folder:
            try:
                print(name, "agrees", *compare(Path(rlhf).resolve(), CASES[name], Path(folder)), flush=True)
            except (AssertionError, Failure) as failure:
                print(name, "FAILS:", failure, flush=True)
                has_failed = True
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
