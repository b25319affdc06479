"""Opens a connection to a site that takes logins: TCP, perhaps through a proxy, then TLS and the key's proof."""

import http.client
import json
import socket
import ssl
from base64 import b64encode
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from urllib.parse import unquote, urlsplit
from urllib.request import getproxies, proxy_bypass

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.shared.client import Json, error_from
from agent.foundation.errors import Malformed, Refused, Unreachable
from agent.logic.identity.certificates import read_verified_leaf
from agent.logic.identity.invitations import LoginSite
from agent.logic.identity.login_handshake import Purpose, make_proof

STEP_S = 5.0
"""For each round trip until the site has taken the key. After that, the next site is tried."""
LINE_BYTES_MAX = 16 << 10
"""Of the site's lines in the handshake; the longest has the patterns of a publisher's models."""
KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S = 15, 3
"""A model's trial may be silent for minutes, so only TCP can tell that the link is dead."""


@dataclass(frozen=True, slots=True)
class LoginReply:
    """What a site says of the key."""

    name: str
    roles: tuple[str, ...]
    models: tuple[str, ...]


def describe(site: LoginSite) -> str:
    """Return the site's name and address, for messages."""
    host = site.address.host
    return f"{site.name} ({f'[{host}]' if ':' in host else host}:{site.address.port})"


def connect(site: LoginSite, root: bytes, key: Ed25519PrivateKey, purpose: Purpose) -> tuple[ssl.SSLSocket, LoginReply]:
    """Return a connection on which HTTP may begin.

    Raises:
        Unreachable: the site does not answer, or something else does at its address.
        AtollError: it refuses the key.
    """
    try:
        connection = _tls_context(root).wrap_socket(_open_tcp(site))
    except ssl.SSLCertVerificationError as error:
        raise Unreachable(describe(site), why=_explain(error)) from error
    except (OSError, http.client.HTTPException) as error:
        raise Unreachable(describe(site), why=explain_failure(error)) from error
    try:
        return connection, _prove(connection, site, root, key, purpose)
    except BaseException as error:
        connection.close()
        if isinstance(error, OSError):
            raise Unreachable(describe(site), why=explain_failure(error)) from error
        raise


def explain_failure(error: BaseException) -> str:
    """Say in a few words why a connection has failed."""
    if isinstance(error, TimeoutError):
        return "no response in time"
    if isinstance(error, ConnectionRefusedError):
        return "nothing listens there"
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


def _prove(
    connection: ssl.SSLSocket, site: LoginSite, root: bytes, key: Ed25519PrivateKey, purpose: Purpose
) -> LoginReply:
    try:
        shown = read_verified_leaf(connection.getpeercert(binary_form=True) or b"", root)
    except (Malformed, Refused) as error:
        raise Unreachable(describe(site), why=f"its certificate is no site's: {error.what}") from None
    # Only an issuer can certify that a site has replaced another, as after ``atoll recover``.
    if site.site not in (shown.site, *shown.claims.replaces):
        why = (
            f"another site, {shown.claims.name}, responds there; if it has replaced this one, ask for a new invitation"
        )
        raise Unreachable(describe(site), why=why)
    try:
        challenge = bytes.fromhex(_read_line(connection)["challenge"])
        connection.sendall(make_proof(key, shown.site, challenge, purpose))
        answer = _read_line(connection)
        if "error" in answer:
            raise error_from(answer["status"], answer)
        return LoginReply(answer["name"], tuple(answer["roles"]), tuple(answer["models"]))
    except (KeyError, TypeError, ValueError):
        raise Unreachable(describe(site), why="that is not its port for logins") from None


def _read_line(connection: ssl.SSLSocket) -> Json:
    """The site sends nothing after a line until it gets an answer, so nothing is read beyond it."""
    line = b""
    while not line.endswith(b"\n") and len(line) < LINE_BYTES_MAX:
        if not (piece := connection.recv(LINE_BYTES_MAX)):
            raise ConnectionResetError("it closed the connection")
        line += piece
    return dict(json.loads(line))


@cache
def _tls_context(root: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the certificate names the site's id, which ``_prove`` compares
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_STRICT
    context.load_verify_locations(cadata=root)
    return context


def _explain(error: ssl.SSLCertVerificationError) -> str:
    if "expired" in error.verify_message or "not yet valid" in error.verify_message:
        return f"its {error.verify_message}; check this machine's clock, and `atoll doctor` at the site"
    return "the certificate there is not of this cluster; a proxy that opens TLS must let this address pass"


def _open_tcp(site: LoginSite) -> socket.socket:
    host, port = site.address.host, site.address.port
    if proxy := _proxy_for(host):
        connection = _open_tunnel(proxy, host, port)
    else:
        connection = socket.create_connection((host, port), STEP_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # macOS has another name for the first.
    idle = getattr(socket, "TCP_KEEPIDLE", None) or getattr(socket, "TCP_KEEPALIVE", None)
    for option, value in ((idle, KEEPALIVE_IDLE_S), (getattr(socket, "TCP_KEEPINTVL", None), KEEPALIVE_INTERVAL_S)):
        if option is not None:
            with suppress(OSError):  # older systems keep their own times
                connection.setsockopt(socket.IPPROTO_TCP, option, value)
    return connection


def _proxy_for(host: str) -> str:
    """Follow ``HTTPS_PROXY`` and ``NO_PROXY``, or the system's settings, as other programs of a laptop do."""
    proxies = getproxies()
    if not (proxy := proxies.get("https", "")) or proxy_bypass(host):
        return ""
    from agent.drivers.network.http_proxy import Proxy  # noqa: PLC0415 - asyncio, for few users

    exceptions = tuple(proxies.get("no", "").replace(",", " ").split())  # urllib knows no networks
    return proxy if Proxy("", 0, no_proxy=exceptions).is_for(host) else ""


def _open_tunnel(proxy: str, host: str, port: int) -> socket.socket:
    try:
        parts = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        through = http.client.HTTPConnection(parts.hostname or "", parts.port or 80, timeout=STEP_S)
    except ValueError:
        raise OSError("HTTPS_PROXY is no address") from None
    if parts.scheme.startswith("socks"):
        raise OSError("HTTPS_PROXY names a SOCKS proxy, and only HTTP proxies work; NO_PROXY can exempt the site")
    if parts.scheme != "http":
        raise OSError("HTTPS_PROXY must begin with http://: proxies that speak TLS are not supported")
    headers = {}
    if parts.username:
        if "://" not in proxy:
            raise OSError(
                "HTTPS_PROXY has a login but no scheme; write http:// before it, if it may travel unencrypted"
            )
        credentials = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        headers["Proxy-Authorization"] = f"Basic {b64encode(credentials.encode()).decode()}"
    through.set_tunnel(host, port, headers)
    try:
        through.connect()
    except OSError as error:
        through.close()
        raise OSError(f"through the proxy {parts.hostname} (see NO_PROXY): {explain_failure(error)}") from error
    return through.sock
