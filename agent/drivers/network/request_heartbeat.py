"""Tells a slow answer of another site from a dead connection, from end to end.

TCP keepalive reaches only the next load balancer or proxy, which answers even if the rest of the way is gone. So the
called site sends ``102 Processing`` (RFC 2518, section 10.1) until its response begins. Older sites send none, so the
caller expects heartbeats only on a connection that has carried one.
"""

import asyncio
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

from agent.drivers.network.harmless_exceptions import is_closed_connection

HEADER: Final = "Atoll-Heartbeat"
NOW, LATER = "now", "later"
"""Values of the header: when the caller wants the first heartbeat."""
INTERVAL_S: Final = 2.0
SILENT_S_MAX: Final = 8.0
"""One interval, and the time for which TCP repeats a lost packet (``tcp_connect.SILENT_MS_MAX``)."""


async def send_heartbeats(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Run the handler, and meanwhile send heartbeats if the caller asks for them."""
    if (first := request.headers.get(HEADER)) is None:
        return await handler(request)
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def beat() -> None:
        nonlocal timer
        if _send(request):
            timer = loop.call_later(INTERVAL_S, beat)

    if first == NOW:
        _send(request)
    timer = loop.call_later(INTERVAL_S, beat)
    try:
        return await handler(request)
    finally:
        timer.cancel()


def _send(request: web.Request) -> bool:
    """Send one heartbeat; False if the connection is closed or the response has begun."""
    transport = request.transport
    if transport is None or transport.is_closing() or request.writer.output_size:
        return False
    try:
        transport.write(b"HTTP/1.1 102 Processing\r\n\r\n")
    except RuntimeError as error:
        if not is_closed_connection(error):
            raise
        return False
    return True
