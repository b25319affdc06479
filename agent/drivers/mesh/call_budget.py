"""Keeps calls from costing a slow site more CPU time than they cost a fast site.

A new connection takes both sites about twenty times the CPU time of a call. HTTP/1.1 can only give up a request by
closing its connection, and a request that finds all connections busy makes another. Without limits, a site that is
short of CPU would therefore get a handshake with each call, and stay short of CPU.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakValueDictionary

import aiohttp

from agent.drivers.network import tcp_connect
from agent.drivers.network.connection_pool import BEFORE_SENDING, PooledConnection, SitePool
from agent.drivers.system.link_timeouts import link_timeout
from agent.drivers.system.shielding import shield

if TYPE_CHECKING:
    from aiohttp.client_reqrep import ClientRequest
    from aiohttp.connector import Connection
    from aiohttp.tracing import Trace

HANDSHAKES_PER_SITE_MAX: Final = 4
"""Connections being made to one site. Further calls wait, and usually get a connection that has become free."""
LATE_PER_SITE_MAX: Final = 8
"""Abandoned requests to one site that may still finish; the connections of further such requests are closed."""
LATE_S: Final = 30.0
"""Time that an abandoned request has to finish."""

T = TypeVar("T")


class CallPool(SitePool):
    """The control process's pool: it makes few connections at a time, and seldom probes the idle ones."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        """As ``SitePool``."""
        super().__init__(*arguments, **options)
        self._handshakes = WeakValueDictionary[Hashable, asyncio.Semaphore]()

    async def connect(
        self,
        req: "ClientRequest",
        traces: "list[Trace]",
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109 - aiohttp's signature
    ) -> "Connection":
        """As in aiohttp."""
        key = req.connection_key
        if self._conns.get(key):
            connection = await super().connect(req, traces, timeout)
        else:
            async with self._handshakes.setdefault(key, asyncio.Semaphore(HANDSHAKES_PER_SITE_MAX)):
                connection = await super().connect(req, traces, timeout)
        probe_after = partial(tcp_connect.set_keepalive, connection.transport)
        probe_after(tcp_connect.KEEPALIVE_AFTER_S)
        connection.add_callback(partial(probe_after, tcp_connect.IDLE_KEEPALIVE_AFTER_S))
        return connection


class LateRequests:
    """Lets requests that were given up come to their end, so that their connections can be used again."""

    def __init__(self) -> None:
        self._late: set[asyncio.Task[Any]] = set()
        self._counts = Counter[Hashable]()

    async def run(
        self,
        site: Hashable,
        request: Callable[[], Awaitable[T]],
        timeout_s: float,
        round_trip_s: float = 0.0,
        limit: Callable[[float, float], AbstractAsyncContextManager[object]] = link_timeout,
    ) -> T:
        """Return the result of a request through a ``CallPool``. One that is given up before it is sent is never sent.

        Raises:
            TimeoutError: after ``timeout_s``; see ``limit``.
        """
        is_wanted = True

        async def require_wanted(_: PooledConnection | None) -> None:
            if not is_wanted:
                raise TimeoutError

        async def guarded() -> T:
            BEFORE_SENDING.set(require_wanted)
            return await request()

        async with limit(timeout_s, round_trip_s):
            task = asyncio.create_task(guarded())
            try:
                return await shield(task)
            finally:
                is_wanted = False
                if not task.done():
                    self._let_end(site, task)

    def _let_end(self, site: Hashable, task: "asyncio.Task[Any]") -> None:
        wait_s = LATE_S if self._counts[site] < LATE_PER_SITE_MAX else 0.0
        timer = asyncio.get_running_loop().call_later(wait_s, task.cancel)
        self._late.add(task)
        self._counts[site] += 1

        def ended(_: object) -> None:
            timer.cancel()
            self._late.remove(task)
            self._counts[site] -= 1
            if not self._counts[site]:
                del self._counts[site]
            if not task.cancelled():
                task.exception()  # nobody waits for it

        task.add_done_callback(ended)

    async def close(self) -> None:
        """End all abandoned requests."""
        for task in self._late:
            task.cancel()
        await asyncio.gather(*self._late, return_exceptions=True)
