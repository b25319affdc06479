"""Checks at start that every address and port of this site can be used, so that an error is one clear line.

The gateway is a process of its own and could only fail and be restarted, so its ports are tried
here too.
"""

import errno
import socket
from collections.abc import Collection, Sequence
from contextlib import ExitStack

from agent.config.sections.network import ListenSection
from agent.drivers.network.gateway_certificate import ServedCertificate
from agent.drivers.network.privileged_ports import NEEDED
from agent.foundation.errors import ConfigError


def host_port(host: str, port: int) -> str:
    """``host:port`` as written in URLs."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def require_certificate(listen: ListenSection) -> None:
    """Check the certificate for applications, if there is one.

    Raises:
        ConfigError: it cannot be used.
    """
    if listen.http_certificate is not None and listen.http_key is not None:
        ServedCertificate(listen.http_certificate, listen.http_key)


def require_free(
    listen: ListenSection, mesh_hosts: Sequence[str], kept: Collection[str] = (), held: Collection[int] = ()
) -> None:
    """Check that every port of this site can be bound.

    ``kept``: names of sockets that are open already (``persistent_listeners``). ``held``: ports that this site is about
    to give up.

    Raises:
        ConfigError: names each that cannot, with its setting.
    """
    mesh = (
        (listen.mesh_port, socket.SOCK_DGRAM, "gossip", "mesh_port"),
        (listen.mesh_port, socket.SOCK_STREAM, "members", "mesh_port"),
        (listen.data_port, socket.SOCK_STREAM, "members' data", "data_port"),
    )
    wanted = [(host, *listener) for listener in mesh for host in mesh_hosts]
    for port, purpose, name in (
        (listen.http_port, "applications", "http"),
        (listen.grpc_port, "gRPC", "grpc"),
        (listen.metrics_port, "metrics", "metrics"),
    ):
        if name not in kept and (port or name == "http"):
            wanted.append((listen.http_host, port, socket.SOCK_STREAM, purpose, f"{name}_port"))
    troubles: list[tuple[str, str, str]] = []
    for host, port, kind, purpose, key in wanted:
        try:
            _bind(host, port, kind)
        except OSError as error:
            if error.errno == errno.EADDRINUSE and port in held:
                continue
            what = "UDP" if kind == socket.SOCK_DGRAM else "TCP"
            where = f"{host_port(host, port)} ({what}) for {purpose}"
            hint = f" ({NEEDED})" if isinstance(error, PermissionError) else ""
            troubles.append((where, f"{error.strerror or error}{hint}", key))
    if troubles:
        keys = ", ".join(dict.fromkeys(key for _, _, key in troubles))
        raise ConfigError(
            "cannot listen at " + ", ".join(where for where, _, _ in troubles),
            why=", ".join(dict.fromkeys(why for _, why, _ in troubles)),
            mend=f"stop what holds the port (ss -lntup shows it), or change [listen] {keys}",
        )


def _bind(host: str, port: int, kind: socket.SocketKind) -> None:
    family, _, _, _, address = socket.getaddrinfo(host, port, type=kind)[0]
    with ExitStack() as stack:
        probe = stack.enter_context(socket.socket(family, kind))
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if kind == socket.SOCK_STREAM:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(address)
        if kind == socket.SOCK_STREAM:
            probe.listen(1)  # SO_REUSEADDR lets a second socket bind, but not listen
