"""Starts one process on each of several machines of a Ray cluster and shows what they say.

The argument is an object: `command`, `environment`, the names of `secrets`, `machines`, and `cpus` and `gpus` of each.
The first process has the terminal; the others speak only when they fail. When one fails, all are ended.
"""

import sys

# A file in the working directory must not stand in for one of Python's own modules.
if sys.path[:1] == [""]:
    del sys.path[0]

import ctypes
import json
import os
import queue
import signal
import socket
import subprocess
import threading
import time
import uuid

# How long the others may take to end by themselves when one has failed.
GRACE = 20


def fail(message, help):
    print(f"error: {message}\n  help: {help}", file=sys.stderr)
    sys.exit(1)


try:
    import ray
    from ray.util.placement_group import placement_group
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
except ImportError:
    fail(
        f"{sys.executable} has no Ray",
        "`pip install ray` there, or set RLHF_PYTHON to a Python that has it",
    )


class Machine:
    """One process, on the machine that this object was placed on."""

    def address(self):
        """Where the first rank can listen."""
        host = ray.util.get_node_ip_address()
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind(("", 0))
            port = probe.getsockname()[1]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def start(self, command, folder, variables):
        libc = ctypes.CDLL(None)

        def prepare():
            # Ray's threads take no interrupts, and a process begins as its thread was.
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


def place(order):
    """One object a machine, in order."""
    count = order["machines"]
    bundle = {"CPU": order["cpus"], "GPU": order["gpus"] or 0}
    bundle = {name: amount for name, amount in bundle.items() if amount}
    group = placement_group([bundle] * count, strategy="STRICT_SPREAD" if count > 1 else "STRICT_PACK")
    if not group.wait(10):
        wanted = " and ".join(f"{amount} {name}" for name, amount in bundle.items())
        print(f"waiting for {count} machines with {wanted} each", file=sys.stderr)
        while not group.wait(3600):
            pass
    # A thread to listen, one for all else.
    actor = ray.remote(max_concurrency=2, num_cpus=order["cpus"], num_gpus=order["gpus"] or 0)(Machine)
    strategies = [PlacementGroupSchedulingStrategy(group, i) for i in range(count)]
    return [actor.options(scheduling_strategy=strategy).remote() for strategy in strategies]


def follow(machines):
    """Shows what is said until all have ended; the exit code of the first that failed."""
    listening = {machine.listen.remote(): machine for machine in machines}
    code, limit, interrupts = 0, None, 0
    while listening:
        try:
            left = None if limit is None else max(0, limit - time.monotonic())
            ready, _ = ray.wait(list(listening), num_returns=1, timeout=left)
            if not ready:
                break
            machine = listening.pop(ready[0])
            try:
                number, said = ray.get(ready[0])
            except ray.exceptions.RayError as error:
                print(f"error: a machine is lost: {str(error).splitlines()[0]}", file=sys.stderr)
                number, said = 0, 1
            if number:
                listening[machine.listen.remote()] = machine
                os.write(number, said)
            elif said and not code:
                code = said if said > 0 else 128 - said
                limit = time.monotonic() + GRACE
        except KeyboardInterrupt:
            interrupts += 1
            for machine in listening.values():
                machine.signal.remote(signal.SIGINT)
            if interrupts > 1:
                code, limit = 130, time.monotonic() + GRACE
    return code


def main():
    order = json.loads(sys.argv[1])
    try:
        address = os.environ.get("RAY_ADDRESS", "auto")
        ray.init(address=address, log_to_driver=False, logging_level="error")
    except ConnectionError:
        fail("no Ray cluster is found", "`ray start --head` starts one; RAY_ADDRESS names another")
    # Started in the background by a shell, this process would ignore an interrupt.
    for number in [signal.SIGINT, signal.SIGTERM]:
        signal.signal(number, signal.default_int_handler)
    machines = place(order)
    shared = {
        **order["environment"],
        **{name: os.environ[name] for name in order["secrets"]},
        "RLHF_TASKS": str(len(machines)),
        "RLHF_MACHINES": str(len(machines)),
        "RLHF_MEET": ray.get(machines[0].address.remote()),
        "RLHF_JOB": f"ray-{uuid.uuid4().hex[:8]}",
    }
    started = [
        machine.start.remote(order["command"], os.getcwd(), {**shared, "RLHF_TASK": str(i)})
        for i, machine in enumerate(machines)
    ]
    try:
        ray.get(started)
    except ray.exceptions.RayTaskError as error:
        fail(f"the run cannot be started: {error.cause}", "the machines need the same folders as this one")
    code = follow(machines)
    for number in [signal.SIGINT, signal.SIGTERM]:
        signal.signal(number, signal.SIG_IGN)
    # What still runs ends with the objects that started it.
    for machine in machines:
        ray.kill(machine)
    sys.exit(code)


main()
