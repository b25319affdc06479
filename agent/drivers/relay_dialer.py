"""Calls members that cannot be reached directly through another site (``agent.drivers.relay_server``).

TLS runs end to end, as on a direct connection. Relays are used for calls and blobs of jobs, where latency does
not matter; an inference request goes to another site instead.
"""

import asyncio
import contextlib
import socket
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import aiohttp

from agent.drivers.clock import monotonic_s
from agent.drivers.connection_pool import KnownConnections
from agent.drivers.relay_server import Port, RelayServer
from agent.drivers.splice import SplicedConnection, StreamLink, splice
from agent.drivers.tls_pinning import server_name, site_of
from agent.drivers.unreachable_reason import NotConnected
from agent.foundation.errors import AtollError, Unreachable
from agent.foundation.ids import SiteId, short
from agent.wire.membership_records import Endpoint

if TYPE_CHECKING:
    from aiohttp.client_proto import ResponseHandler
    from aiohttp.client_reqrep import ClientRequest
    from aiohttp.tracing import Trace

AT_ONCE: Final = 3
"""Relays that are tried at once; the first that connects is used."""
RELAYED_FOR_S: Final = 30.0
"""Time for which a relay is used at once after a failed direct connection."""
RELAYED_SITES_MAX: Final = 1024
CONNECT_SHARE: Final = 0.5
"""Share of a call's time-out for the direct connection."""

T = TypeVar("T")
OpenAt = Callable[[SiteId, Endpoint, SiteId, Port], Awaitable[SplicedConnection]]


class RelayContext(Protocol):
    """Information about the other members."""

    def relays(self, site: SiteId) -> Sequence[tuple[SiteId, Endpoint]]:
        """Return members that may be able to reach ``site``."""
        ...

    def is_closed(self, site: SiteId) -> bool:
        """Whether the member's record says that it cannot be called."""
        ...

    def where(self, site: SiteId) -> Endpoint | None:
        """Return the address of a live member, else None."""
        ...


class RelayClient:
    """Decides when a relay is used, and finds one."""

    def __init__(self, members: RelayContext, relay: RelayServer, open_at: OpenAt) -> None:
        """``relay``: this site's own; ``open_at`` opens a connection through another one."""
        self._members, self._relay, self._open_at = members, relay, open_at
        self._relayed_until: OrderedDict[SiteId, float] = OrderedDict()
        """Time until which no direct connection is tried."""

    async def either(
        self,
        site: SiteId,
        timeout_s: float,
        direct: Callable[[], Awaitable[T]],
        relayed: Callable[[float], Awaitable[T]],
    ) -> T:
        """Return the result of ``direct``, or of ``relayed`` if no connection is possible; that gets the time left."""
        end_s, failure = monotonic_s() + timeout_s, None
        if not self._members.is_closed(site) and monotonic_s() >= self._relayed_until.get(
            site, 0.0
        ):
            try:
                return await direct()
            except NotConnected as error:
                failure = error
        try:
            answer = await relayed(max(end_s - monotonic_s(), 0.1))
        except NotConnected as error:
            self._relayed_until.pop(site, None)
            raise failure or error from None
        if failure is not None:
            self._relayed_until[site] = monotonic_s() + RELAYED_FOR_S
            self._relayed_until.move_to_end(site)
            if len(self._relayed_until) > RELAYED_SITES_MAX:
                self._relayed_until.popitem(last=False)
        return answer

    def forget(self, site: SiteId) -> None:
        """Try the direct connection again, after the site's address has changed."""
        self._relayed_until.pop(site, None)

    async def open(self, site: SiteId, port: Port) -> SplicedConnection:
        """Open a connection to a port of ``site`` through the first relay that succeeds.

        Raises:
            Unreachable: no relay reaches it.
        """
        if self._relay.is_waiting(site):
            return await self._relay.open(site, port)
        candidates = self._members.relays(site)
        for start in range(0, len(candidates), AT_ONCE):
            group = candidates[start : start + AT_ONCE]
            link = await _first([self._open_at(*one, site, port) for one in group])
            if link is not None:
                return link
        raise Unreachable(f"no other site reaches {short(site)} either")


async def _first(opening: Sequence[Awaitable[SplicedConnection]]) -> SplicedConnection | None:
    """Return the first connection and cancel the others."""
    tasks = {asyncio.ensure_future(one) for one in opening}
    found: list[SplicedConnection] = []
    try:
        while tasks and not found:
            done, tasks = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                with contextlib.suppress(AtollError):
                    found.append(task.result())
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for spare in found[1:]:
        await spare.close()
    return found[0] if found else None


class RelayedPool(KnownConnections, aiohttp.BaseConnector):
    """aiohttp's pool for relayed connections; the URL contains the member and its port."""

    def __init__(
        self, open_: Callable[[SiteId, Port], Awaitable[SplicedConnection]], **options: Any
    ) -> None:
        """``options``: for ``aiohttp.BaseConnector``."""
        super().__init__(**options)
        self._open_link = open_
        self._splices: set[asyncio.Task[None]] = set()

    async def _create_connection(
        self,
        req: "ClientRequest",
        traces: "list[Trace]",  # noqa: ARG002 - aiohttp's signature
        timeout: aiohttp.ClientTimeout,  # noqa: ARG002, ASYNC109 - the same; the request's total holds
    ) -> "ResponseHandler":
        """Connect one end of a socket pair; the other end is spliced with the relayed connection."""
        assert not isinstance(req.ssl, aiohttp.Fingerprint), "a context compares more than that"
        port, _, name = (req.url.raw_host or "").partition(".")
        try:
            link = await self._open_link(site_of(name), "mesh" if port == "mesh" else "data")
        except AtollError as error:
            raise aiohttp.ClientConnectorError(req.connection_key, OSError(str(error))) from error
        near, far = socket.socketpair()
        try:
            streams = await asyncio.open_unix_connection(sock=far)
        except BaseException:
            near.close()
            far.close()
            raise
        task = asyncio.create_task(splice(link, StreamLink(*streams)))
        self._splices.add(task)
        task.add_done_callback(self._splices.discard)
        try:
            _, protocol = await asyncio.get_running_loop().create_unix_connection(
                self._factory, sock=near, ssl=req.ssl, server_hostname=name
            )
        except OSError as error:
            raise aiohttp.ClientConnectorError(req.connection_key, error) from error
        return protocol


def relayed_url(site: SiteId, port: Port) -> str:
    """Return the start of a URL for ``RelayedPool``."""
    return f"https://{port}.{server_name(site)}"
