"""Scenarios under Ray. The first machine is the head, which runs `rlhf launch` and no rank."""

import secrets
import subprocess
import sys
import threading
from collections.abc import Callable

from job import HANG_SECONDS, HERE, LONG, RUN, SHORT, Job, assert_exits
from network import LOCAL, Command, Machine

# A node gives up if it is not ready within a fixed time, which a busy host exceeds.
STARTUP_LOCK = threading.Lock()
STARTUP_ATTEMPTS = 3

HEAD_PORT = 6379
USAGE_PORT = 8000
# README.md explains these, with the other settings that keep Ray from probing outside hosts.
OFFLINE = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": f"http://127.0.0.1:{USAGE_PORT}/",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
}


def start_cluster(job: Job, gpus: int = 0) -> None:
    head, *workers = job.network.machines
    authentication = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
    for machine in job.network.machines:
        machine.environment |= OFFLINE | authentication | {"RAY_TMPDIR": LOCAL}
        (machine.local / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    head.start([sys.executable, "-m", "http.server", "--bind=127.0.0.1", USAGE_PORT], head.local / "usage.log")

    # A head that has given up may still hold its port.
    options = ["--head", "--include-dashboard=false", "--num-cpus=0", "--num-gpus=0"]
    ports = range(HEAD_PORT, HEAD_PORT + STARTUP_ATTEMPTS)
    port = next((port for port in ports if start_node(head, [*options, f"--port={port}"])), None)
    assert port, f"Ray does not start on {head.name}"
    head.environment["RAY_ADDRESS"] = f"{head.address}:{port}"

    options = [f"--address={head.address}:{port}", "--num-cpus=1", f"--num-gpus={gpus}"]
    for worker in workers:
        assert any(start_node(worker, options) for _ in range(STARTUP_ATTEMPTS)), f"Ray does not start on {worker.name}"


def start_node(machine: Machine, options: Command) -> bool:
    common = [f"--node-ip-address={machine.address}", '--resources={"TPU": 0}', "--object-store-memory=80000000"]
    with STARTUP_LOCK:
        process = machine.start([sys.executable, HERE / "ray_start.py", *common, *options], machine.local / "ray.log")
        return process.wait(HANG_SECONDS) == 0


def launch(job: Job, arguments: Command) -> subprocess.Popen[bytes]:
    record_pid = ["sh", "-c", 'echo $$ >launch.pid; exec "$@"', "sh"]
    return job.network.machines[0].start([*record_pid, job.rlhf, "launch", "ray", *arguments, "--nodes=2"], job.log)


def ray_gpus(job: Job) -> None:
    job.add_gpus(1)
    start_cluster(job, gpus=1)
    job.run_reference([*SHORT, "--dtype=f32"])

    assert_exits(launch(job, [*SHORT, "--dtype=f32", "--gpus=1"]))
    job.assert_same_responses(job.default_run(), ranks=2)


def ray_signals(job: Job) -> None:
    start_cluster(job)
    job.prepare_for_faults()
    driver = launch(job, [*LONG, f"--out={RUN}"])
    job.wait_for_training()

    for signal, task in [("TERM", 0), ("KILL", 0), ("KILL", 1)]:
        machine, pid = job.find_task(f"RLHF_TASK={task}")
        machine.run(["kill", "-s", signal, pid])
        job.wait_for_training()

    job.network.machines[0].run(["kill", int((job.folder / "launch.pid").read_text())])
    assert_exits(driver, 130)
    job.assert_all_saved()

    job.end_faults()
    assert_exits(launch(job, [f"--resume={RUN}"]))
    job.assert_same_weights()


def ray_loses_first(job: Job) -> None:
    survive(job, lambda: job.lose_machine("RLHF_TASK=0"))


def ray_loses_second(job: Job) -> None:
    survive(job, lambda: job.lose_machine("RLHF_TASK=1"))


def ray_broken_link(job: Job) -> None:
    survive(job, job.break_link)


def survive(job: Job, fault: Callable[[], None]) -> None:
    start_cluster(job)
    job.prepare_for_faults()
    driver = launch(job, [*LONG, f"--out={RUN}"])

    fault()
    assert_exits(driver)
    job.assert_same_weights()
