"""Keeps connections to model servers for the next request, because connecting takes a third of a short one's CPU."""

import threading
import time
from typing import Final

from agent.features.model_servers.drivers.model_server_client import ModelServer, ServerConnection

REUSE_S: Final = 1.0
"""Only a connection that is younger gets another request. No common server closes an idle one so soon, and changes of
DNS or behind a load balancer still take effect."""


class IdleConnections:
    """The connections without a request, never more than there were requests at once; any thread may call it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._idle: dict[ModelServer, list[ServerConnection]] = {}

    def __bool__(self) -> bool:
        """Whether ``close_old`` has to be called again."""
        return bool(self._idle)

    def take(self, server: ModelServer) -> ServerConnection:
        """Return a connection for one request, which the caller closes; errors as for ``ModelServer.connect``."""
        while True:
            with self._lock:
                connections = self._idle.get(server)
                if not connections:
                    break
                connection = connections.pop()
            if _is_young(connection) and connection.is_silent():
                return connection
            connection.close()
        return server.connect()

    def keep(self, server: ModelServer, connection: ServerConnection) -> None:
        """Keep the socket of a request that is answered, if it can take another."""
        if _is_young(connection) and (kept := connection.detach()) is not None:
            with self._lock:
                self._idle.setdefault(server, []).append(kept)

    def close_old(self) -> None:
        """Close the connections that will get no more requests."""
        with self._lock:
            former = self._idle
            self._idle = {}
            for server, connections in former.items():
                for connection in connections:
                    if _is_young(connection):
                        self._idle.setdefault(server, []).append(connection)
                    else:
                        connection.close()


def _is_young(connection: ServerConnection) -> bool:
    return time.monotonic() - connection.opened_at < REUSE_S
