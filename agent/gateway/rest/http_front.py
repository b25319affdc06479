"""What every HTTP request of the gateway passes before its handler: limits, route, shutdown and the caller's check.

This uses aiohttp's low-level server. A ``web.Application`` would resolve the URL, and run a chain of middlewares and
signals, for each request. Together they take longer than a small model's run.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from aiohttp import HttpVersion11, web
from aiohttp.hdrs import EXPECT
from aiohttp.typedefs import Handler, Middleware

from agent.gateway.core.shutdown import UNCOUNTED, Shutdown
from agent.gateway.requests.connection_limits import ConnectionLimits
from agent.gateway.rest.cross_origin_protection import let_page_read
from agent.gateway.rest.open_inference_http import error_response
from agent.logic.serving.error_responses import error_body

ROUTES_MAX, PATH_CHARS_MAX = 2048, 512
"""Limits of the cache of resolved URLs: a few for each model of a large fleet, and 3 MiB at most."""

OnResponse = Callable[[web.Request, web.StreamResponse], Awaitable[None]]


class _Resolved(NamedTuple):
    names: dict[str, str]
    """The variable parts of the path."""
    handler: Handler
    is_counted: bool
    """See ``shutdown.UNCOUNTED``."""


class _Request(web.Request):
    """A request without a ``web.Application``."""

    ATTRS = web.Request.ATTRS | {"front", "match_info"}
    front: "HttpFront"
    match_info: Any = None
    """A plain dictionary of the path's variable parts."""

    def get(self, key: Any, default: Any = None) -> Any:
        """As ``Mapping.get``, which would raise and catch an exception for each absent key."""
        return self._state.get(key, default)

    def __contains__(self, key: object) -> bool:
        return key in self._state

    async def _prepare_hook(self, response: web.StreamResponse) -> None:
        """Add the port's headers. This is where aiohttp sends an application's ``on_response_prepare``."""
        if self.match_info is None:  # invalid HTTP
            return
        self.front.shutdown.close_after(response)
        let_page_read(self, response)
        for add_headers in self.front.on_response:
            await add_headers(self, response)


class HttpFront:
    """Serves the routes of one port."""

    def __init__(
        self,
        routes: Sequence[web.RouteDef],
        check_caller: Middleware,
        shutdown: Shutdown,
        on_response: Sequence[OnResponse] = (),
    ) -> None:
        """``on_response`` may add headers to each response. Needs a running loop."""
        self.connections = ConnectionLimits()
        self.shutdown, self.on_response = shutdown, on_response
        self._check_caller = check_caller
        self._loop = asyncio.get_running_loop()
        self._router = web.UrlDispatcher()
        self._router.add_routes(routes)
        self._resolved: dict[tuple[str, str], _Resolved] = {}
        """By method and URL."""
        self.server = web.Server(self._answer, request_factory=self._make_request, handler_cancellation=True)

    def _make_request(self, message: Any, payload: Any, protocol: Any, writer: Any, task: Any) -> web.BaseRequest:
        request = _Request(message, payload, protocol, writer, task, self._loop)
        request.front = self
        return request

    async def _answer(self, request: Any) -> web.StreamResponse:
        """``request`` is a ``_Request``, and its protocol a ``Connection``."""
        resolved = self._resolved.get((request.method, request.raw_path)) or await self._resolve(request)
        names, handler, is_counted = resolved
        request.match_info = names.copy()  # handlers may add to it
        if request.headers.get(EXPECT) and (refusal := await _expect(request)) is not None:
            return refusal
        connection = request.protocol
        must_wait = self.connections.begin_request(connection, request)
        try:
            if must_wait:
                await self.connections.wait_to_start()
            if not is_counted:
                return await self._check_caller(request, handler)
            task = self.shutdown.enter(has_begun=False)
            try:
                response = await self._check_caller(request, handler)
            except BaseException as error:
                self.shutdown.leave(task, error)
                raise
            self.shutdown.leave(task, None)
        except Exception as error:  # noqa: BLE001 - a fault of one request must not end the others
            return error_response(request, error)
        else:
            return response
        finally:
            self.connections.end_request(connection)

    async def _resolve(self, request: web.Request) -> _Resolved:
        match_info = await self._router.resolve(request)
        resolved = _Resolved(dict(match_info), match_info.handler, not request.path.startswith(UNCOUNTED))
        if match_info.http_exception is None and len(request.raw_path) <= PATH_CHARS_MAX:
            if len(self._resolved) >= ROUTES_MAX:
                self._resolved.clear()
            self._resolved[request.method, request.raw_path] = resolved
        return resolved


async def _expect(request: web.Request) -> web.Response | None:
    """Answer ``Expect: 100-continue``, the only expectation that HTTP defines (RFC 9110, section 10.1.1)."""
    expected = request.headers[EXPECT]
    if request.version < HttpVersion11:
        return None
    if expected.lower() != "100-continue":
        text = f"Expect: {expected!r:.80} is not supported, only 100-continue"
        return web.Response(status=417, body=error_body(text), content_type="application/json")
    await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    request.writer.output_size = 0  # the response itself has not begun
    await request.writer.drain()
    return None
