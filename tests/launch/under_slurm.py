"""Scenarios under SLURM. The first machine is the controller and login node, and the other three compute."""

import json
import os
import re
from collections.abc import Callable

from job import LONG, RUN, SHORT, Job, assert_exits, wait_for
from network import LOCAL, Command

CONFIGURATION = f"""\
ClusterName=test
SlurmctldHost=node1
SlurmUser=root
StateSaveLocation={LOCAL}/state
SlurmdSpoolDir={LOCAL}/spool
SlurmctldLogFile={LOCAL}/slurm.log
SlurmdLogFile={LOCAL}/slurm.log
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=node[2-4] CPUs=2 Gres=gpu:2 RealMemory=1000
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""
# By default SLURM gives a silent node 300 s, and holds a requeued job for 120 s.
SHORT_TIMEOUTS = "SlurmdTimeout=30\nAuthInfo=cred_expire=20\n"


class Slurm:
    def __init__(self, job: Job, settings: str = "") -> None:
        self.job = job
        self.login = job.network.machines[0]
        (job.folder / "slurm.conf").write_text(CONFIGURATION + settings)
        (job.folder / "gres.conf").write_text("Name=gpu File=/run/gpu[0-1]\n")
        # The plugin for version 2 would ask systemd for a cgroup.
        (job.folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        key = job.folder / "munge.key"
        key.touch(mode=0o600)
        key.write_bytes(os.urandom(128))

        for machine in job.network.machines:
            # Without a file, SLURM asks DNS for its controller.
            machine.environment["SLURM_CONF"] = str(job.folder / "slurm.conf")
            machine.run(["umount", "--lazy", "/sys/fs/cgroup"])
            machine.run(["sh", "-ec", "mkdir /run/munge; mknod /run/gpu0 c 1 3; mknod /run/gpu1 c 1 5"])
            machine.run(
                ["munged", "--force", f"--key-file={key}", "--log-file=/run/munge/log", "--seed-file=/run/seed"]
            )
            machine.run(["slurmctld" if machine is self.login else "slurmd"])

        idle = ["sinfo", "--noheader", "--states=idle", "--responding", "--format=%D"]
        wait_for("three idle nodes", lambda: self.login.run(idle).strip() == "3")

    def srun(self, options: Command, arguments: Command) -> list[object]:
        return ["srun", "--nodes=2", "--kill-on-bad-exit=1", *options, self.job.rlhf, *arguments]

    def submit(self, arguments: Command, options: Command = ()) -> None:
        launch = [self.job.rlhf, "launch", "slurm", *arguments, "--nodes=2"]
        reply = self.login.run([*launch, "--", f"--output={self.job.log}", *options])
        [self.job_id] = re.findall(r"submitted as job (\d+)", reply)

    def status(self) -> dict[str, str]:
        return dict(re.findall(r"(\w+)=(\S*)", self.login.run(["scontrol", "show", "job", self.job_id])))

    def assert_ends(self, **expected: str) -> None:
        wait_for("the end of the job", lambda: not self.login.run(["squeue", "--noheader"]))
        status = self.status()
        assert expected.items() <= status.items(), f"expected {expected}, found {status}"


def slurm_srun(job: Job) -> None:
    slurm = Slurm(job)
    job.run_reference([*SHORT, "--ranks=4"])

    for name in ("block", "cyclic"):
        slurm.login.run(slurm.srun(["--ntasks=4", f"--distribution={name}"], ["run", *SHORT, f"--out={name}"]))
        job.assert_same_weights(name, ranks=4)

    slurm.login.run(slurm.srun(["--ntasks=2"], ["run", *SHORT, "--ranks=4"]))
    job.assert_same_weights(job.default_run(), ranks=4)

    slurm.login.run(slurm.srun(["--ntasks=3"], ["run", *SHORT, "--out=uneven"]))
    job.assert_same_responses("uneven", ranks=3)


def slurm_gpus(job: Job) -> None:
    job.add_gpus(2)
    slurm = Slurm(job)
    job.run_reference([*SHORT, "--dtype=f32"])

    slurm.submit([*SHORT, "--dtype=f32", "--gpus=2", "--plan=auto"])
    slurm.assert_ends(JobState="COMPLETED", Restarts="0")
    job.assert_same_responses(job.default_run(), ranks=4)


def slurm_profile(job: Job) -> None:
    slurm = Slurm(job)
    gbps = 0.2
    for machine in job.network.machines:
        machine.run(f"tc qdisc replace dev eth0 root tbf rate {gbps}gbit burst 80k limit 8m".split())

    profile = slurm.srun(["--ntasks=2"], ["profile", *SHORT, "--ranks=4", "-o", "cluster.json"])
    assert_exits(slurm.login.start(profile, job.log))
    cluster = json.loads(slurm.login.run([job.rlhf, "plan", "sums.rlhf", "--on=cluster.json", "--json"]))

    job.report(f"a link of {gbps} Gb/s is measured at {cluster['network_gbps']:.2f}")
    assert cluster["nodes"] == 2 and gbps / 4 < cluster["network_gbps"] < gbps * 1.5, cluster


def slurm_different_data(job: Job) -> None:
    """Each machine reads the data from its own disk, and one copy lacks a row."""
    slurm = Slurm(job)
    data = job.folder / "sums.jsonl"
    rows = data.read_text().splitlines(keepends=True)
    for machine in job.network.machines:
        (machine.local / data.name).write_text("".join(rows[1:] if machine.name == "node3" else rows))
    data.unlink()
    data.symlink_to(f"{LOCAL}/{data.name}")

    slurm.submit(SHORT, ["--nodelist=node2,node3"])
    slurm.assert_ends(JobState="FAILED", Restarts="0")
    assert re.search(r"sums\.jsonl.*node3|node3.*sums\.jsonl", job.log.read_text()), "no line names file and host"
    job.report("the job fails with the file and the host, and is not requeued")


def slurm_time_limit(job: Job) -> None:
    slurm = Slurm(job, SHORT_TIMEOUTS)
    job.prepare_for_faults()
    slurm.submit([*LONG, f"--out={RUN}", "--notice=600"], ["--time=60"])
    job.wait_for_training()

    # The notice is now due, and comes at SLURM's next look at the job.
    slurm.login.run(["scontrol", "update", f"JobId={slurm.job_id}", "TimeLimit=10"])
    wait_for("the requeue", lambda: slurm.status()["JobState"] == "PENDING")
    slurm.login.run(["scontrol", "update", f"JobId={slurm.job_id}", "TimeLimit=60"])
    job.assert_all_saved()
    job.wait_for_training()

    slurm.login.run(["scancel", slurm.job_id])
    slurm.assert_ends(JobState="CANCELLED", Restarts="1")
    job.assert_all_saved()

    job.end_faults()
    slurm.submit([f"--resume={RUN}"])
    slurm.assert_ends(JobState="COMPLETED")
    job.assert_same_weights()


def slurm_loses_first(job: Job) -> None:
    survive(job, lambda: job.lose_machine("SLURM_PROCID=0"))


def slurm_loses_second(job: Job) -> None:
    survive(job, lambda: job.lose_machine("SLURM_PROCID=1"))


def slurm_default_timeouts(job: Job) -> None:
    survive(job, lambda: job.lose_machine("SLURM_PROCID=1", limit=720), settings="")


def slurm_broken_link(job: Job) -> None:
    survive(job, job.break_link)


def survive(job: Job, fault: Callable[[], None], settings: str = SHORT_TIMEOUTS) -> None:
    slurm = Slurm(job, settings)
    job.prepare_for_faults()
    slurm.submit([*LONG, f"--out={RUN}"])

    fault()
    slurm.assert_ends(JobState="COMPLETED")
    job.assert_same_weights()
