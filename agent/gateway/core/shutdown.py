"""Graceful shutdown: requests in progress are answered, new ones are refused.

When the control process stops the site, the gateway accepts requests for another ``LATE_S``, as some may have been sent
before and not been read yet. Then new requests get 503 with ``Retry-After``, so that clients and other sites try
elsewhere. Requests that are not answered within the time that the control process allows get 503 as well, and the log
says how many.

Both HTTP and gRPC requests are counted here.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field

from aiohttp import web
from aiohttp.hdrs import CONNECTION

from agent.foundation.errors import Busy

LATE_S = 0.25
"""Requests that were sent before the site was told to stop arrive within this time, also over a slow link."""
SEND_ERROR_S = 0.5
"""Time for sending the errors of requests that are cut off."""
RETRY_AFTER_S = 5.0
"""A site that restarts is back after a few seconds."""
HEALTH = "/v2/health/"

_log = logging.getLogger("gateway")


class Shutdown:
    """The gateway's requests in progress, and whether it accepts new ones."""

    def __init__(self) -> None:
        self.refusing = asyncio.Event()
        """Set when new requests are refused."""
        self._begun = asyncio.Event()
        self._is_begun = False
        """The same as a plain value, which every request reads."""
        self._within_s = 0.0
        self._is_followed = False
        """Whether another gateway starts at once.

        Then no request is refused: each connection ends after its next answer, and new ones wait for that gateway.
        """
        self.leave_connections: list[Callable[[], None]] = []
        """Called to stop accepting connections of applications, which then wait for the next gateway."""
        self._time_is_up = asyncio.Event()
        """Set when the time for answering is over."""
        self._under_way: dict[asyncio.Task[object], int] = {}
        """Tasks that answer requests, with the number of nested ``request`` blocks."""
        self._none_left = asyncio.Event()

    @property
    def is_begun(self) -> bool:
        """Whether the site is stopping."""
        return self._is_begun

    def begin(self, within_s: float, *, is_followed: bool = False) -> None:
        """Stop the site; requests in progress have ``within_s`` more seconds.

        ``is_followed``: another gateway starts at once (``StopServing``).
        """
        self._within_s, self._is_followed = within_s, is_followed
        if is_followed:
            for leave in self.leave_connections:
                leave()
        self._is_begun = True
        self._begun.set()

    def request(self, *, has_begun: bool = False) -> AbstractContextManager[None]:
        """Count the current task as answering a request while it runs this block.

        ``has_begun``: the request arrived before the site was told to stop, and has waited since.

        Raises:
            Busy: the site is stopping, and the request came too late or was not answered in time.
        """
        return _Request(self, has_begun)

    def enter(self, *, has_begun: bool) -> asyncio.Task[object]:
        """Begin the block of ``request``; return the task for ``leave``."""
        if self.refusing.is_set() and (self._time_is_up.is_set() or not (has_begun or self._is_followed)):
            raise self.refusal()
        task = asyncio.current_task()
        assert task is not None, "called in a coroutine"
        self._under_way[task] = self._under_way.get(task, 0) + 1
        return task

    def leave(self, task: asyncio.Task[object], error: BaseException | None) -> None:
        """End the block of ``request``, which has raised ``error``."""
        if blocks := self._under_way.pop(task) - 1:
            self._under_way[task] = blocks
        elif self._is_begun and not self._under_way:
            self._none_left.set()
        if isinstance(error, asyncio.CancelledError) and self._time_is_up.is_set() and task.cancelling():
            task.uncancel()
            raise self.refusal("the request was not answered in the time left") from None

    async def run(self) -> None:
        """Return when the site stops and every request in progress is answered or cut off."""
        await self._begun.wait()
        loop, within_s = asyncio.get_running_loop(), self._within_s
        until = loop.time() + within_s
        await asyncio.sleep(min(LATE_S, within_s))
        self.refusing.set()
        if await self._wait_until_idle(until - loop.time()):
            return
        _log.warning(
            "the site stops: %d requests were not answered within %g s and are cut off", len(self._under_way), within_s
        )
        self._time_is_up.set()
        for task in tuple(self._under_way):
            task.cancel()
        await self._wait_until_idle(SEND_ERROR_S)

    async def _wait_until_idle(self, within_s: float) -> bool:
        try:
            async with asyncio.timeout(max(within_s, 0.0)):
                while self._under_way:
                    self._none_left.clear()
                    await self._none_left.wait()
        except TimeoutError:
            return False
        return True

    def close_after(self, response: web.StreamResponse) -> None:
        """Close the connection after this response if the site is stopping."""
        if self._is_begun:
            response.force_close()
            response.headers[CONNECTION] = "close"

    @staticmethod
    def refusal(why: str = "") -> Busy:
        """Return the error for a request that comes too late."""
        return Busy(
            "the site is stopping",
            why=why,
            mend="ask another site, or this one again when it is back",
            retry_after_s=RETRY_AFTER_S,
        )


@dataclass(slots=True)
class _Request:
    """The context manager of ``Shutdown.request``; a class, because a generator's overhead would exceed its work."""

    shutdown: Shutdown
    has_begun: bool
    task: asyncio.Task[object] = field(init=False)

    def __enter__(self) -> None:
        self.task = self.shutdown.enter(has_begun=self.has_begun)

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self.shutdown.leave(self.task, error)
