"""Scenarios under torchrun."""

import subprocess
import sys

from job import LONG, RUN, SHORT, Job, assert_exits
from network import Machine

TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--no-python"]


def start_elastic_agent(job: Job, machine: Machine, endpoint: str = "node1") -> subprocess.Popen[bytes]:
    options = ["--nnodes=2", "--max-restarts=3", "--rdzv-backend=c10d", f"--rdzv-endpoint={endpoint}"]
    command = [*TORCHRUN, *options, job.rlhf, "run", *LONG, f"--out={RUN}", "--continue"]
    # With a shared store, agents exchange its address in their first round only, and a later agent waits for it in vain.
    return machine.start(command, job.log, {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"})


def torchrun_static(job: Job) -> None:
    job.run_reference([*SHORT, "--ranks=4"])
    command = [job.rlhf, "run", *SHORT]

    job.network.machines[0].run([*TORCHRUN, "--standalone", "--nproc-per-node=4", *command])
    job.assert_same_weights(job.default_run(), ranks=4)

    options = ["--nnodes=2", "--nproc-per-node=2", "--master-addr=node1"]
    agents = [
        machine.start([*TORCHRUN, *options, f"--node-rank={index}", *command, f"--out={RUN}"], job.log)
        for index, machine in enumerate(job.network.machines[:2])
    ]
    for agent in agents:
        assert_exits(agent)
    job.assert_same_weights(ranks=4)


def torchrun_killed_process(job: Job) -> None:
    job.prepare_for_faults()
    agents = [start_elastic_agent(job, machine) for machine in job.network.machines[:2]]
    job.wait_for_training()

    for rank in (1, 0):
        machine, pid = job.find_task(f"RANK={rank}")
        machine.run(["kill", "-s", "KILL", pid])
        job.wait_for_training()

    job.end_faults()
    for agent in agents:
        assert_exits(agent)
    job.assert_same_weights()


def torchrun_loses_first(job: Job) -> None:
    lose_rank(job, 0)


def torchrun_loses_second(job: Job) -> None:
    lose_rank(job, 1)


def lose_rank(job: Job, rank: int) -> None:
    # torchrun numbers machines by their names, and its rendezvous must be on the one that survives.
    machines = job.network.machines
    survivor = machines[1 - rank]
    job.prepare_for_faults()
    agents = [start_elastic_agent(job, survivor, survivor.name)]
    start_elastic_agent(job, machines[rank], survivor.name)

    job.lose_machine(f"RANK={rank}", lambda: agents.append(start_elastic_agent(job, machines[2], survivor.name)))
    for agent in agents:
        assert_exits(agent)
    job.assert_same_weights()
