"""Sends HTTP requests over pooled connections, without what ``aiohttp.ClientSession`` adds to each.

A session prepares every request for redirects, cookies, proxies and authentication, which no site uses towards another.
That takes a fifth of the work of forwarding a request.
"""

import asyncio
import errno
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from http import HTTPStatus
from ssl import SSLContext
from typing import TYPE_CHECKING, Final, TypeVar

import aiohttp
from aiohttp.client_reqrep import ClientRequest
from aiohttp.http_exceptions import HttpProcessingError
from yarl import URL

from agent.drivers.network import request_heartbeat
from agent.drivers.network.harmless_exceptions import is_closed_connection
from agent.foundation.frozen_struct import Struct

if TYPE_CHECKING:
    from aiohttp.client_proto import ResponseHandler

    from agent.drivers.network.connection_pool import PooledConnection, SitePool, Upgraded

T = TypeVar("T")
U = TypeVar("U", bound="Upgraded")
TARGETS_MAX: Final = 1024
"""Servers whose addresses are kept prepared."""
INFORMATIONAL: Final = 200
"""Responses with a lower status precede the real one."""
_HEAD_ENDS: Final = {
    False: f"{request_heartbeat.HEADER}: {request_heartbeat.NOW}\r\n\r\n".encode(),
    True: f"{request_heartbeat.HEADER}: {request_heartbeat.LATER}\r\n\r\n".encode(),
}
"""What follows ``_head``, by whether the connection has carried a heartbeat."""


class ClosedBeforeSending(aiohttp.ServerDisconnectedError):
    """The server closed the connection before any of the request was sent."""


class Server(Struct):
    """The server to connect to, and how to verify it."""

    host: str
    port: int
    context: SSLContext
    key: str
    """``connection_pool.Target.key``."""


class Response(Struct):
    """A response whose body has not been read."""

    status: int
    headers: Mapping[str, str]
    content: aiohttp.StreamReader


async def send(
    pool: "SitePool",
    server: Server,
    method: str,
    path: str,
    headers: Mapping[str, str],
    body: bytes,
    read: Callable[[Response], Awaitable[T]],
    connect_timeout_s: float,
) -> T:
    """Send a request and return what ``read`` makes of the response.

    The connection is kept for the next request if the whole response was read.

    Raises:
        ClosedBeforeSending: the connection was idle and closed meanwhile; a new one may help.
        aiohttp.ClientError, OSError: as ``aiohttp.ClientSession.request``.
        TimeoutError: there was no connection in time.
    """
    head = _head(method, path, headers, server, len(body))
    timeout = aiohttp.ClientTimeout(connect=connect_timeout_s, ceil_threshold=1e9)
    connection = await pool.connect(_target(server), [], timeout)
    protocol = connection.protocol
    assert protocol is not None, "it is new or was idle"
    head += _HEAD_ENDS[protocol in pool.with_heartbeats]
    try:
        pool.watch(protocol, request_heartbeat.SILENT_S_MAX)
        protocol.set_response_params(read_until_eof=True, auto_decompress=False)
        transport = _open_transport(protocol)
        try:
            transport.writelines((head, body) if body else (head,))
            message, content = await protocol.read()
            while message.code < INFORMATIONAL:
                if message.code == HTTPStatus.PROCESSING:
                    pool.with_heartbeats.add(protocol)
                message, content = await protocol.read()
        except HttpProcessingError as error:
            raise aiohttp.ClientPayloadError(f"not an HTTP response: {error.message}") from error
        except RuntimeError as error:
            if not is_closed_connection(error):
                raise
            raise aiohttp.ClientOSError(errno.ECONNRESET, "the connection broke off") from error
        if message.chunked:  # a model may pause between its answers
            pool.unwatch(protocol)
        result = await read(Response(message.code, message.headers, content))
        if content.is_eof():
            connection.release()
        return result
    finally:
        pool.unwatch(protocol)
        connection.close()  # unless it was released


async def upgrade(
    pool: "SitePool",
    server: Server,
    path: str,
    name: str,
    take_over: Callable[[asyncio.Transport], U],
    timeout_s: float,
) -> "tuple[U, PooledConnection] | int":
    """Switch a connection to the protocol ``name`` (RFC 9110, section 7.8), in which the server must not speak first.

    Returns:
        The result of ``take_over`` and what is known of the connection; the status if the server does not switch.

    Raises:
        ClosedBeforeSending: the connection has broken; a new one may help.
        aiohttp.ClientConnectorError: no connection could be made.
        TimeoutError: the connection, or then the response, did not come within ``timeout_s``.
    """
    head = _head("GET", path, {"Connection": "Upgrade", "Upgrade": name}, server, 0) + b"\r\n"
    timeout = aiohttp.ClientTimeout(connect=timeout_s, ceil_threshold=1e9)
    connection = await pool.connect(_target(server), [], timeout)
    protocol = connection.protocol
    assert protocol is not None, "it is new or was idle"
    limit = asyncio.timeout(timeout_s)
    try:
        protocol.set_response_params(read_until_eof=True, auto_decompress=False)
        async with limit:
            _open_transport(protocol).write(head)
            message, content = await protocol.read()
            if message.code != HTTPStatus.SWITCHING_PROTOCOLS:
                while await content.readany():
                    pass
                connection.release()
                return message.code
        upgraded = take_over(_open_transport(protocol))
        return upgraded, pool.hand_over(connection, upgraded)
    except (aiohttp.ClientError, HttpProcessingError, OSError, RuntimeError) as error:
        if limit.expired() or (isinstance(error, RuntimeError) and not is_closed_connection(error)):
            raise
        raise ClosedBeforeSending(str(error) or None) from error
    finally:
        connection.close()  # unless it was released


def _open_transport(protocol: "ResponseHandler") -> asyncio.Transport:
    if protocol.transport is None or protocol.transport.is_closing():
        raise ClosedBeforeSending
    return protocol.transport


def url_host(host: str) -> str:
    """Return a host as URLs write it: an IPv6 address in brackets."""
    return f"[{host}]" if ":" in host else host


def _head(method: str, path: str, headers: Mapping[str, str], server: Server, body_bytes: int) -> bytes:
    lines = [f"{method} {_quoted(path)} HTTP/1.1", f"Host: {url_host(server.host)}:{server.port}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    lines += [f"Content-Length: {body_bytes}", ""]
    text = "\r\n".join(lines)
    if text.count("\n") != len(lines) - 1 or text.count("\r") != len(lines) - 1:
        raise ValueError("a header contains a line break")
    return text.encode()


@lru_cache(TARGETS_MAX)
def _quoted(path: str) -> str:
    return URL(path).raw_path_qs


@lru_cache(TARGETS_MAX)
def _target(server: Server) -> ClientRequest:
    """Return what the pool needs to know to find or make a connection."""
    return ClientRequest(
        "GET",
        URL(f"https://{url_host(server.host)}:{server.port}"),
        ssl=server.context,
        server_hostname=server.key,
        loop=asyncio.get_running_loop(),
    )
