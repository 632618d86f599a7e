"""Starts one process per node of a Ray cluster and relays their output.

The argument is an object: `command`, `environment`, the names of `secrets`, `machines`, and `cpus` and `gpus` of each.
The first process has the terminal; the others print only errors. When one fails, all are ended, with `notice`
seconds to save. After a signal or a fault of the cluster all are started again, with the words of `again` added, at most `restarts`
times without a new save. `job` names the run, `out` is its directory, and `files` has the names of files in there.
"""

import sys

# A file in the working directory must not stand in for one of Python's own modules.
if sys.path[:1] == [""]:
    del sys.path[0]

import collections
import contextlib
import ctypes
import fcntl
import itertools
import json
import math
import os
import pathlib
import queue
import signal
import socket
import subprocess
import threading
import time

# Seconds that the other processes get to exit after one has failed.
GRACE = 20
# Exit codes of `rlhf run` after a fault of the cluster.
CLUSTER_FAULTS = (75, 76)


def fail(message, help):
    print(f"error: {message}\n  help: {help}", file=sys.stderr)
    sys.exit(1)


try:
    import ray
    from ray.util.placement_group import placement_group, remove_placement_group
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
except ImportError:
    fail(
        f"{sys.executable} has no Ray",
        "`pip install ray` there, or set RLHF_PYTHON to a Python that has it",
    )


class Machine:
    """One process, on the machine that this actor was placed on."""

    def address(self):
        """Returns a rendezvous address for rank 0."""
        host = ray.util.get_node_ip_address()
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind(("", 0))
            port = probe.getsockname()[1]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def node(self):
        return ray.get_runtime_context().get_node_id()

    def start(self, command, folder, variables):
        libc = ctypes.CDLL(None)

        def prepare():
            # Ray's threads block SIGINT, and a child inherits its thread's signal mask.
            signal.pthread_sigmask(signal.SIG_SETMASK, [])
            if sys.platform == "linux":
                libc.prctl(1, signal.SIGKILL)

        self.said = queue.Queue()
        self.process = subprocess.Popen(
            command,
            cwd=folder,
            env={**os.environ, **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
            preexec_fn=prepare,
        )
        streams = [(1, self.process.stdout), (2, self.process.stderr)]
        self.readers = [threading.Thread(target=self.read, args=s) for s in streams]
        for reader in self.readers:
            reader.start()

    def read(self, number, stream):
        while data := stream.read1():
            self.said.put((number, data))
        self.said.put((number, b""))

    def listen(self):
        """The next piece of output and its stream; the exit code when there is no more."""
        while any(reader.is_alive() for reader in self.readers) or not self.said.empty():
            number, data = self.said.get()
            if data:
                return number, data
        return 0, self.process.wait()

    def signal(self, number):
        if self.process.poll() is None:
            self.process.send_signal(number)


def reserve(bundles, avoided):
    """Requests a placement group, without the `avoided` nodes if enough others are free."""
    strategy = "STRICT_SPREAD" if len(bundles) > 1 else "STRICT_PACK"
    while avoided:
        selectors = [{"ray.io/node-id": f"!in({','.join(avoided)})"}] * len(bundles)
        try:
            group = placement_group(bundles, strategy=strategy, bundle_label_selector=selectors)
        except TypeError:
            # This version of Ray has no label selectors.
            break
        if group.wait(10):
            return group
        remove_placement_group(group)
        # The earliest suspect gets another chance.
        del avoided[0]
    return placement_group(bundles, strategy=strategy)


def place(order, avoided):
    """The placement group, and one actor per node, in order."""
    count = order["machines"]
    bundle = {"CPU": order["cpus"], "GPU": order["gpus"] or 0}
    bundle = {name: amount for name, amount in bundle.items() if amount}
    group = reserve([bundle] * count, avoided)
    if not group.wait(10):
        wanted = " and ".join(f"{amount} {name}" for name, amount in bundle.items())
        print(f"waiting for {count} machines with {wanted} each", file=sys.stderr)
        while not group.wait(3600):
            pass
    # A thread to listen, one for all else.
    actor = ray.remote(max_concurrency=2, num_cpus=order["cpus"], num_gpus=order["gpus"] or 0)(Machine)
    strategies = [PlacementGroupSchedulingStrategy(group, i) for i in range(count)]
    return group, [actor.options(scheduling_strategy=strategy).remote() for strategy in strategies]


def follow(machines, notice, received):
    """Relays output until all processes exit; returns the first failed exit code, as a shell gives it.

    A killed process or a lost machine takes precedence: the others may report its loss before Ray does. An error of the
    program takes precedence over a fault of the cluster, which the others see in it.
    """
    listening = {machine.listen.remote(): machine for machine in machines}
    code, forwarded = 0, 0
    # Times at which the remaining processes get SIGTERM, and at which they are given up.
    terminate = kill = math.inf

    def send(number):
        for machine in listening.values():
            machine.signal.remote(number)

    while listening and (now := time.monotonic()) < kill:
        if forwarded < len(received):
            number = received[forwarded]
            forwarded += 1
            send(number)
            if number == signal.SIGTERM:
                kill = min(kill, now + notice)
            elif received[:forwarded].count(signal.SIGINT) > 1:
                kill = min(kill, now + GRACE)
        if now >= terminate:
            send(signal.SIGTERM)
            terminate, kill = math.inf, min(kill, now + notice)
        ready, _ = ray.wait(list(listening), num_returns=1, timeout=0.2)
        if not ready:
            continue
        machine = listening.pop(ready[0])
        try:
            number, said = ray.get(ready[0])
        except ray.exceptions.RayError as error:
            print(f"error: a machine was lost: {str(error).splitlines()[0]}", file=sys.stderr)
            number, said = 0, -signal.SIGKILL
        if number:
            listening[machine.listen.remote()] = machine
            os.write(number, said)
        elif said in CLUSTER_FAULTS:
            # No save can be complete, and a silent machine would use up the notice.
            code, terminate, kill = code or said, now, min(kill, now + GRACE)
        elif said == -signal.SIGKILL or (said and not code) or (0 < said < 128 and code in CLUSTER_FAULTS):
            code = said if said > 0 else 128 - said
            # The others would wait for a killed process to come back.
            terminate = now + (GRACE if said > 0 else 0)
    return code or (130 if listening else 0)


def suspects(failures, nodes):
    """Lists the node that most processes blame in the folder `failures`, if any does."""
    records = {f"cluster {task}\n".encode(): node for task, node in enumerate(nodes)}
    votes = collections.Counter()
    for path in failures.glob("*"):
        with contextlib.suppress(OSError, KeyError):
            votes[records[path.read_bytes()]] += 1
    return [node for node, _ in votes.most_common(1)]


def attempt(order, index, received, avoided):
    """Runs the command once on all machines; its exit code.

    `received` collects the signals to this process, and `avoided` the nodes that were blamed for a fault.
    """
    command = order["command"] + (order["again"] if index else [])
    failures = pathlib.Path(order["out"], f"{order['files']['failures']}.{index}") if order["restarts"] else None
    # While nothing runs, a signal ends this process. Started in the background by a shell, it would ignore an interrupt.
    for number in [signal.SIGINT, signal.SIGTERM]:
        signal.signal(number, lambda *_: sys.exit(130))
    group, machines = place(order, avoided)
    try:
        nodes = ray.get([machine.node.remote() for machine in machines])
        shared = {
            **order["environment"],
            **{name: os.environ[name] for name in order["secrets"]},
            "RLHF_TASKS": str(len(machines)),
            "RLHF_MACHINES": str(len(machines)),
            "RLHF_MEET": ray.get(machines[0].address.remote()),
            "RLHF_JOB": order["job"],
        }
        if failures:
            shared.update(RLHF_RELAUNCH="all", RLHF_FAILURE_DIR=str(failures))
        for number in [signal.SIGINT, signal.SIGTERM]:
            signal.signal(number, lambda number, _: received.append(number))
        started = [
            machine.start.remote(command, os.getcwd(), {**shared, "RLHF_TASK": str(i)})
            for i, machine in enumerate(machines)
        ]
        ray.get(started)
        code = follow(machines, order["notice"], received)
        if failures and code in CLUSTER_FAULTS:
            avoided += suspects(failures, nodes)
        return code
    except ray.exceptions.RayTaskError as error:
        fail(f"the run cannot be started: {error.cause}", "the machines need the same folders as this one")
    except ray.exceptions.RayError as error:
        print(f"error: a machine was lost: {str(error).splitlines()[0]}", file=sys.stderr)
        return 128 + signal.SIGKILL
    finally:
        # Remaining processes die with their actors.
        for machine in machines:
            ray.kill(machine)
        remove_placement_group(group)


def wait_for_lock(path, seconds, received):
    """The ranks of a killed process hold the run directory until they have ended by themselves."""
    limit = time.monotonic() + seconds
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        stack.callback(os.close, descriptor)
        while time.monotonic() < limit and not received:
            with contextlib.suppress(BlockingIOError):
                return fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            time.sleep(0.2)


def saved(order):
    """The position of the run's last save, or `None`."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        state = json.loads(pathlib.Path(order["out"], order["files"]["state"]).read_bytes())
        return state["iteration"], state["evaluated"]


def main():
    order = json.loads(sys.argv[1])
    try:
        address = os.environ.get("RAY_ADDRESS", "auto")
        ray.init(address=address, log_to_driver=False, logging_level="error")
    except ConnectionError:
        fail("no Ray cluster was found", "`ray start --head` starts one; or set RAY_ADDRESS to an existing one")
    received = []
    avoided = []
    restarts = 0
    for index in itertools.count():
        before = saved(order)
        code = attempt(order, index, received, avoided)
        # An error of the program would come again.
        if not order["restarts"] or (code <= 128 and code not in CLUSTER_FAULTS):
            break
        wait_for_lock(os.path.join(order["out"], order["files"]["lock"]), order["notice"], received)
        restarts = restarts + 1 if saved(order) in (before, None) else 1
        if received or restarts > order["restarts"]:
            break
        print(f"restart {restarts} of {order['restarts']}: resuming {order['out']}", file=sys.stderr)
    sys.exit(1 if code in CLUSTER_FAULTS else code)


main()
