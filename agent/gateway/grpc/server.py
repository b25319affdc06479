"""The gRPC port. The library and the service are loaded when the first client connects.

They take 14 MiB and ten threads, which a site whose applications all use HTTP never needs.
"""

import asyncio
import secrets
import socket
from typing import TYPE_CHECKING

from agent.drivers.network.gateway_certificate import ServedCertificate
from agent.foundation.errors import ConfigError
from agent.gateway.core.shared_state import SiteState
from agent.gateway.grpc.client_proxy import CONNECTIONS_MAX, ClientProxy
from agent.gateway.requests.authorization import Authorizer
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.metadata import ServerMetadata
from agent.gateway.requests.model_repository import Repository
from agent.gateway.rest.http_listeners import Port, listen

if TYPE_CHECKING:
    from agent.gateway.grpc.service import GrpcService


class GrpcServer:
    """The listening port, and the service behind it."""

    def __init__(
        self,
        state: SiteState,
        authorizer: Authorizer,
        inference: InferenceHandler,
        server_metadata: ServerMetadata,
        repository: Repository,
    ) -> None:
        """Needs a running loop."""
        self._parts = state, authorizer, inference, server_metadata, repository
        self._name = f"atoll-grpc-{secrets.token_hex(16)}"
        self._connections = ClientProxy(self._name, state.shutdown, self._start_service)
        self._service: GrpcService | None = None
        self._starting = asyncio.Lock()
        self._is_closed = False
        self._listening: Port | None = None
        self.port = 0

    async def open(
        self, host: str, port: int, certificate: ServedCertificate | None = None, kept: socket.socket | None = None
    ) -> None:
        """Listen; over TLS if there is a ``certificate``.

        ``kept``: the socket, if it is open already; then calls are answered after ``start``.

        Raises:
            ConfigError: the address cannot be bound.
        """
        context = None if certificate is None else certificate.grpc_context
        try:
            self._listening = Port(await listen(self._connections.accept, host, port, context, kept, CONNECTIONS_MAX))
        except OSError:
            await self.close()
            where = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            raise ConfigError(
                f"cannot listen for gRPC at {where}",
                why="the port is taken, or the address is not this machine's",
                mend="choose another [listen] grpc_port, or 0 for no gRPC",
            ) from None
        self.port = self._listening.port

    async def start(self) -> None:
        """Accept the clients that wait at the kept socket."""
        assert self._listening is not None, "opened before"
        await self._listening.start()

    def leave_connections(self) -> None:
        """Send the clients to the next gateway; their calls in progress, and those on their way, are answered here."""
        assert self._listening is not None, "opened before"
        self._listening.leave_connections()
        self._connections.leave_connections()

    async def close(self) -> None:
        """Stop accepting calls, and end those that still run."""
        if self._listening is not None:
            await self._listening.close()
        async with self._starting:
            self._is_closed = True
        if self._service is not None:
            await self._service.stop()
        await self._connections.close()

    async def _start_service(self) -> None:
        """Return when the service listens, unless the port has closed."""
        async with self._starting:
            if self._service is not None or self._is_closed:
                return
            # In a thread, so that requests over HTTP go on meanwhile.
            service_class = await asyncio.to_thread(_import_service)
            service = service_class(self._connections, *self._parts)
            await service.start(self._name)
            self._service = service


def _import_service() -> "type[GrpcService]":
    from agent.gateway.grpc.service import GrpcService  # noqa: PLC0415 - see the module's docstring

    return GrpcService
