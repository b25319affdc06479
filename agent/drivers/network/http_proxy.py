"""Tunnels through an HTTP proxy: CONNECT (RFC 9110, section 9.3.6) with Basic credentials (RFC 7617)."""

import asyncio
import base64
import re
import socket
from collections.abc import Callable
from dataclasses import field
from http import HTTPStatus
from ipaddress import ip_address, ip_network

from agent.foundation.frozen_struct import Struct

HEAD_BYTES_MAX = 16 << 10
"""Proxies answer with a few lines; a challenge for Kerberos takes some KiB."""

_HEAD_END = re.compile(rb"\n\r?\n")
_STATUS = re.compile(rb"HTTP/1\.[01] +(\d{3})\b")
_CHALLENGES = re.compile(rb"^(?:proxy|www)-authenticate:(.*)$", re.IGNORECASE | re.MULTILINE)
_SCHEMES = re.compile(rb"\b(basic|digest|ntlm|negotiate|kerberos|bearer)\b", re.IGNORECASE)
_HOST = re.compile(r"[A-Za-z0-9_.:-]+")


class ProxyRefused(OSError):
    """The proxy opens no tunnel; the text says why, and what to do."""

    def __init__(self, text: str, status: int = 0) -> None:
        """``status``: that of its response; 0 if there was none."""
        super().__init__(text)
        self.status = status


class Proxy(Struct):
    """An HTTP proxy, and the hosts that are reached without it."""

    host: str
    port: int
    user: str = field(default="", repr=False)
    password: str = field(default="", repr=False)
    no_proxy: tuple[str, ...] = ()

    def __str__(self) -> str:
        """Its URL, without credentials."""
        return f"http://{authority(self.host, self.port)}"

    @property
    def headers(self) -> dict[str, str]:
        """The credentials, as a request carries them."""
        credentials = base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
        return {"Proxy-Authorization": f"Basic {credentials}"} if self.user else {}

    def is_for(self, host: str) -> bool:
        """Whether connections to this name or address go through the proxy.

        As in curl, a name in ``no_proxy`` includes the names below it, and a network matches
        addresses only: names are not resolved, which often only the proxy can do.
        """
        name = host.lower().rstrip(".")
        if "*" in self.no_proxy:
            return False
        try:
            address = ip_address(name.partition("%")[0])
        except ValueError:
            domains = (pattern.lower().lstrip("*").strip(".") for pattern in ("localhost", *self.no_proxy))
            return not any(f".{name}".endswith(f".{domain}") for domain in domains)
        address = getattr(address, "ipv4_mapped", None) or address
        if address.is_loopback:
            return False
        for entry in self.no_proxy:
            try:
                if address in ip_network(entry, strict=False):
                    return False
            except ValueError:
                continue  # a name
        return True

    async def tunnel(self, connection: socket.socket, host: str, port: int) -> None:
        """Make ``connection``, a non-blocking socket connected to the proxy, lead to ``host``.

        No byte after the proxy's response is read. The caller limits the time, and closes the socket.

        Raises:
            ProxyRefused: it refuses, or is no HTTP proxy.
            OSError: the connection broke.
        """
        if not _HOST.fullmatch(host):  # it comes from another site's record
            raise ProxyRefused(f"{host!r} is no host name, so the proxy {self} is not asked for it")
        target = authority(host, port)
        lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}"]
        lines += [f"{name}: {value}" for name, value in self.headers.items()]
        request = "\r\n".join((*lines, "", "")).encode()
        await asyncio.get_running_loop().sock_sendall(connection, request)
        head = await _read_head(connection)
        if not head:
            raise ProxyRefused(
                f"the proxy {self} hangs up when asked for {target};"
                " check that it is an HTTP proxy which this machine may use"
            )
        found = _STATUS.match(head)
        if found is None or not _HEAD_END.search(head):
            raise ProxyRefused(f"{self} does not respond as an HTTP proxy does; check [network] proxy")
        status = int(found[1])
        if not HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
            raise self.refusal(status, host, port, head)

    def connect(
        self,
        host: str,
        port: int,
        timeout_s: float,
        create_connection: Callable[[tuple[str, int], float], socket.socket] = socket.create_connection,
    ) -> socket.socket:
        """Return a non-blocking socket that leads to ``host``; for commands, which have no event loop.

        Raises:
            ProxyRefused: the proxy cannot be reached, or as ``tunnel``.
            TimeoutError: the proxy has no connection to ``host`` in time.
        """
        try:
            connection = create_connection((self.host, self.port), timeout_s)
        except OSError as error:
            raise self.unreachable(error) from error
        try:
            connection.setblocking(False)
            asyncio.run(asyncio.wait_for(self.tunnel(connection, host, port), timeout_s))
        except BaseException:
            connection.close()
            raise
        return connection

    def unreachable(self, error: OSError) -> ProxyRefused:
        """Return the error for a failed connection to the proxy itself."""
        why = error.strerror or "no response in time"
        return ProxyRefused(f"the proxy {self} cannot be reached ({why}); check its address and that it runs")

    def refusal(self, status: int, host: str, port: int, head: bytes = b"") -> ProxyRefused:
        """Return the error for a response with this status; ``head``: its lines, if they are known."""
        remedy = self._remedy(status, head, port)
        return ProxyRefused(f"the proxy {self} responds with {status} for {authority(host, port)}: {remedy}", status)

    def _remedy(self, status: int, head: bytes, port: int) -> str:
        # tinyproxy answers a wrong password with 401.
        if status in (HTTPStatus.PROXY_AUTHENTICATION_REQUIRED, HTTPStatus.UNAUTHORIZED):
            offered = _SCHEMES.findall(b" ".join(_CHALLENGES.findall(head)))
            schemes = sorted({scheme.decode().lower() for scheme in offered})
            if schemes and "basic" not in schemes:
                return (
                    f"it wants a login by {' or '.join(schemes)}, and Atoll has only Basic;"
                    " ask its administrator for that, or to exempt this machine"
                )
            what = "it refuses the user or password; check" if self.user else "it wants a password; set"
            return f"{what} [network] proxy_user and proxy_password_file"
        if status == HTTPStatus.FORBIDDEN:
            allow = "ask its administrator to allow this host and port"
            if port == 443:  # noqa: PLR2004 - HTTPS
                return allow
            return f"{allow}, or give that site mesh_port = 443, the only port that many proxies allow"
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED:
            return "it cannot reach that address; check the name, that the site runs, and that its port is open"
        return "it opens no tunnel; check [network] proxy, and that it allows the method CONNECT"


async def _read_head(connection: socket.socket) -> bytes:
    """Read up to the empty line; less if the connection ends, or if this is not HTTP."""
    loop, head = asyncio.get_running_loop(), b""
    while len(head) < HEAD_BYTES_MAX and b"HTTP/".startswith(head[:5]):
        if not (first := await loop.sock_recv(connection, 1)):
            break
        head += first
        try:
            waiting = connection.recv(HEAD_BYTES_MAX, socket.MSG_PEEK)
        except BlockingIOError:
            waiting = b""
        end = _HEAD_END.search(head + waiting)
        if wanted := end.end() - len(head) if end else len(waiting):
            head += connection.recv(wanted)
        if end:
            break
    return head


def authority(host: str, port: int) -> str:
    """Return ``host:port``, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
