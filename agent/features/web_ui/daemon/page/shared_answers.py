"""Answers to reads, computed once for all viewers, and the stream of events that tells when one changes.

A path that somebody has asked for lately is computed again every second while a browser listens. If its answer differs,
every browser gets an event with the path as its name, and asks again if it shows it. So the cost does not grow with the
number of viewers, and ``LoopShare`` limits what remains.

A read with the header ``Atoll-Once`` starts no such watch. Nobody would use its events, and it may ask other sites.
"""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from aiohttp import web
from aiohttp.typedefs import Handler

from agent.drivers.system.clock import thread_cpu_s
from agent.drivers.system.shielding import shield
from agent.features.web_ui.daemon.page.compression import packed
from agent.features.web_ui.daemon.page.compression import response as compressed_response
from agent.features.web_ui.daemon.page.loop_share import LoopShare
from agent.foundation.errors import Busy

FRESH_S = 1.0
"""An answer is given again for so long."""
FOLLOWED_S = 60.0
"""A path is watched for so long after somebody has asked for it; ``page.js`` asks at least every 45 s."""
READS_MAX = 64
"""Paths that are watched; a viewer shows about four."""
STREAMS_MAX = 64
"""Browsers that listen."""
KEEP_ALIVE_S = 15.0
"""Seconds between ``alive`` events on an idle stream.

They show the browser that the site is there, and the site whether the browser is.
"""


@dataclass(slots=True, eq=False)
class _Read:
    """A path that was asked for, and its last answer."""

    request: web.Request
    handler: Handler
    asked_at: float = float("-inf")
    """By a browser that follows it."""
    computed_at: float = float("-inf")
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    compressed: bytes | None = None
    """None until a browser has asked for the newest body."""
    computing: asyncio.Task[web.StreamResponse] | None = None


@dataclass(slots=True, eq=False)
class _Stream:
    """What a browser has not been told yet."""

    changed: dict[str, None] = field(default_factory=dict)
    wake: asyncio.Event = field(default_factory=asyncio.Event)


class SharedAnswers:
    """Answers by path and query."""

    def __init__(self, share: LoopShare) -> None:
        """``share``: limits what computing takes."""
        self._share = share
        self._reads: OrderedDict[str, _Read] = OrderedDict()
        self._streams: set[_Stream] = set()
        self._watching: asyncio.Task[None] | None = None
        self._is_closed = False

    async def answer(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """The answer of ``handler``, which uses only the path and the query of ``request``."""
        now = _now()
        read = self._reads.get(request.path_qs)
        if read is None:
            read = self._reads[request.path_qs] = _Read(request, handler)
            if len(self._reads) > READS_MAX:
                self._reads.popitem(last=False)
        self._reads.move_to_end(request.path_qs)
        if "Atoll-Once" not in request.headers:
            read.asked_at = now
        if now - read.computed_at >= FRESH_S:
            response = await self._compute(request.path_qs, read)
            if not isinstance(response, web.Response):  # a download: it belongs to one browser
                return response if read.request is request else await handler(request)
        if read.compressed is None:
            read.compressed = packed(read.body)
        return compressed_response(request, read.body, read.compressed, read.headers, read.status)

    def expire(self) -> None:
        """Compute all answers anew: something was changed."""
        for read in self._reads.values():
            read.computed_at = float("-inf")

    async def events(self, request: web.Request, is_signed_in: Callable[[], bool]) -> web.StreamResponse:
        """Stream the paths whose answers change (WHATWG HTML, section 9.2, server-sent events).

        Raises:
            Busy: too many browsers listen.
        """
        if len(self._streams) >= STREAMS_MAX:
            raise Busy("too many open pages", why=f"the limit is {STREAMS_MAX}")
        stream = _Stream()
        self._streams.add(stream)
        if self._watching is None:
            self._watching = asyncio.create_task(self._watch())
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        try:
            await response.prepare(request)
            await response.write(b"retry: 2000\n\n")
            while is_signed_in() and not self._is_closed:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(KEEP_ALIVE_S):
                        await stream.wake.wait()
                stream.wake.clear()
                changed_paths, stream.changed = stream.changed, {}
                events = "".join(f"event: {path}\ndata:\n\n" for path in changed_paths)
                await response.write(events.encode() or b"event: alive\ndata:\n\n")
        except ConnectionError:
            pass  # the browser is gone
        finally:
            self._streams.discard(stream)
        return response

    async def close(self) -> None:
        """End all streams."""
        self._is_closed = True
        for stream in self._streams:
            stream.wake.set()
        tasks = [self._watching, *(read.computing for read in self._reads.values())]
        for task in filter(None, tasks):
            task.cancel()
        await asyncio.gather(*filter(None, tasks), return_exceptions=True)

    async def _watch(self) -> None:
        while self._streams:
            await asyncio.sleep(FRESH_S)
            oldest = _now() - FOLLOWED_S
            for path, read in list(self._reads.items()):
                if read.asked_at < oldest:
                    self._reads.pop(path, None)
                elif read.computing is None and _now() - read.computed_at >= FRESH_S:
                    try:
                        await self._share.turn()
                    except Busy:
                        break  # those who wait for an answer come first
                    self._begin(path, read)
        self._watching = None

    async def _compute(self, path: str, read: _Read) -> web.StreamResponse:
        # One that leaves must not end the computation for the others.
        return await shield(self._begin(path, read))

    def _begin(self, path: str, read: _Read) -> asyncio.Task[web.StreamResponse]:
        if read.computing is None:
            read.computing = asyncio.create_task(self._run(path, read))
            read.computing.add_done_callback(_retrieved)
        return read.computing

    async def _run(self, path: str, read: _Read) -> web.StreamResponse:
        began_s = thread_cpu_s()
        try:
            response = await read.handler(read.request)
        except BaseException:
            self._reads.pop(path, None)
            raise
        finally:
            read.computing = None
            self._share.spent(thread_cpu_s() - began_s, _now())
        if not isinstance(response, web.Response) or not isinstance(response.body, bytes):
            self._reads.pop(path, None)
            return response
        is_changed = read.body not in (b"", response.body)
        read.status, read.headers = response.status, dict(response.headers)
        read.computed_at = _now()
        if read.body != response.body:
            read.body, read.compressed = response.body, None
        if is_changed:
            self._notify(path)
        return response

    def _notify(self, path: str) -> None:
        for stream in self._streams:
            stream.changed[path] = None
            stream.wake.set()


def _retrieved(task: asyncio.Task[web.StreamResponse]) -> None:
    """Take a failure that nobody waits for; it must not reach the loop, whose handler would stop the site."""
    if not task.cancelled():
        task.exception()


def _now() -> float:
    return asyncio.get_running_loop().time()
