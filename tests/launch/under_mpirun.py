"""Scenarios under Open MPI's mpirun."""

import os

from job import RUN, SHORT, Job

# In place of ssh: hands the command to a shell that waits on the named machine.
REMOTE_SHELL = '#!/bin/sh\nhost=$1\nshift\necho "$@" >"${0%/*}/$host/commands"\n'
MPIRUN = ["mpirun.openmpi", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none", "-n", "4"]


def mpirun(job: Job) -> None:
    first, second = job.network.machines[:2]
    job.run_reference([*SHORT, "--ranks=4"])

    first.run([*MPIRUN, job.rlhf, "run", *SHORT, f"--out={RUN}"])
    job.assert_same_weights(ranks=4)

    remote_shell = job.folder / "remote-shell"
    remote_shell.write_text(REMOTE_SHELL)
    remote_shell.chmod(0o755)
    os.mkfifo(second.local / "commands")
    second.start(["sh", second.local / "commands"], job.log)

    options = ["--mca", "plm_rsh_agent", remote_shell, "--host", "node1:2,node2:2", "-x", "MASTER_ADDR=node1"]
    first.run([*MPIRUN, *options, job.rlhf, "run", *SHORT])
    job.assert_same_weights(job.default_run(), ranks=4)
