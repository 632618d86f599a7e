"""The address at which agents reach their episodes' servers. It is loopback unless `RLHF_AGENT_ADDRESS` names another."""

import fcntl
import ipaddress
import os
import socket
import struct
import sys

from ..process.failures import EXHAUSTED, InterfaceError

VARIABLE = "RLHF_AGENT_ADDRESS"
LOOPBACK = "127.0.0.1"
# The ioctl that reads an interface's address. It takes a `struct ifreq`, and fills in the bytes 20 to 23.
SIOCGIFADDR = 0xC0206921 if sys.platform == "darwin" else 0x8915
IFREQ = "16s24x"


def resolve_agent_address() -> None:
    """Checks the variable, and replaces it by its IP address, so that all episodes of this process use the same one."""
    if not (name := os.environ.get(VARIABLE)):
        return
    try:
        os.environ[VARIABLE] = own_address(name)
    except ValueError as error:
        raise InterfaceError(
            f"{VARIABLE} is {name[:80]!r}, which {error}. Set it to an IPv4 address, a host name or a network interface "
            f"of this machine, whose interfaces are {describe_interfaces()}"
        ) from None


def listen(backlog: int) -> socket.socket:
    """Opens a free port at the resolved address. If the machine has lost that address, the result is an outage."""
    address = os.environ.get(VARIABLE) or LOOPBACK
    try:
        return socket.create_server((address, 0), backlog=backlog)
    except OSError as error:
        if error.errno in EXHAUSTED:
            raise
        raise ConnectionError(f"the agent server cannot listen on {address}: {os.strerror(error.errno or 0)}") from None


def own_address(name: str) -> str:
    """The IPv4 address of this machine that `name` stands for. A ValueError says why there is none."""
    if name in interfaces():
        if not (address := interface_address(name)):
            raise ValueError("is an interface without an IPv4 address")
    elif ":" in name:
        raise ValueError("is an IPv6 address, a URL or an address with a port")
    else:
        address = host_address(name)

    if ipaddress.ip_address(address).is_unspecified or ipaddress.ip_address(address).is_multicast:
        raise ValueError("is no address that an agent could connect to")
    try:
        # A broadcast address can be bound too, but not connected to. Neither call sends a packet.
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
            probe.connect(probe.getsockname())
    except OSError as error:
        if error.errno in EXHAUSTED:
            raise
        resolved = "" if address == name else f"stands for {address}, and that "
        raise ValueError(f"{resolved}is not a working address of this machine") from None
    return address


def host_address(name: str) -> str:
    try:
        address = socket.gethostbyname(name)
    except (OSError, UnicodeError):
        raise ValueError("is neither a network interface nor a known host name") from None

    # Debian and Ubuntu give the machine's own name the address 127.0.1.1.
    if ipaddress.ip_address(address).is_loopback and name not in (address, "localhost"):
        raise ValueError(f"stands for the loopback address {address}, where no container or other machine can reach it")
    return address


def interfaces() -> list[str]:
    try:
        return [name for _, name in socket.if_nameindex()]
    except OSError:
        return []


def interface_address(name: str) -> str | None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            return socket.inet_ntoa(fcntl.ioctl(probe, SIOCGIFADDR, struct.pack(IFREQ, os.fsencode(name)))[20:24])
        except OSError:
            return None


def describe_interfaces() -> str:
    return (
        ", ".join(f"{name} ({address})" for name in interfaces() if (address := interface_address(name))) or "unknown"
    )
