"""Connects to an engine through its Unix socket."""

import errno
import socket

from agent.features.model_servers.drivers.model_server_client import ModelServer, NoResponse, ServerConnection
from agent.foundation.errors import Unreachable

HANDOVER_S_MAX = 30.0
"""The sandbox answers at once, unless the machine stands still."""


class SocketServer(ModelServer):
    """A model server on a Unix socket, whose path is its ``address``."""

    __slots__ = ()

    @property
    def label(self) -> str:
        """As ``ModelServer.label``."""
        return self.url

    def connect(self, timeout_s: float | None = None) -> ServerConnection:
        """As ``ModelServer.connect``."""
        try:
            connected = self._open(timeout_s)
        except OSError as error:
            raise self.unreachable(error) from None
        return ServerConnection(self, connected, "localhost", 80)

    def _open(self, timeout_s: float | None) -> socket.socket:
        connected = socket.socket(socket.AF_UNIX)
        try:
            connected.settimeout(timeout_s)
            connected.connect(self.address)
        except OSError:
            connected.close()
            raise
        return connected

    def unreachable(self, error: Exception) -> Unreachable:
        """As ``ModelServer.unreachable``."""
        kind = NoResponse if isinstance(error, TimeoutError | BlockingIOError) else Unreachable
        return kind(
            f"{self.url.removeprefix('http://')} does not answer",
            why=(error.strerror if isinstance(error, OSError) else "") or type(error).__name__,
            mend="the site starts it again; ask again",
        )


class PortServer(SocketServer):
    """A model server on a port in its own network. The Unix socket is its sandbox's, which sends back a connection."""

    __slots__ = ()

    def _open(self, timeout_s: float | None) -> socket.socket:
        with super()._open(timeout_s or HANDOVER_S_MAX) as sandbox:
            _, descriptors, _, _ = socket.recv_fds(sandbox, 1, 1)
        if not descriptors:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "it does not listen")
        connected = socket.socket(fileno=descriptors[0])
        connected.set_inheritable(False)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connected.settimeout(timeout_s)
        return connected
