"""Opens and keeps the multiplexed connections to other sites.

A connection comes from the pool of HTTP connections, which has dialed and verified it, and which still closes it after
a revocation, a move or the failure of its relay. A site of release 0.5 or earlier answers the upgrade with 404, and
gets its requests over HTTP.

There may be a few connections to one site; see ``serving.connection_lanes``.
"""

import asyncio
from functools import partial
from http import HTTPStatus
from typing import Final, NamedTuple

from agent.drivers.network import http_client
from agent.drivers.network.connection_pool import PooledConnection, SitePool
from agent.drivers.network.http_client import Server
from agent.drivers.network.multiplexed_connection import CallingConnection
from agent.drivers.system.clock import monotonic_s
from agent.foundation.ids import SiteId
from agent.logic.serving.connection_lanes import Destination
from agent.wire.multiplexed_frames import PATH, PROTOCOL

ASK_AGAIN_S: Final = 60.0
"""A site that has declined may have been upgraded by then."""

Key = tuple[Destination, int]
"""With the lane."""


class Multiplexed(NamedTuple):
    """An open connection, and how it was made."""

    connection: CallingConnection
    way: PooledConnection


class MultiplexedPool:
    """At most one usable connection for each ``Key``."""

    def __init__(self, pool: SitePool, body_bytes_max: int) -> None:
        """``body_bytes_max`` limits answers."""
        self._pool = pool
        self._body_bytes_max = body_bytes_max
        self._open: dict[Key, Multiplexed] = {}
        self._opening: dict[Key, asyncio.Task[Multiplexed | None]] = {}
        self._declined_at: dict[SiteId, float] = {}

    def find(self, key: Key) -> Multiplexed | None:
        """Return the connection, if it is open."""
        found = self._open.get(key)
        return found if found is not None and found.connection.is_usable else None

    def incoming_bytes(self, destination: Destination, lane: int) -> int:
        """Return what is missing of the answers that have begun to arrive on a connection."""
        found = self._open.get((destination, lane))
        return found.connection.incoming_bytes if found is not None else 0

    def has_declined(self, site: SiteId) -> bool:
        """Whether the site takes requests only over HTTP, as far as is known."""
        return site in self._declined_at

    def is_time_to_ask(self, site: SiteId) -> bool:
        """Whether a site that has declined should be asked again."""
        return monotonic_s() - self._declined_at[site] >= ASK_AGAIN_S

    def open(self, key: Key, server: Server, connect_timeout_s: float) -> "asyncio.Task[Multiplexed | None]":
        """Return the task that opens the connection. Callers share it, and must not cancel it.

        Its result is None if the site does not switch, and its errors are those of ``http_client.upgrade``.
        """
        if key not in self._opening:
            task = self._opening[key] = asyncio.create_task(self._upgrade(key, server, connect_timeout_s))
            task.add_done_callback(_ignore_failure)
        return self._opening[key]

    def forget(self, site: SiteId) -> None:
        """Forget a site that is no longer a member; it may come back with another release."""
        self._declined_at.pop(site, None)

    def retire(self) -> None:
        """Use new connections for all further requests."""
        for found in self._open.values():
            found.connection.retire()

    async def close(self) -> None:
        """Stop opening connections. The pool closes those that are open."""
        tasks = list(self._opening.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _upgrade(self, key: Key, server: Server, connect_timeout_s: float) -> Multiplexed | None:
        site = key[0][0]
        if site in self._declined_at:
            self._declined_at[site] = monotonic_s()
        on_silence = partial(self._pool.abort_idle, site)
        take_over = partial(CallingConnection, body_bytes_max=self._body_bytes_max, on_silence=on_silence)
        try:
            result = await http_client.upgrade(self._pool, server, PATH, PROTOCOL, take_over, connect_timeout_s)
        finally:
            del self._opening[key]
        if isinstance(result, int):
            # Any other status, such as a refusal or a shutdown, is also the answer to the request over HTTP.
            if result == HTTPStatus.NOT_FOUND:
                self._declined_at[site] = monotonic_s()
            return None
        self._declined_at.pop(site, None)
        self._open = {other: found for other, found in self._open.items() if found.connection.is_usable}
        opened = self._open[key] = Multiplexed(*result)
        return opened


def _ignore_failure(task: "asyncio.Task[Multiplexed | None]") -> None:
    """The requests that have waited for the connection may all have ended."""
    if not task.cancelled():
        task.exception()
