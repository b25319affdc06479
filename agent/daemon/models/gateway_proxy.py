"""Passes HTTP requests of the web UI and of logins on to this site's gateway, as an application's."""

import asyncio
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import aiohttp
from aiohttp import web
from yarl import URL

from agent.foundation.errors import Busy, UsageError
from agent.foundation.text_file_encoding import plain_pem

CONNECT_S = 5.0
READ_S = 90.0
"""Longest pause in an answer: an inference may take 60 s, and texts have an empty piece every 20 s."""
BODY_BYTES_MAX = 64 << 20
"""The gateway has a lower limit, which the operator sets."""
PIECE_BYTES = 64 << 10
_LOCAL = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}  # noqa: S104 - compared, not bound
"""How this machine reaches a port that listens at every address."""


@dataclass(frozen=True, slots=True)
class Gateway:
    """How to reach this site's gateway."""

    url: str
    """``http://host:port``, or with ``https``."""
    certificate: Path | None
    """The one that the gateway shows; None: it speaks plain HTTP."""

    @classmethod
    def listening_at(cls, address: str, certificate: str) -> Self:
        """``address``: ``host:port``. ``certificate``: its file; empty without TLS."""
        host, _, port = address.rpartition(":")
        scheme = "https" if certificate else "http"
        return cls(f"{scheme}://{_LOCAL.get(host, host)}:{port}", Path(certificate) if certificate else None)

    async def open_session(self) -> aiohttp.ClientSession:
        """The certificate is read each time, as it may have been renewed."""
        context = None if self.certificate is None else await asyncio.to_thread(_context, self.certificate)
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S, sock_read=READ_S)
        return aiohttp.ClientSession(
            self.url,
            connector=aiohttp.TCPConnector(ssl=context or False),
            timeout=timeout,
            auto_decompress=False,
            skip_auto_headers=("Accept-Encoding", "Content-Type"),
        )


async def pass_on(
    gateway: Gateway, request: web.Request, target: URL, headers: Mapping[str, str], is_returned: Callable[[str], bool]
) -> web.StreamResponse:
    """Send the request's body to ``target``, and stream the answer back with the headers that ``is_returned``.

    Raises:
        UsageError: the body has no length, or is too long.
        Busy: the gateway does not answer.
    """
    body = None
    if request.body_exists:
        if (size := request.content_length) is None:
            raise UsageError("a request to a model needs a Content-Length")
        if size > BODY_BYTES_MAX:
            raise UsageError("the request is too large", why=f"the limit is {BODY_BYTES_MAX:,} bytes")
        headers, body = {**headers, "Content-Length": str(size)}, request.content
    async with await gateway.open_session() as session:
        try:
            upstream = await session.request(request.method, target, headers=headers, data=body, allow_redirects=False)
        except (aiohttp.ClientError, TimeoutError) as error:
            raise no_answer(error) from None
        async with upstream:
            back = {name: value for name, value in upstream.headers.items() if is_returned(name)}
            response = web.StreamResponse(status=upstream.status, headers=back)
            await response.prepare(request)
            try:
                async for piece in upstream.content.iter_chunked(PIECE_BYTES):
                    await response.write(piece)
            except (aiohttp.ClientError, TimeoutError):
                # Ending it properly would make a part of the answer look like all of it.
                if request.transport is not None:
                    request.transport.close()
                return response
            await response.write_eof()
            return response


def no_answer(error: Exception) -> Busy:
    """Return the error for a gateway that cannot be asked."""
    return Busy(
        "this site's gateway does not respond",
        why=str(error) or type(error).__name__,
        mend="it restarts automatically; try again in a moment",
    )


def _context(certificate: Path) -> ssl.SSLContext:
    """Trust exactly this certificate, whatever name it has; the connection stays on this machine."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    pem = plain_pem(certificate.read_bytes()).decode("ascii", "ignore")  # comments may be any text
    context.load_verify_locations(cadata=pem)
    return context
