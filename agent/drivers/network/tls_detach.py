"""Turns a mutual TLS connection between two sites back into a bare TCP connection, after one HTTP request.

The handshake and the request say who wants what. Afterwards the connection carries only the TLS session of the two
sites that it joins, which may run in either direction. So nothing is encrypted twice, a relay only copies bytes, and
the socket can be passed to another process.
"""

import asyncio
import http.client
import io
import socket
import ssl
from http import HTTPStatus
from typing import Final

from aiohttp import web

from agent.drivers.network.tcp_connect import Connected
from agent.drivers.network.tls import Verify
from agent.drivers.network.tls_pinning import require_site, server_name
from agent.drivers.system.link_timeouts import kernel_round_trip_s, link_timeout
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS

DETACHED: Final = b"\x17\x03\x03\x00\x01\x00"
"""The client sends this when it has stopped decrypting. It is framed as a TLS record, for firewalls that check that."""
DETACHED_TIMEOUT_S: Final = 5.0
TEXT_BYTES_MAX: Final = 1000
"""Largest size of a refusal, or of the head of a response."""
NOTE_HEADER: Final = "Atoll-Note"


class Declined(OSError):
    """The other site has answered the request with an error."""


async def request_detach(made: Connected, context: ssl.SSLContext, verify: Verify, site: SiteId, path: str) -> str:
    """Ask ``site`` to take the connection for ``path``; return the note in its answer. Closes it on failure.

    Raises:
        OSError: another site answers, it declines, or the connection breaks.
    """
    try:
        reader, writer = await asyncio.open_connection(
            sock=made.socket.dup(), ssl=context, server_hostname=made.name or server_name(site), limit=TEXT_BYTES_MAX
        )
        try:
            require_site(writer.get_extra_info("ssl_object"), verify, site)
            writer.write(f"GET {path} HTTP/1.1\r\nHost: {server_name(site)}\r\n\r\n".encode())
            note = await _read_answer(reader)
        finally:
            if not writer.transport.is_closing():
                writer.transport.abort()
        await asyncio.get_running_loop().sock_sendall(made.socket, DETACHED)
    except BaseException:
        made.close()
        raise
    return note


async def _read_answer(reader: asyncio.StreamReader) -> str:
    try:
        status, _, head = (await reader.readuntil(b"\r\n\r\n")).partition(b"\r\n")
        headers = http.client.parse_headers(io.BytesIO(head))
        if int(status.split()[1]) == HTTPStatus.SWITCHING_PROTOCOLS:
            return str(headers.get(NOTE_HEADER, ""))
        size = min(int(headers.get("Content-Length", 0)), TEXT_BYTES_MAX)
        text = (await reader.readexactly(size)).decode("utf-8", "replace")
    except (EOFError, ValueError, LookupError, asyncio.LimitOverrunError, http.client.HTTPException):
        raise ConnectionResetError("the connection broke off") from None
    raise Declined(text)


async def accept_detach(request: web.Request, note: str = "") -> socket.socket:
    """Answer ``request_detach``, and return the bare socket. The handler's own response goes nowhere.

    Raises:
        OSError: the other site is gone.
    """
    transport = request.transport
    connection = None if transport is None else transport.get_extra_info("socket")
    if transport is None or connection is None or transport.is_closing():
        raise ConnectionResetError("the other site has closed the connection")
    bare: socket.socket = connection.dup()
    try:
        bare.setblocking(False)
        transport.write(f"HTTP/1.1 101 Switching Protocols\r\n{NOTE_HEADER}: {note}\r\n\r\n".encode())
        transport.abort()
        async with link_timeout(DETACHED_TIMEOUT_S, kernel_round_trip_s(bare), DIRECT_ROUND_TRIPS):
            await _skip(bare, len(DETACHED))
    except BaseException:
        bare.close()
        raise
    return bare


async def _skip(bare: socket.socket, count: int) -> None:
    while count:
        if not (data := await asyncio.get_running_loop().sock_recv(bare, count)):
            raise ConnectionResetError("the other site has closed the connection")
        count -= len(data)
