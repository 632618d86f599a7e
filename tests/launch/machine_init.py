"""Process 1 of a machine of network.py: mounts its files, and is its name server until standard input closes."""

import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

DNS_HEADER_BYTES = 12
# The flags of a reply with NXDOMAIN, then the counts: one question and no records.
NO_SUCH_NAME = bytes.fromhex("8183 0001 0000 0000 0000")


def mount(*arguments: str | Path) -> None:
    subprocess.run(["mount", "--no-mtab", *arguments], check=True)


def mount_files(local: Path, hosts: str, packages: str) -> None:
    # An empty /run also hides the sockets of the host's services.
    mount("--types=tmpfs", "tmpfs", "/run")
    mount("--types=tmpfs", "tmpfs", "/dev/shm")
    for name in ("local", "etc", "cgroup"):
        Path("/run", name).mkdir()
    mount("--bind", local, "/run/local")

    # A new sysfs lists this machine's interfaces, but lacks the cgroups.
    mount("--rbind", "/sys/fs/cgroup", "/run/cgroup")
    mount("--types=sysfs", "sysfs", "/sys")
    mount("--move", "/run/cgroup", "/sys/fs/cgroup")

    Path("/run/etc/hosts").write_text(hosts)
    Path("/run/etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    Path("/run/etc/nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files dns\n")
    layers = "/run/etc"
    if packages:
        layers += f":{packages}/etc"
        mount("--types=overlay", f"--options=lowerdir={packages}/usr:/usr", "overlay", "/usr")
    mount("--types=overlay", f"--options=lowerdir={layers}:/etc", "overlay", "/etc")


def refuse_names(server: socket.socket, record: Path) -> None:
    """Records the name in each DNS query, and answers that it does not exist."""
    while True:
        query, client = server.recvfrom(4096)
        labels = []
        offset = DNS_HEADER_BYTES
        while length := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + length])
            offset += 1 + length

        with record.open("ab") as file:
            file.write(b".".join(labels) + b"\n")
        # The name's final zero is followed by two bytes each of type and class.
        server.sendto(query[:2] + NO_SUCH_NAME + query[DNS_HEADER_BYTES : offset + 5], client)


def main() -> None:
    if os.getpid() != 1:
        sys.exit("this script changes mounts and the host name, so only network.py may start it")

    local = Path(sys.argv[1])
    local.mkdir(parents=True, exist_ok=True)
    socket.sethostname(local.name)
    mount_files(local, hosts=sys.argv[2], packages=sys.argv[3])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    record = local / "dns-queries"
    record.write_text("")
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))
    threading.Thread(target=refuse_names, args=(server, record), daemon=True).start()

    # The kernel then reaps the orphans that this process inherits.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    print(flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()
