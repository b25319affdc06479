"""Asks another site to renew this site's certificate, over TLS without client certificate.

The other site first identifies itself (``GET /join/1/chain``), then gets a request that is valid for it only.
"""

import socket
import ssl
from collections.abc import Callable
from http import HTTPStatus

import aiohttp

from agent.drivers.mesh.client import read_body
from agent.drivers.mesh.routes import CHAIN_PATH, RENEWAL_PATH
from agent.drivers.network import tls
from agent.drivers.network.http_client import url_host
from agent.drivers.network.http_proxy import Proxy
from agent.drivers.network.tcp_connect import link_socket
from agent.drivers.system.clock import wall
from agent.drivers.system.cpu_starvation import patient_timeout
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.system.link_timeouts import kernel_round_trip_s
from agent.foundation.errors import Malformed, Refused, Unreachable
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import link_limit_s
from agent.logic.identity.certificates import read_passport
from agent.logic.identity.join_tokens import IssuerProof
from agent.logic.identity.renewal_protocol import REPLY_ENTRIES_BYTES_MAX, RenewalReply, make_renewal
from agent.wire.documents.site_move import SiteMove
from agent.wire.membership_records import CertificateChain, Endpoint
from agent.wire.messagepack_codec import pack, unpack

TIMEOUT_S = 10.0
ANSWER_BYTES_MAX = (16 << 10) + REPLY_ENTRIES_BYTES_MAX
"""Three certificates of 2 KiB, a few addresses, and missing entries of the trust log."""
REFUSAL_CHARS_MAX = 400


class RenewalCalls:
    """Makes renewal calls, each on a new connection."""

    def __init__(
        self, keys: Callable[[], SiteKeys], trust_head: Callable[[], bytes] = bytes, proxy: Proxy | None = None
    ) -> None:
        """``keys`` and ``trust_head`` return this site's current ones."""
        self._keys, self._trust_head, self._proxy = keys, trust_head, proxy

    async def ask(self, endpoint: Endpoint, move: SiteMove | None = None) -> RenewalReply:
        """Ask the site at ``endpoint``; the returned chain is not verified yet.

        Raises:
            Unreachable: no connection, another cluster, or no answer in time.
            Refused: the site refuses; the text is its reason.
            Malformed: the answer does not decode.
        """
        keys = self._keys()

        def request(there: SiteId) -> bytes:
            if there == keys.site:
                raise Unreachable("this site itself responds", why="it is its own address")
            made = make_renewal(
                there, keys.passport, keys.site_private, keys.gossip_private, wall(), self._trust_head(), move
            )
            return pack(made)

        answer = await self.post(endpoint.host, endpoint.mesh_port, RENEWAL_PATH, request, TIMEOUT_S, ANSWER_BYTES_MAX)
        return unpack(RenewalReply, answer, ANSWER_BYTES_MAX)

    async def post(
        self, host: str, port: int, path: str, request: Callable[[SiteId], bytes], timeout_s: float, bytes_max: int
    ) -> bytes:
        """Send what ``request`` makes for the site that answers at the address; returns and raises as ``ask``."""
        keys = self._keys()
        proxy = self._proxy if self._proxy and self._proxy.is_for(host) else None
        sockets: list[socket.socket] = []

        def new_socket(found: tuple[int, int, int, str, object]) -> socket.socket:
            sockets.append(link_socket(found))
            return sockets[-1]

        def link_extra_s() -> float:
            # A site whose certificate has expired gets no acks, so only TCP knows the round trip.
            return link_limit_s(0.0, max(map(kernel_round_trip_s, sockets), default=0.0))

        connector = aiohttp.TCPConnector(ssl=tls.renew_context(keys), limit=1, socket_factory=new_socket)
        base = f"https://{url_host(host)}:{port}"
        try:
            async with (
                patient_timeout(timeout_s, extra_s=link_extra_s),
                aiohttp.ClientSession(
                    base, connector=connector, auto_decompress=False, cookie_jar=aiohttp.DummyCookieJar()
                ) as session,
            ):
                shown = unpack(IssuerProof, await _request(session, proxy, "GET", CHAIN_PATH, None))
                there = read_passport(CertificateChain(shown.chain), keys.root)
                return await _request(session, proxy, "POST", path, request(there.site), bytes_max)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise Unreachable("it does not respond", why=_reason(error, host, port, proxy)) from None


async def _request(
    session: aiohttp.ClientSession,
    proxy: Proxy | None,
    method: str,
    path: str,
    body: bytes | None,
    bytes_max: int = ANSWER_BYTES_MAX,
) -> bytes:
    async with session.request(
        method,
        path,
        data=body,
        allow_redirects=False,
        proxy=str(proxy) if proxy else None,
        proxy_headers=proxy.headers if proxy else None,
    ) as response:
        data = await read_body(response, bytes_max)
        if response.status == HTTPStatus.OK:
            return data
        text = data[:REFUSAL_CHARS_MAX].decode("utf-8", "replace")
        if response.status == HTTPStatus.FORBIDDEN:
            raise Refused(text)
        raise Malformed(f"{path} got the response {response.status}", why=text)


def _reason(error: BaseException, host: str, port: int, proxy: Proxy | None) -> str:
    if proxy and isinstance(error, aiohttp.ClientHttpProxyError):
        return str(proxy.refusal(error.status, host, port))
    if proxy and isinstance(error, aiohttp.ClientProxyConnectionError):
        return str(proxy.unreachable(error.os_error))
    if isinstance(error, TimeoutError):
        return "no response in time"
    inner = getattr(error, "certificate_error", None) or getattr(error, "os_error", None) or error
    if isinstance(inner, ssl.SSLError):
        return f"TLS failed: {getattr(inner, 'verify_message', '') or inner.reason or inner}"
    return str(inner) or type(error).__name__
