"""Refuses requests that a foreign web page sends through a user's browser.

Any page can send requests to 127.0.0.1, and if its owner points a host name there, the page can read the responses too
(DNS rebinding). The Host header must therefore hold an address or a name that only this machine can have, and the
Origin header, which browsers add, must name a local page. Other clients send the address that they connect to and no
Origin, so the check does not affect them.

Pages that this machine itself serves may also read the answers. Browsers ask for this permission (CORS).

Source: RFC 9110 section 7.2 (Host), RFC 6454 section 7 (Origin); WHATWG Fetch, section 3.3 (CORS protocol).
"""

from collections.abc import Awaitable, Collection
from functools import lru_cache
from ipaddress import ip_address
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.hdrs import (
    ACCESS_CONTROL_ALLOW_HEADERS,
    ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS,
    ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD,
    HOST,
    METH_OPTIONS,
    ORIGIN,
    VARY,
)
from aiohttp.typedefs import Handler, Middleware

from agent.foundation.errors import Refused

LOCAL_ENDINGS = (".localhost", ".local", ".internal", ".lan", ".home.arpa")
"""Domains that public DNS never resolves (RFC 6761, 6762, 8375; ICANN reserves .internal)."""
SHOWN_CHARS = 80
PREFLIGHT_S = 600
"""Time for which a browser remembers what a page may send."""
PAGE: web.RequestKey[str] = web.RequestKey("page", str)
"""The Origin header of a page that may read the answer."""
REMEMBERED_MAX = 64
"""Accepted pairs of Host and Origin that are cached; clients use few names for a site."""


def is_local_name(host: str, names: Collection[str]) -> bool:
    """Return False if an outsider could have pointed the name ``host`` to this machine.

    True for an address, a name without a domain, a name that public DNS never resolves, and one of
    ``names`` (lower case).
    """
    host = host.lower().rstrip(".")
    if host in names or host.endswith(LOCAL_ENDINGS):
        return True
    try:
        ip_address(host)
    except ValueError:
        return "." not in host and host != ""
    return True


def check_names(host: str | None, origin: str | None, names: Collection[str]) -> None:
    """Raise if a browser on a foreign page may have sent the request.

    Args:
        host: the Host header, with or without a port; None if it is missing, as HTTP/1.0 allows.
        origin: the Origin header; None if it is missing.
        names: further names of this machine, lower case.

    Raises:
        Refused: names the header, and the setting to change if the name is this machine's.
    """
    if host is not None and not is_local_name(_host_of(f"//{host}"), names):
        raise Refused(
            f"this site does not answer to the name {host[:SHOWN_CHARS]!r}",
            why="a foreign name may lead a browser here (DNS rebinding)",
            mend="use its address, or add the name to [listen] http_names",
        )
    if origin is not None and (origin == "null" or not is_local_name(_host_of(origin), names)):
        raise Refused(
            f"pages of {origin[:SHOWN_CHARS]!r} may not use this site",
            why="the request comes from a browser on a foreign page",
            mend="call from a program, or add the page's host to [listen] http_names",
        )


def may_read(origin: str, names: Collection[str]) -> bool:
    """Return whether a page is served by this machine, judged by its address or one of ``names``."""
    host = _host_of(origin).lower()
    if host in names or host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


def local_names_only(names: Collection[str]) -> Middleware:
    """Return the check of the applications' port, for ``HttpFront``."""
    lower = frozenset(name.lower() for name in names)
    check = lru_cache(REMEMBERED_MAX)(lambda host, origin: check_names(host, origin, lower))

    def guard(request: web.Request, handler: Handler) -> Awaitable[web.StreamResponse]:
        headers = request.headers
        origin = headers.get(ORIGIN)
        check(headers.get(HOST), origin)
        if origin is not None and may_read(origin, lower):
            request[PAGE] = origin
            if request.method == METH_OPTIONS and ACCESS_CONTROL_REQUEST_METHOD in headers:
                return _answer_preflight(request)
        return handler(request)

    return guard


async def _answer_preflight(request: web.Request) -> web.StreamResponse:
    allowed = {
        ACCESS_CONTROL_ALLOW_METHODS: "GET, POST",
        ACCESS_CONTROL_ALLOW_HEADERS: request.headers.get(ACCESS_CONTROL_REQUEST_HEADERS, ""),
        ACCESS_CONTROL_MAX_AGE: str(PREFLIGHT_S),
    }
    return web.Response(status=204, headers=allowed)


def let_page_read(request: web.Request, response: web.StreamResponse) -> None:
    """Tell the browser that the page may read the response, before its headers are sent."""
    if (origin := request.get(PAGE)) is not None:
        response.headers[ACCESS_CONTROL_ALLOW_ORIGIN] = origin
        response.headers[ACCESS_CONTROL_EXPOSE_HEADERS] = "*"
        response.headers[VARY] = ORIGIN


def _host_of(url: str) -> str:
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""
