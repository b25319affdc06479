"""Maps errors of libraries and the kernel to ``agent.logic.site.unreachable_reason_codes``."""

import errno
import socket
import ssl
from collections.abc import Iterator

import aiohttp

from agent.foundation.errors import AtollError, Malformed, Unreachable
from agent.logic.site.unreachable_reason_codes import UnreachableReason

CHAIN_MAX = 8
"""Longest chain of causes that is followed."""


class NotConnected(Unreachable):
    """No connection was made, so the request was not sent."""


_ERRNO = {
    errno.ECONNREFUSED: UnreachableReason.REFUSED,
    errno.ETIMEDOUT: UnreachableReason.TIMED_OUT,
    errno.EHOSTUNREACH: UnreachableReason.NO_ROUTE,
    errno.ENETUNREACH: UnreachableReason.NO_ROUTE,
    errno.ENETDOWN: UnreachableReason.NO_ROUTE,
    errno.EADDRNOTAVAIL: UnreachableReason.NO_ROUTE,
    errno.EAFNOSUPPORT: UnreachableReason.NO_ROUTE,
    errno.EINVAL: UnreachableReason.NO_ROUTE,  # for example a link-local address without its interface
    errno.EPERM: UnreachableReason.NOT_ALLOWED,
    errno.EACCES: UnreachableReason.NOT_ALLOWED,
    errno.ECONNRESET: UnreachableReason.BROKEN_OFF,
    errno.EPIPE: UnreachableReason.BROKEN_OFF,
}
_VERIFY = {  # X509_V_ERR_* (openssl-verify(1)): faults of the peer's chain
    2: UnreachableReason.WRONG_CLUSTER,
    18: UnreachableReason.WRONG_CLUSTER,
    19: UnreachableReason.WRONG_CLUSTER,
    20: UnreachableReason.WRONG_CLUSTER,
    21: UnreachableReason.WRONG_CLUSTER,
    7: UnreachableReason.WRONG_CLUSTER,
    9: UnreachableReason.NOT_YET_VALID,
    10: UnreachableReason.EXPIRED,
}
_ALERTS = {  # faults of our chain reported by the peer (RFC 8446, section 6.2), with OpenSSL's names
    "UNKNOWN_CA": UnreachableReason.WE_WRONG_CLUSTER,
    "CERTIFICATE_EXPIRED": UnreachableReason.WE_EXPIRED,
    "CERTIFICATE_REVOKED": UnreachableReason.WE_REVOKED,
    "BAD_CERTIFICATE": UnreachableReason.WE_NOT_YET_VALID,  # OpenSSL's alert for X509_V_ERR_CERT_NOT_YET_VALID
}
_REFUSALS = (  # texts of agent.logic.identity.certificates and agent.drivers.network.tls
    ("is revoked", UnreachableReason.REVOKED, UnreachableReason.WE_REVOKED),
    ("is retired", UnreachableReason.REVOKED, UnreachableReason.WE_REVOKED),
    ("has expired", UnreachableReason.EXPIRED, UnreachableReason.WE_EXPIRED),
    ("is not valid yet", UnreachableReason.NOT_YET_VALID, UnreachableReason.WE_NOT_YET_VALID),
    ("another cluster", UnreachableReason.WRONG_CLUSTER, UnreachableReason.WE_WRONG_CLUSTER),
    ("another site than", UnreachableReason.OTHER_SITE, UnreachableReason.TURNED_AWAY),
    ("does not speak this protocol", UnreachableReason.NOT_ATOLL, UnreachableReason.TURNED_AWAY),
    ("shows no certificate", UnreachableReason.NOT_ATOLL, UnreachableReason.TURNED_AWAY),
)


def cause_of(error: BaseException) -> UnreachableReason:
    """Return why a call failed; ``UnreachableReason.OTHER`` if unknown."""
    seen = list(_chain(error))
    for judge in (_of_ours, _of_tls, _of_kernel):
        for exception in seen:
            if (cause := judge(exception)) is not None:
                return cause
    return UnreachableReason.OTHER


def cause_of_refusal(status: int, text: str) -> UnreachableReason:
    """Return why a site refused a call, by HTTP status and text."""
    if status == 403:  # noqa: PLR2004 - Forbidden
        for words, _, theirs in _REFUSALS:
            if words in text:
                return theirs
        return UnreachableReason.TURNED_AWAY
    return UnreachableReason.NOT_ATOLL if status in (404, 405) else UnreachableReason.TURNED_AWAY


def _of_ours(error: BaseException) -> UnreachableReason | None:
    if not isinstance(error, AtollError):
        return None
    for words, ours, _ in _REFUSALS:
        if words in str(error):
            return ours
    return UnreachableReason.NOT_ATOLL if isinstance(error, Malformed) else UnreachableReason.OTHER


def _of_tls(error: BaseException) -> UnreachableReason | None:
    if not isinstance(error, ssl.SSLError) or isinstance(error, aiohttp.ClientError):
        return None  # aiohttp only wraps the real error
    if isinstance(error, ssl.SSLCertVerificationError):
        return _VERIFY.get(getattr(error, "verify_code", 0), UnreachableReason.WRONG_CLUSTER)
    reason = error.reason or ""
    alert = next((cause for words, cause in _ALERTS.items() if words in reason), None)
    if "ALERT" in reason:
        return alert or UnreachableReason.TURNED_AWAY
    is_eof = isinstance(error, ssl.SSLEOFError)
    return UnreachableReason.BROKEN_OFF if is_eof else UnreachableReason.NOT_ATOLL


def _of_kernel(error: BaseException) -> UnreachableReason | None:
    for kinds, cause in (
        ((aiohttp.ClientConnectorDNSError, socket.gaierror), UnreachableReason.UNKNOWN_NAME),
        ((TimeoutError,), UnreachableReason.TIMED_OUT),
        ((aiohttp.ServerDisconnectedError, ConnectionResetError), UnreachableReason.BROKEN_OFF),
        ((aiohttp.ClientResponseError,), UnreachableReason.NOT_ATOLL),
    ):
        if isinstance(error, kinds):
            return cause
    return _ERRNO.get(error.errno or 0) if isinstance(error, OSError) else None


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield the error and its causes, outermost first."""
    waiting: list[BaseException] = [error]
    for _ in range(CHAIN_MAX):
        if not waiting:
            return
        one = waiting.pop(0)
        yield one
        behind = (
            getattr(one, "certificate_error", None),
            getattr(one, "os_error", None),
            one.__cause__,
            one.__context__ if not one.__suppress_context__ else None,
        )
        waiting += [other for other in behind if isinstance(other, BaseException) and other is not one]
