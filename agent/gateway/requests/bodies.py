"""Reads request bodies, with limits on their size, duration and total memory."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Protocol

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.link_timeouts import kernel_round_trip_s
from agent.foundation.errors import Busy, UsageError
from agent.foundation.link_limits import link_limit_s
from agent.gateway.core.fair_slots import add_count
from agent.gateway.requests.body_heap import BodyHeap
from agent.logic.serving.error_responses import TooLarge, TooSlow, UnknownEncoding
from agent.wire.multiplexed_frames import INLINE_BYTES_MAX, Data

BODY_TIMEOUT_S = 10.0
"""After this time, a body must have arrived at ``BODY_BYTES_PER_S_MIN`` or faster."""
BODY_BYTES_PER_S_MIN = 128 << 10
"""1 Mbit/s; slower clients are refused."""
ENCODINGS = ("identity", "gzip", "deflate")
"""The encodings that clients of the protocol send."""
BODIES_AT_ONCE = 4
"""Bodies of the largest allowed size that may be in memory at once."""
BODIES_OF_ONE = 3
"""How many of these one application may have, so that there is always memory for the requests of others."""
PROMISE_AFTER = 1 / 8
"""Memory is kept for the rest of a body once this part has arrived. A client that only announces a size gets none."""


PAUSED: web.RequestKey[bool] = web.RequestKey("paused", bool)
"""True while reading the body is paused for lack of memory."""
READ_BYTES = 256 << 10
"""The most that one read from a connection returns (uvloop's buffer)."""


class MultiplexedBody(Protocol):
    """The body of a request on a multiplexed connection."""

    size: int
    """Announced with the request."""

    @property
    def has_data(self) -> bool:
        """Whether ``take`` has something to return."""

    def take(self) -> Iterable[Data]:
        """Return what has arrived, and let the sender go on."""

    async def wait(self) -> None:
        """Return when more has arrived, or raise ``TooSlow``."""


@dataclass(slots=True, eq=False)
class _Reading:
    """The reading of one body, as the context manager of ``BodyReader.body``.

    It is a class because an asynchronous generator's overhead would exceed the time to read a small body.
    """

    reader: "BodyReader"
    source: web.Request | MultiplexedBody
    application: str
    bytes_max: int
    deadline: float | None
    chunks: list[Data] = field(default_factory=list)
    size: int = 0
    promised: int = 0
    """Memory that is kept for the rest of the body."""
    room: asyncio.Future[None] | None = None
    """Done when there is memory for more; None if reading is not paused."""

    async def __aenter__(self) -> bytes:
        try:
            return await self.reader.read(self)
        except BaseException:
            self.reader.release(self)
            raise

    async def __aexit__(self, *_: object) -> None:
        self.reader.release(self)


class BodyReader:
    """Reads bodies, and pauses when they take too much memory together.

    A paused client waits as it would for a slow network. If incomplete bodies alone fill the memory, the one that began
    first continues, so that they do not all wait for each other. When memory gets short, a body continues only if its
    application has room for the rest of it and of those before it. Otherwise a burst would fill the memory with halves.
    """

    def __init__(self, bytes_max: int) -> None:
        """``bytes_max`` limits a single body, after decompression."""
        self.bytes_max = bytes_max
        self._held = 0
        self._held_by: dict[str, int] = {}
        """By application, including what is promised."""
        self._complete: dict[str, int] = {}
        """Complete bodies in memory, by application. Their requests will end and free the memory."""
        self._reading: dict[_Reading, None] = {}
        """Incomplete bodies, in the order in which they began."""
        self._paused = 0
        """How many of them are paused."""
        self._heap = BodyHeap()

    def body(
        self, request: web.Request, application: str, bytes_max: int | None = None, deadline: float | None = None
    ) -> AbstractAsyncContextManager[bytes]:
        """Read the whole body, decompressed; its memory counts until the block ends.

        Args:
            request: the request.
            application: the application that sent it.
            bytes_max: a lower limit than that for all bodies.
            deadline: end of waiting for memory, monotonic seconds; None means ``BODY_TIMEOUT_S`` from now.

        Raises:
            TooLarge: the body has more than ``bytes_max``, by its header or as received.
            TooSlow: it arrives slower than ``BODY_BYTES_PER_S_MIN``.
            UnknownEncoding: its compression is not in ``ENCODINGS``.
            UsageError: it is incomplete or cannot be decompressed.
            Busy: other bodies fill the memory until ``deadline``.
        """
        bytes_max = self.bytes_max if bytes_max is None else bytes_max
        encoding = request.headers.get("Content-Encoding", "identity").lower()
        if encoding not in ENCODINGS:
            raise UnknownEncoding(
                f"Content-Encoding {encoding!r:.40} is not supported", why=f"supported are {', '.join(ENCODINGS)}"
            )
        if (request.content_length or 0) > bytes_max:
            raise self._too_large(bytes_max)
        return _Reading(self, request, application, bytes_max, deadline)

    def multiplexed_body(
        self, body: MultiplexedBody, application: str, deadline: float
    ) -> AbstractAsyncContextManager[bytes]:
        """As ``body``, for a request on a multiplexed connection."""
        if body.size > self.bytes_max:
            raise self._too_large(self.bytes_max)
        return _Reading(self, body, application, self.bytes_max, deadline)

    async def read(self, reading: _Reading) -> bytes:
        """Begin the block of ``body``; ``release`` must follow, also after an error."""
        source = reading.source
        self._reading[reading] = None
        # What has arrived completely is taken at once, but a large body only if there is memory for it.
        if not isinstance(source, web.Request):
            await self._read_multiplexed(source, reading)
        elif (content := source.content).is_eof() and (content.total_bytes <= READ_BYTES or self._has_room(reading)):
            self._take(reading, content.read_nowait())
        else:
            await self._read(source, reading)
        del self._reading[reading]
        add_count(self._complete, reading.application, 1)
        self._make_room()
        if reading.size > READ_BYTES:
            self._heap.keep()
        # Else the body would be in memory twice while the request waits.
        chunks, reading.chunks = reading.chunks, []
        return b"".join(chunks)  # a single ``bytes`` is not copied

    def release(self, reading: _Reading) -> None:
        """End the block of ``body``."""
        self._held -= reading.size
        add_count(self._held_by, reading.application, -reading.size - reading.promised)
        if reading in self._reading:
            del self._reading[reading]
        else:
            add_count(self._complete, reading.application, -1)
        self._make_room()

    async def _read_multiplexed(self, body: MultiplexedBody, reading: _Reading) -> None:
        while reading.size < body.size:
            if not body.has_data:
                await body.wait()
            if body.size > INLINE_BYTES_MAX:  # until there is memory, the stream's window holds the sender back
                await self._wait_for_room(reading, reading.deadline or 0.0)
                self._promise(reading, body.size)
            for chunk in body.take():
                self._take(reading, chunk)

    async def _read(self, request: web.Request, reading: _Reading) -> None:
        content, begun = request.content, monotonic_s()
        deadline = begun + BODY_TIMEOUT_S if reading.deadline is None else reading.deadline
        try:
            while not content.at_eof() or content.exception():
                if request.content_length and content.total_bytes > reading.size and self._has_plenty_of_room():
                    self._take(reading, (await content.readchunk())[0])  # it has arrived, so it needs no timer
                    continue
                connection = request.transport.get_extra_info("socket") if request.transport else None
                start_s = link_limit_s(BODY_TIMEOUT_S, kernel_round_trip_s(connection))
                late_s = begun + start_s + reading.size / BODY_BYTES_PER_S_MIN
                async with asyncio.timeout(late_s - monotonic_s()):
                    if self._has_plenty_of_room():
                        # ``readany`` joins what has arrived: a needless copy, unless a client chose tiny chunks.
                        chunk = (await content.readchunk())[0] if request.content_length else await content.readany()
                    else:  # the rest stays in the connection's buffer until there is memory
                        chunk = await content.read(1)
                self._take(reading, chunk)
                if len(chunk) == 1:
                    request[PAUSED] = True
                    try:
                        begun += await self._wait_for_room(reading, deadline)
                    finally:
                        request[PAUSED] = False
                    self._promise(reading, request.content_length or 0)
                    self._take(reading, content.read_nowait())
        except TimeoutError:
            raise too_slow(reading.size, monotonic_s() - begun) from None
        except (web.RequestPayloadError, HttpProcessingError) as error:
            raise UsageError("the body cannot be read", why=_text(error)) from None
        except RuntimeError as error:  # aiohttp raises it if the connection is closed already
            raise UsageError("the body breaks off", why=str(error)) from None

    def _take(self, reading: _Reading, chunk: Data) -> None:
        reading.chunks.append(chunk)
        reading.size += len(chunk)
        self._held += len(chunk)
        kept = min(reading.promised, len(chunk))
        reading.promised -= kept
        add_count(self._held_by, reading.application, len(chunk) - kept)
        if reading.size > reading.bytes_max:
            raise self._too_large(reading.bytes_max)

    # --- memory --------------------------------------------------------------------------------
    def _has_plenty_of_room(self) -> bool:
        """Whether there is memory for the next read of every incomplete body."""
        coming = len(self._reading) * READ_BYTES
        return self._held + coming < (BODIES_AT_ONCE - BODIES_OF_ONE) * self.bytes_max

    def _promise(self, reading: _Reading, announced: int) -> None:
        """Keep memory for the rest of a body, if there is little left."""
        is_under_way = announced * PROMISE_AFTER <= reading.size < announced
        if is_under_way and not reading.promised and not self._has_plenty_of_room():
            reading.promised = announced - reading.size
            add_count(self._held_by, reading.application, reading.promised)

    def _has_room(self, reading: _Reading) -> bool:
        application = reading.application
        if self._held >= BODIES_AT_ONCE * self.bytes_max and (
            self._complete or reading is not next(iter(self._reading))
        ):
            return False
        if reading.promised:
            return True
        return self._held_by.get(application, 0) < BODIES_OF_ONE * self.bytes_max or not (
            application in self._complete or any(other.application == application for other in self._before(reading))
        )

    def _before(self, reading: _Reading) -> Iterator[_Reading]:
        return takewhile(lambda other: other is not reading, self._reading)

    async def _wait_for_room(self, reading: _Reading, deadline: float) -> float:
        """Return when there is memory for more of the body; the result is the time waited, in seconds."""
        if self._has_room(reading):
            return 0.0
        begun = monotonic_s()
        self._paused += 1
        try:
            async with asyncio.timeout(deadline - begun):
                while not self._has_room(reading):
                    reading.room = asyncio.get_running_loop().create_future()
                    await reading.room
        except TimeoutError:
            raise Busy(
                "too many large requests at once",
                why="earlier requests fill the memory for bodies",
                mend="try again later, or raise serving.request_bytes_max to enlarge that memory",
            ) from None
        finally:
            reading.room = None
            self._paused -= 1
        return monotonic_s() - begun

    def _make_room(self) -> None:
        """Let as many paused bodies continue as there is memory for."""
        if not self._paused:
            return
        free = BODIES_AT_ONCE * self.bytes_max - self._held
        for reading in self._reading:
            if reading.room is not None and not reading.room.done() and self._has_room(reading):
                reading.room.set_result(None)
                free -= READ_BYTES
            if free <= 0:
                return

    def _too_large(self, bytes_max: int) -> TooLarge:
        can_be_raised = bytes_max == self.bytes_max
        return TooLarge(
            "the body is too large",
            why=f"the limit is {bytes_max} bytes, after decompression",
            mend="raise serving.request_bytes_max or send less at once" if can_be_raised else "",
        )


def too_slow(size: int, took_s: float) -> TooSlow:
    """Return the error for a body of which only ``size`` bytes have come in this time."""
    return TooSlow(
        "the body comes too slowly",
        why=f"{size} bytes in {took_s:.0f} s, the minimum is"
        f" {BODY_BYTES_PER_S_MIN} bytes a second after {BODY_TIMEOUT_S:.0f} s",
    )


def _text(error: Exception) -> str:
    cause = error.__cause__ or error
    text = cause.message if isinstance(cause, HttpProcessingError) else str(cause)
    return text.splitlines()[0][:200] if text else type(cause).__name__
