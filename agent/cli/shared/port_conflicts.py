"""Which addresses a site will listen at, and whether something else holds one."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace

from agent.config.announced_addresses import plan_addresses
from agent.config.sections.network import ListenSection
from agent.config.settings import SiteSettings
from agent.drivers.network.privileged_ports import NEEDED

MEND = "`ss -lntup` shows who holds a port; choose other ports or addresses in [listen]"


@dataclass(frozen=True, slots=True)
class ListenAddress:
    """One socket that the site will open."""

    host: str
    port: int
    kind: socket.SocketKind
    purpose: str

    def __str__(self) -> str:
        """As people write it: ``127.0.0.1:7411/udp``."""
        return f"{self.host}:{self.port}{'/udp' if self.kind == socket.SOCK_DGRAM else ''}"


def listened(settings: SiteSettings) -> Iterator[ListenAddress]:
    """Every socket of the settings."""
    listen = settings.listen
    stream = socket.SOCK_STREAM
    yield ListenAddress(listen.http_host, listen.http_port, stream, "applications")
    for port, purpose in ((listen.metrics_port, "metrics"), (listen.grpc_port, "gRPC")):
        if port:
            yield ListenAddress(listen.http_host, port, stream, purpose)
    binds = plan_addresses(settings).own().binds if settings.network.inbound else ()
    for port, kind, purpose in (
        (listen.mesh_port, stream, "mesh control"),
        (listen.mesh_port, socket.SOCK_DGRAM, "gossip"),
        (listen.data_port, stream, "mesh data"),
    ):
        for host in binds:
            yield ListenAddress(host, port, kind, purpose)


def troubles(settings: SiteSettings, *, is_privileged: bool = False) -> list[str]:
    """What keeps the site from listening; each socket is opened once and closed again.

    ``is_privileged``: the agent may open ports below 1024, even if this process may not.
    """
    return _try_all(listened(settings), is_privileged=is_privileged)


def _try_all(listeners: Iterator[ListenAddress], *, is_privileged: bool) -> list[str]:
    found = []
    with ExitStack() as stack:
        for listener in listeners:
            try:
                stack.enter_context(_bound(listener))
            except PermissionError as error:
                if not is_privileged:
                    found.append(f"{listener.purpose} {listener.host}:{listener.port}: {error.strerror} ({NEEDED})")
            except OSError as error:
                found.append(f"{listener.purpose} {listener.host}:{listener.port}: {error.strerror or error}")
    return found


def mesh_troubles(host: str, mesh_port: int, data_port: int) -> list[str]:
    """As ``troubles``, only for the ports at which a site with this ``mesh_host`` meets others."""
    listen = ListenSection(mesh_host=host, mesh_port=mesh_port, data_port=data_port)
    sockets = listened(replace(SiteSettings(), listen=listen))
    return _try_all((listener for listener in sockets if listener.port in (mesh_port, data_port)), is_privileged=False)


def _bound(one: ListenAddress) -> socket.socket:
    family, _, _, _, address = socket.getaddrinfo(one.host, one.port, type=one.kind)[0]
    found = socket.socket(family, one.kind)
    try:
        if family == socket.AF_INET6:
            found.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if one.kind == socket.SOCK_STREAM:
            found.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        found.bind(address)
    except OSError:
        found.close()
        raise
    return found
