"""Hands streams of blobs to the gateway's transfer process, paces them, and ends those that may not go on."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from aiohttp import web

from agent.drivers.network.tls_detach import accept_detach
from agent.drivers.system.shielding import shield
from agent.drivers.transfer.transfer_process import STREAMS_MAX, Stream, TransferProcess
from agent.foundation.errors import AtollError, Busy
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.wire.internal.transfers import BasesAsked, BasesGranted, StartSending, StreamedBlob, TurnGranted

STREAMS_PER_SITE_MAX: Final = STREAMS_MAX // 4
REVIEW_S: Final = 0.1
"""How often each stream is checked against revocations, residencies and the blobs in use."""
IDLE_S: Final = 120.0
"""A stream ends if it has sent no byte for so long. A receiver closes an idle one much sooner."""

_log = logging.getLogger("gateway")


class StreamTerms(Struct):
    """Who gets a stream, and on which conditions."""

    site: SiteId
    is_relayed: bool
    require_allowed: Callable[[], object]
    """Raises an ``AtollError`` if the site may not have the blob any more."""
    take_turn: Callable[[int], Awaitable[int]]
    """Waits until some of so many bytes may go, and returns ``TurnGranted.bytes``; raises as ``require_allowed``."""
    grant_bases: Callable[[Sequence[bytes]], Awaitable[BasesGranted]]
    """Decides which of the site's bases the stream may use; ``require_allowed`` then covers those too."""


class SentStreams:
    """The streams that this site sends."""

    def __init__(self, identity_dir: str) -> None:
        self._identity_dir = identity_dir
        self._process = TransferProcess()
        self._tasks: dict[asyncio.Task[None], StreamTerms] = {}

    async def serve(self, request: web.Request, blob: StreamedBlob, terms: StreamTerms) -> None:
        """Take the request's connection for a stream. The handler's own response then goes nowhere.

        Raises:
            Busy: there are too many streams, or the transfer process does not start.
        """
        if sum(other.site == terms.site for other in self._tasks.values()) >= STREAMS_PER_SITE_MAX:
            raise Busy("too many streams of blobs", why=f"the limit is {STREAMS_PER_SITE_MAX} for one site")
        # The stream has a task of its own, because the handler is cancelled when it loses its connection.
        task = asyncio.create_task(self._run(request, blob, terms))
        self._tasks[task] = terms
        task.add_done_callback(self._forget)
        await shield(task)

    def close_relayed(self) -> None:
        """End the streams that pass a relay."""
        for task, terms in self._tasks.items():
            if terms.is_relayed:
                task.cancel()

    def _forget(self, task: "asyncio.Task[None]") -> None:
        del self._tasks[task]
        if not task.cancelled() and not isinstance(error := task.exception(), Busy | None):
            _log.error("a stream of a blob has failed", exc_info=error)

    async def _run(self, request: web.Request, blob: StreamedBlob, terms: StreamTerms) -> None:
        with self._process.place():
            await self._process.wait_until_ready()
            try:
                with await accept_detach(request) as connection:
                    start = StartSending(self._identity_dir, terms.site, blob)
                    await self._follow(self._process.start_stream(start, connection), terms)
            except (AtollError, OSError) as error:
                _log.debug("the stream of blob %s to %s has ended: %r", short(blob.digest), short(terms.site), error)

    async def _follow(self, stream: Stream, terms: StreamTerms) -> None:
        reviewing = asyncio.create_task(_review(stream, terms))
        try:
            while True:
                asked = await _next_question(stream)
                if isinstance(asked, BasesAsked):
                    stream.post(await terms.grant_bases(asked.bases))
                else:
                    stream.post(TurnGranted(await terms.take_turn(asked.bytes)))
        finally:
            reviewing.cancel()
            await stream.close()


async def _next_question(stream: Stream) -> Any:
    """Raises ``TimeoutError`` if the stream is idle, but not while one chunk takes that long."""
    while True:
        delivered_bytes = stream.delivered_bytes
        try:
            async with asyncio.timeout(IDLE_S):
                return await stream.receive()
        except TimeoutError:
            if stream.delivered_bytes == delivered_bytes:
                raise


async def _review(stream: Stream, terms: StreamTerms) -> None:
    """A stream whose link is full asks for no turn, and must end all the same."""
    with contextlib.suppress(AtollError):
        while True:
            await asyncio.sleep(REVIEW_S)
            terms.require_allowed()
    stream.abort("it may not go on")
