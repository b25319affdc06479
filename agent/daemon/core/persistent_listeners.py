"""The sockets at which applications are served over HTTP and gRPC. They stay open while the agent restarts.

Clients that connect meanwhile wait for some seconds instead of being refused. systemd keeps them for the next process,
and an agent that restarts itself passes them on (``restart``).

A site may go back to the previous release with these sockets open, and there the gRPC library opens a socket of its
own. So the kept gRPC socket can share its port (SO_REUSEPORT, socket(7)), and the kernel gives connections to it only
while no other socket listens there.
"""

import ctypes
import os
import socket
import struct
from typing import Final

from agent.config.sections.network import ListenSection
from agent.drivers.system.systemd import Notifier, kept_descriptors

HTTP, GRPC = "http", "grpc"
BACKLOG = 4096
"""All clients that a port can hold may connect at once."""
_ATTACH_REUSEPORT_CBPF: Final = 51
"""See asm-generic/socket.h; Python has no name for it."""
_RETURN_SECOND: Final = struct.pack("=HBBI", 0x06, 0, 0, 1)
"""``BPF_RET | BPF_K`` with 1: the number of the socket to use. If there is none with it, the kernel uses the others."""


def taken_over(listen: ListenSection) -> dict[str, socket.socket]:
    """Return the sockets of the previous agent process, by name, without those whose address was changed."""
    taken = {}
    for name, descriptor in kept_descriptors(os.environ):
        found = socket.socket(fileno=descriptor)
        if name not in taken and found.getsockname() == _address(listen, name)[1]:
            taken[name] = found
            continue
        # This also closes systemd's copy, which would otherwise keep the port in use.
        found.shutdown(socket.SHUT_RDWR)
        found.close()
    return taken


def opened(listen: ListenSection, notifier: Notifier, name: str) -> socket.socket | None:
    """Open a socket, and have systemd keep it if systemd runs the agent; None if the gateway is to open its own.

    Raises:
        OSError: the address cannot be bound.
    """
    family, address = _address(listen, name)
    if address is None:
        return None
    listening = socket.socket(family, socket.SOCK_STREAM)
    try:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            # Accept IPv4 too where the gateway, or the previous release's gRPC library, would.
            is_one_family = listen.http_certificate is None or listen.http_host != "::"
            is_one_family = is_one_family and name == HTTP
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, is_one_family)
        if name == GRPC:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            code = ctypes.create_string_buffer(_RETURN_SECOND, len(_RETURN_SECOND))
            program = struct.pack("HP", 1, ctypes.addressof(code))
            listening.setsockopt(socket.SOL_SOCKET, _ATTACH_REUSEPORT_CBPF, program)
        listening.bind(address)
        listening.listen(BACKLOG)
    except OSError:
        listening.close()
        raise
    notifier.keep(name, listening.fileno())
    return listening


def _address(listen: ListenSection, name: str) -> tuple[int, tuple[object, ...] | None]:
    """Family and address to bind; no address if there is no such port, or the host's name has several addresses."""
    port = {HTTP: listen.http_port, GRPC: listen.grpc_port}.get(name, 0)
    found = socket.getaddrinfo(listen.http_host, port, type=socket.SOCK_STREAM)
    family, address = found[0][0], found[0][4]
    if not port or len(found) > 1:
        return family, None
    if name == GRPC and family == socket.AF_INET and _has_ipv6():
        # As the library does.
        host = "::" if address[0] == "0.0.0.0" else f"::ffff:{address[0]}"  # noqa: S104 - compared
        return socket.AF_INET6, (host, port, 0, 0)
    return family, address


def _has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True
