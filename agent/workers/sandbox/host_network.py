"""Finds the network between the hosts of a site, and closes the sockets with which a rank could reach anything else."""

import os
import socket
import stat
from contextlib import suppress
from pathlib import Path

import psutil


def interface() -> tuple[str, str]:
    """Return the interface through which other hosts reach this one, and its IPv4 address.

    PyTorch would take the address of the host's name, which on Debian is a loopback address.
    """
    addresses = {
        name: address.address
        for name, some in psutil.net_if_addrs().items()
        for address in some
        if address.family == socket.AF_INET
    }
    wanted = os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")[:1]
    with suppress(OSError):
        named = socket.gethostbyname(socket.gethostname())
        wanted += [name for name, address in addresses.items() if address == named and name != "lo"]
    routes = [line.split() for line in Path("/proc/net/route").read_text().splitlines()[1:]]
    wanted += [route[0] for route in sorted(routes, key=lambda route: int(route[1], 16) != 0)]  # the default first
    name = next((interface for interface in wanted if interface in addresses), "lo")
    return name, addresses.get(name, "127.0.0.1")


def close_unconnected_sockets() -> None:
    """Close each socket without a peer, such as a listener, because it could still be turned into a connection."""
    with Path(os.devnull).open("rb") as nothing:
        for descriptor in [int(path.name) for path in Path("/proc/self/fd").iterdir()]:
            with suppress(FileNotFoundError):  # that of the listing
                if stat.S_ISSOCK(Path(f"/proc/self/fd/{descriptor}").stat().st_mode) and not _may_stay(descriptor):
                    os.dup2(nothing.fileno(), descriptor)  # its owner will close this number later


def _may_stay(descriptor: int) -> bool:
    with socket.socket(fileno=os.dup(descriptor)) as found, suppress(OSError):
        return found.family == socket.AF_UNIX or bool(found.getpeername())
    return False
