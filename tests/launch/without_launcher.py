"""Scenarios about the network itself, with two processes that `RLHF_TASK` numbers."""

import re
import subprocess
import time

from job import LONG, RUN, SHORT, Job, assert_exits
from network import Command

PARTITION_SECONDS = 15


def start_tasks(job: Job, arguments: Command, host: str = "node1") -> list[subprocess.Popen[bytes]]:
    command = [job.rlhf, "run", *arguments, f"--out={RUN}"]
    return [
        machine.start(command, job.log, {"RLHF_TASK": str(task), "RLHF_TASKS": "2", "RLHF_MEET": f"{host}:29500"})
        for task, machine in enumerate(job.network.machines[:2])
    ]


def network_ipv6(job: Job) -> None:
    job.run_reference([*SHORT, "--ranks=2"])
    for machine in job.network.machines:
        machine.run(["ip", "address", "add", f"{machine.address6}/64", "dev", "eth0", "nodad"])

    for task in start_tasks(job, SHORT, f"[{job.network.machines[0].address6}]"):
        assert_exits(task)
    job.assert_same_weights()


def network_firewall(job: Job) -> None:
    first, second, firewall = job.network.machines[:3]
    # Packets to the ephemeral ports go to a machine that drops them. A `prohibit` rule would count as a missing route.
    firewall.run(["sysctl", "net.ipv4.ip_forward=0"])
    second.run(["ip", "route", "add", first.address, "via", firewall.address, "table", 1])
    second.run(["ip", "rule", "add", "dport", "32768-60999", "table", 1])

    for task in start_tasks(job, SHORT):
        assert_exits(task, 1)
    assert re.search(r"cannot reach rank \d .*10\.111\.0\.\d", job.log.read_text()), "the closed port is not named"
    job.report("the run fails with the address that is closed")


def network_partition(job: Job) -> None:
    job.prepare_for_faults()
    tasks = start_tasks(job, LONG)
    job.wait_for_training()

    job.network.unplug(job.network.machines[1])
    time.sleep(PARTITION_SECONDS)
    job.network.plug(job.network.machines[1])

    job.end_faults()
    for task in tasks:
        assert_exits(task)
    job.assert_same_weights()
