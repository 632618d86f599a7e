"""Several machines on one Linux host: namespaces on a bridge, without a route to the outside. Needs root.

The namespaces have no names. Each lasts while a process in it waits on a pipe from this one, so nothing outlives the caller.
"""

import contextlib
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Self

Command = Sequence[object]

LOCAL = "/run/local"
PATH = os.environ["PATH"] + ":/usr/sbin:/sbin"
# Proxies, tokens and the variables of an outer launcher stay outside.
INHERITED = ("RLHF_", "LIBTORCH", "LD_LIBRARY_PATH", "LANG")
COMMAND_SECONDS = 300


class Machine:
    """A host name, processes, the link `eth0` and a local folder at `LOCAL`. All other files are shared."""

    def __init__(self, folder: Path, number: int) -> None:
        self.name = f"node{number}"
        self.address = f"10.111.0.{number}"
        self.address6 = f"fd00:111::{number}"
        self.folder = folder
        self.local = folder / self.name
        self.environment = {name: value for name, value in os.environ.items() if name.startswith(INHERITED)}
        self.environment |= {"PATH": PATH, "HOME": LOCAL, "TMPDIR": LOCAL, "HF_HUB_OFFLINE": "1"}
        self.unroutable_attempts = 0
        self._children: list[subprocess.Popen[bytes]] = []

    def boot(self, hosts: str, packages: Path | None) -> None:
        script = Path(__file__).with_name("machine_init.py")
        namespaces = ["--net", "--uts", "--ipc", "--pid", "--fork", "--mount-proc"]
        self._holder = unshare([*namespaces, sys.executable, "-I", script, self.local, hosts, packages or ""])
        self.pid = self._holder.pid

    def command(self, command: Command) -> list[str]:
        """Wraps a command so that it runs on this machine, in the shared folder."""
        namespaces = ["--net", "--uts", "--ipc", "--mount", f"--pid=/proc/{self.pid}/ns/pid_for_children"]
        return ["nsenter", f"--target={self.pid}", *namespaces, "env", f"--chdir={self.folder}", *map(str, command)]

    def start(self, command: Command, log: Path, env: Mapping[str, str] | None = None) -> subprocess.Popen[bytes]:
        with log.open("ab") as output:
            child = subprocess.Popen(
                self.command(command),
                env={**self.environment, **(env or {})},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self._children.append(child)
        return child

    def run(self, command: Command, env: Mapping[str, str] | None = None) -> str:
        """Returns the standard output of a command that must succeed."""
        result = subprocess.run(
            self.command(command),
            env={**self.environment, **(env or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS,
            check=False,
        )
        if result.returncode != 0:
            words = " ".join(map(str, command))
            raise RuntimeError(
                f"{self.name}: `{words}` exited with {result.returncode}\n{result.stdout}{result.stderr}"
            )
        return result.stdout

    def processes(self, name: str) -> dict[int, list[str]]:
        """The environment of each process of that name, by its id on this machine."""
        environments = {}
        for process in Path(f"/proc/{self.pid}/root/proc").glob("[0-9]*"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if (process / "comm").read_text().strip() == name:
                    environments[int(process.name)] = (process / "environ").read_text().split("\0")
        return environments

    def power_off(self) -> None:
        """Kills every process, and keeps the kernel's count of connections and datagrams that had no route."""
        if self._holder.returncode is not None:
            return

        names, values = Path(f"/proc/{self.pid}/net/snmp").read_text().splitlines()[:2]
        counters = dict(zip(names.split(), values.split(), strict=True))
        counters |= dict(line.split() for line in Path(f"/proc/{self.pid}/net/snmp6").read_text().splitlines())
        self.unroutable_attempts = int(counters["OutNoRoutes"]) + int(counters["Ip6OutNoRoutes"])

        self._holder.communicate()
        for child in self._children:
            child.wait()


class Network:
    """Machines that share `folder`. They see the `usr` and `etc` of `packages` on top of the host's."""

    def __init__(self, folder: Path, count: int, packages: Path | None = None) -> None:
        self.folder = folder.resolve()
        self.machines = [Machine(self.folder, number + 1) for number in range(count)]
        self._packages = packages

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            self._switch = stack.enter_context(unshare(["--net", "sh", "-c", "echo; exec cat"]))
            self._configure_switch("link add switch up type bridge")

            hosts = "127.0.0.1 localhost\n::1 localhost\n"
            for machine in self.machines:
                hosts += f"{machine.address} {machine.name}\n"
            for machine in self.machines:
                machine.boot(hosts, self._packages)
                stack.callback(machine.power_off)
                self._connect(machine)

            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def plug(self, machine: Machine) -> None:
        self._configure_switch(f"link set {machine.name} master switch up")

    def unplug(self, machine: Machine) -> None:
        self._configure_switch(f"link set {machine.name} nomaster")

    def separate(self, first: Machine, second: Machine) -> None:
        """Drops the packets between two machines. Both still reach the others."""
        for machine in (first, second):
            self._configure_switch(f"link set {machine.name} type bridge_slave isolated on")

    def lose(self, machine: Machine) -> None:
        """Ends a machine as a power cut does: the others see no connection close."""
        self.unplug(machine)
        machine.power_off()

    def outside_attempts(self) -> list[str]:
        """Describes each attempt to reach an address or a name beyond the bridge. Complete once the network has ended."""
        # libtorch asks for the names of its peers.
        inside = ["127.0.0.1"]
        for machine in self.machines:
            inside += [machine.address, machine.address6]
        reverse_names = {ip_address(address).reverse_pointer for address in inside}

        attempts = []
        for machine in self.machines:
            if machine.unroutable_attempts:
                attempts.append(f"{machine.name} tried addresses without a route: {machine.unroutable_attempts}")
            names = set((machine.local / "dns-queries").read_text().split())
            attempts += [f"{machine.name} looked up {name}" for name in sorted(names - reverse_names)]
        return attempts

    def _connect(self, machine: Machine) -> None:
        self._configure_switch(f"link add {machine.name} type veth peer name eth0 netns {machine.pid}")
        self.plug(machine)
        machine.run(["ip", "address", "add", f"{machine.address}/24", "dev", "eth0"])
        machine.run(["ip", "link", "set", "eth0", "addrgenmode", "none"])
        machine.run(["ip", "link", "set", "eth0", "up"])

    def _configure_switch(self, arguments: str) -> None:
        command = ["nsenter", f"--target={self._switch.pid}", "--net", "ip", *arguments.split()]
        subprocess.run(command, env={"PATH": PATH}, check=True)


def unshare(arguments: Command) -> subprocess.Popen[bytes]:
    """Starts the process that holds new namespaces. It prints a line when they are ready, and exits when its input closes."""
    holder = subprocess.Popen(
        ["unshare", *map(str, arguments)],
        env={"PATH": PATH},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    )
    if not holder.stdout or not holder.stdout.readline():
        holder.communicate()
        raise RuntimeError("namespaces cannot be set up: this needs Linux, root, iproute2 and overlayfs")
    return holder
