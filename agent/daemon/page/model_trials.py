"""Lets an operator try a model in the web UI: passes requests on to this site's gateway, as an application's.

======  =======================  ===================================================================================
GET     /data/model/inputs       ``?name=M&version=V``: the model's metadata, as of ``/v2/models/M``
POST    /data/model/ask          the same query; the body as for ``/v2/models/M/ask``, or as for ``.../infer`` if it
                                 has the header of binary tensors
======  =======================  ===================================================================================

The browser cannot ask the gateway itself: it has another port, and may require a token. Routing, residency labels,
policies and the audit log treat these requests like all others, by the application name ``page``.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import aiohttp
import orjson
from aiohttp import web

from agent.daemon.api.json_bodies import Json, answer
from agent.foundation.errors import Busy, NotFound, UsageError
from agent.foundation.text_file_encoding import plain_pem
from agent.serving.model_signature import signature_of_metadata
from agent.serving.onnx.ultralytics_signature import picture_signature
from agent.serving.request import HEADER_NAME

REQUEST_HEADERS = ("Content-Type", "Accept", "Atoll-Residency", HEADER_NAME)
RESPONSE_HEADERS = ("Content-Type", "Atoll-Served-By", HEADER_NAME)
CONNECT_S = 5.0
READ_S = 90.0
"""Longest pause in an answer: an inference may take 60 s, and texts have an empty piece every 20 s."""
TRIALS_MAX = 8
"""Requests at once; each holds a connection to the gateway."""
BODY_BYTES_MAX = 64 << 20
"""The gateway has a lower limit, which the operator sets."""
PIECE_BYTES = 64 << 10
OK = 200


@dataclass(frozen=True, slots=True)
class Gateway:
    """How to ask this site's gateway."""

    url: str
    """``http://host:port``, or with ``https``."""
    certificate: Path | None
    """The one that the gateway shows; None: it speaks plain HTTP."""
    token: Callable[[], Awaitable[str]]


def routes(gateway: Gateway) -> list[web.RouteDef]:
    """Routes of this module."""
    running = 0

    async def inputs(request: web.Request) -> web.Response:
        path = _path(request)
        async with await _session(gateway) as session:
            found = await _metadata(gateway, session, path)
        pictures = picture_signature(signature_of_metadata(orjson.dumps(found))) if "parameters" in found else None
        return answer(orjson.loads(pictures.metadata()) if pictures else found)

    async def ask(request: web.Request) -> web.StreamResponse:
        nonlocal running
        if running >= TRIALS_MAX:
            raise Busy("too many models are being tried at once", why=f"the limit is {TRIALS_MAX}")
        running += 1
        try:
            return await _forward(gateway, request)
        finally:
            running -= 1

    return [web.get("/data/model/inputs", inputs), web.post("/data/model/ask", ask)]


def _context(certificate: Path) -> ssl.SSLContext:
    """Trust exactly this certificate, whatever name it has; the connection stays on this machine."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    pem = plain_pem(certificate.read_bytes()).decode("ascii", "ignore")  # comments may be any text
    context.load_verify_locations(cadata=pem)
    return context


def _path(request: web.Request) -> str:
    name, version = request.query.get("name", ""), request.query.get("version", "")
    if not name:
        raise UsageError("name: expected a model")
    path = f"/v2/models/{quote(name, safe='')}"
    return f"{path}/versions/{quote(version, safe='')}" if version else path


async def _session(gateway: Gateway) -> aiohttp.ClientSession:
    path = gateway.certificate
    # Read each time, as certificates are renewed.
    context = None if path is None else await asyncio.to_thread(_context, path)
    timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S, sock_read=READ_S)
    connector = aiohttp.TCPConnector(ssl=context or False)
    return aiohttp.ClientSession(gateway.url, connector=connector, timeout=timeout, auto_decompress=False)


async def _headers(gateway: Gateway) -> dict[str, str]:
    return {"Authorization": f"Bearer {await gateway.token()}"}


async def _metadata(gateway: Gateway, session: aiohttp.ClientSession, path: str) -> Json:
    try:
        async with session.get(path, headers=await _headers(gateway)) as response:
            found: Json = orjson.loads(await response.read())
    except (aiohttp.ClientError, TimeoutError, orjson.JSONDecodeError) as error:
        raise _no_answer(error) from None
    if response.status != OK:
        raise NotFound("no site can describe this model right now", why=str(found.get("error", "")))
    return found


async def _forward(gateway: Gateway, request: web.Request) -> web.StreamResponse:
    size = request.content_length
    if size is None:
        raise UsageError("a request to a model needs a Content-Length")
    if size > BODY_BYTES_MAX:
        raise UsageError("the request is too large", why=f"the limit is {BODY_BYTES_MAX:,} bytes")
    headers = {name: request.headers[name] for name in REQUEST_HEADERS if name in request.headers}
    headers |= await _headers(gateway) | {"Content-Length": str(size)}
    path = f"{_path(request)}/{'infer' if HEADER_NAME in headers else 'ask'}"
    async with await _session(gateway) as session:
        try:
            upstream = await session.post(path, headers=headers, data=request.content)
        except (aiohttp.ClientError, TimeoutError) as error:
            raise _no_answer(error) from None
        async with upstream:
            back = {name: upstream.headers[name] for name in RESPONSE_HEADERS if name in upstream.headers}
            response = web.StreamResponse(status=upstream.status, headers=back)
            await response.prepare(request)
            async for piece in upstream.content.iter_chunked(PIECE_BYTES):
                await response.write(piece)
            await response.write_eof()
            return response


def _no_answer(error: Exception) -> Busy:
    return Busy(
        "this site's gateway does not answer",
        why=str(error) or type(error).__name__,
        mend="it restarts automatically; try again in a moment",
    )
