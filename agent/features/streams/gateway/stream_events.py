"""Passes the server-sent events of a stream from the stream worker to an application."""

import asyncio
import re
from contextlib import suppress
from http import HTTPStatus
from typing import Final

from aiohttp import ClientError, ClientResponse, ClientSession, ClientTimeout, UnixConnector, web
from aiohttp.hdrs import AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, LAST_EVENT_ID, METH_HEAD

from agent.drivers.system.clock import wall_s
from agent.foundation.errors import AtollError, Busy, NotFound, UsageError
from agent.foundation.valid_name_patterns import NAME
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.authorization import Scope
from agent.gateway.rest.answer_streams import EVENTS
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.openapi import TEXT, operation
from agent.gateway.rest.routes import Route
from agent.logic.serving.token_authentication import events

EVENT_ID_PATTERN: Final = "^[0-9]{1,18}$"
READERS_MAX: Final = 64
"""Each reader holds a connection for good, and costs the stream worker a query for each event."""
STALLED_S: Final = 30.0
"""Ends a response if the application reads nothing, or the worker sends not even its comments."""
_HEADERS: Final = {CONTENT_TYPE: EVENTS, CACHE_CONTROL: "no-store", "X-Accel-Buffering": "no"}


def stream_routes(gateway: Gateway) -> list[Route]:
    """Return the route for the events of a stream."""
    respond = StreamEvents(gateway.state, gateway.settings.streams_socket).respond
    event_id = TEXT | {"pattern": EVENT_ID_PATTERN}
    entry = operation(
        "The events of a stream at this site, from now on or after an id",
        {EVENTS: {}},
        (400, 404),
        headers={"Last-Event-ID": event_id},
        query={"after": event_id, "status": TEXT | {"enum": ["true", "false"]}},
        success="Server-sent events without end; each has an id, and a JSON object as its data",
    )
    scope, refusal = Scope(*events("{stream}")), "only the applications of a site may read its events"
    return [Route("GET", "/v2/streams/{stream}/events", respond, scope, entry, refusal_to_sites=refusal)]


class StreamEvents:
    """The readers of this site's streams."""

    def __init__(self, state: SiteState, worker_socket: str) -> None:
        self._state, self._socket = state, worker_socket
        self._places = asyncio.Semaphore(READERS_MAX)

    async def respond(self, request: web.Request) -> web.StreamResponse:
        """Send events until the application leaves, its token ends, or the site stops."""
        name = request.match_info["stream"]
        # A browser that reconnects sends the header, and repeats its first query.
        after = request.headers.get(LAST_EVENT_ID) or request.query.get("after")
        if after is not None and not re.fullmatch(EVENT_ID_PATTERN, after):
            raise UsageError(f"{after[:40]!r} is not the id of an event", mend="0 stands for all that are kept")
        unknown = NotFound(f"no stream {name[:80]!r} runs at this site", mend="see `atoll stream list --fleet`")
        if not NAME.fullmatch(name):
            raise unknown
        if self._places.locked():
            raise Busy(f"the streams of this site have {READERS_MAX} readers", mend="use an MQTT sink for more")
        headers = {} if after is None else {LAST_EVENT_ID: after}
        if (status := request.query.get("status", "false")) not in ("true", "false"):
            raise UsageError("status must be true or false")
        query = "?status" if status == "true" else ""
        try:
            async with (
                self._places,
                ClientSession(
                    connector=UnixConnector(self._socket), timeout=ClientTimeout(sock_read=STALLED_S)
                ) as http,
                http.get(f"http://worker/streams/{name}/events{query}", headers=headers) as source,
            ):
                if source.status == HTTPStatus.NOT_FOUND:
                    raise unknown
                source.raise_for_status()
                return await self._copy(source, request, name)
        except ClientError as error:
            if isinstance(error.__cause__, FileNotFoundError):  # a site without streams has no worker
                raise unknown from None
            raise Busy(
                "the events cannot be read now", mend="`atoll stream list` shows whether the stream runs"
            ) from None

    async def _copy(self, source: ClientResponse, request: web.Request, name: str) -> web.StreamResponse:
        response = web.StreamResponse(headers=_HEADERS)
        with suppress(ClientError, OSError, AtollError):  # the application reconnects, and then learns what is wrong
            await response.prepare(request)
            async for chunk in source.content.iter_any():
                if self._state.shutdown.is_begun or request.method == METH_HEAD:
                    break
                if (access := self._state.access) is not None:
                    access.authenticate(request.headers.getall(AUTHORIZATION, ()), wall_s()).require(events(name))
                async with asyncio.timeout(STALLED_S):
                    await response.write(chunk)
        return response
