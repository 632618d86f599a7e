"""Runs the scenarios side by side, each on a network of its own. `run` installs what they need."""

import argparse
import signal
import sys
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import under_mpirun
import under_ray
import under_slurm
import under_torchrun
import without_launcher
from job import Job
from network import Network

MACHINES = 4
# The longest come first.
SCENARIOS = [
    under_slurm.slurm_default_timeouts,
    under_slurm.slurm_broken_link,
    under_ray.ray_broken_link,
    under_slurm.slurm_loses_second,
    under_slurm.slurm_loses_first,
    under_slurm.slurm_time_limit,
    under_torchrun.torchrun_loses_first,
    under_torchrun.torchrun_loses_second,
    under_ray.ray_loses_second,
    under_ray.ray_signals,
    under_ray.ray_loses_first,
    under_torchrun.torchrun_killed_process,
    without_launcher.network_partition,
    without_launcher.network_firewall,
    under_slurm.slurm_profile,
    under_slurm.slurm_gpus,
    under_slurm.slurm_srun,
    under_ray.ray_gpus,
    under_torchrun.torchrun_static,
    under_mpirun.mpirun,
    under_slurm.slurm_different_data,
    without_launcher.network_ipv6,
]


def assert_attempts_are_detected(folder: Path) -> None:
    """One machine tries addresses of the other to which it has no route, and asks its own name server."""
    with Network(folder, 2) as network:
        first, second = network.machines
        for address in ("10.112.0.2", second.address6):
            second.run(["ip", "address", "add", address, "dev", "lo"])
            for protocol in ("tcp", "udp"):
                first.run(["bash", "-c", f"! (: >/dev/{protocol}/{address}/9)"])
        first.run(["sh", "-c", "! getent hosts node2.test"])

    assert first.unroutable_attempts >= 4, first.unroutable_attempts
    assert network.outside_attempts()[1:] == ["node1 looked up node2.test"], network.outside_attempts()


def run_scenario(scenario: Callable[[Job], None], args: argparse.Namespace) -> bool:
    network = Network(args.into / scenario.__name__, MACHINES, args.packages)
    job = Job(args.rlhf.resolve(), args.stand_in, network)
    job.write_files()
    for machine in network.machines:
        # SLURM and Open MPI use hwloc, whose plugins would look for X displays and OpenCL devices.
        machine.environment |= {"HWLOC_COMPONENTS": "-gl,-opencl", "RLHF_DEVICE": "cpu"}

    start = time.monotonic()
    failures = []
    with network:
        try:
            scenario(job)
        except Exception:  # noqa: BLE001 - the other scenarios go on
            failures = job.log.read_text().splitlines()[-40:] if job.log.exists() else []
            failures.append(traceback.format_exc())
    failures += network.outside_attempts()

    if failures:
        job.report("\n".join([f"FAILED; its files are in {job.folder}", *failures]))
    else:
        job.report(f"passed in {time.monotonic() - start:.0f} s, and nothing tried an outside address")
    return not failures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rlhf", type=Path)
    parser.add_argument("names", nargs="*", default=[""], help="parts of the names of scenarios [default: all]")
    parser.add_argument("--packages", type=Path, required=True, help="the unpacked SLURM and Open MPI")
    parser.add_argument("--stand-in", type=Path, required=True, help="the libraries of the stand-in GPU")
    parser.add_argument("--into", type=Path, required=True, help="a new folder for runs and logs")
    parser.add_argument("--jobs", type=int, default=6, help="scenarios that run at once")
    args = parser.parse_args()

    known = " ".join(scenario.__name__ for scenario in SCENARIOS)
    for name in args.names:
        if name not in known:
            parser.error(f"no scenario is called {name}; these are: {known}")
    chosen = [scenario for scenario in SCENARIOS if any(name in scenario.__name__ for name in args.names)]

    # The machines end with this process, so Ctrl-C need not wait for the threads.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    assert_attempts_are_detected(args.into / "detection")
    with ThreadPoolExecutor(args.jobs) as pool:
        passed = sum(pool.map(lambda scenario: run_scenario(scenario, args), chosen))

    print(f"{passed} of {len(chosen)} scenarios passed")
    return 0 if passed == len(chosen) else 1


if __name__ == "__main__":
    sys.exit(main())
