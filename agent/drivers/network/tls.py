"""TLS between sites: version 1.3 with client certificates; sites are identified by key, not host name.

OpenSSL verifies that the peer has the key and that its certificate chain ends at the cluster's root.
``peer_identity`` then checks cluster, dates and revocation, and the caller compares the site id with the
expected one.

Servers also accept peers without a certificate, because joining and renewing an expired certificate need that.
``peer_identity`` is None for them, and all other routes refuse them. Session tickets are off, so revocations
are checked on each connection. Certificates are loaded from the identity folder, because Python's ``ssl`` only
accepts files.
"""

import ssl
from asyncio.sslproto import SSLProtocol
from collections.abc import Callable, Collection
from datetime import datetime

from agent.drivers.system.keystore import SiteKeys
from agent.foundation.errors import Malformed, Refused
from agent.foundation.ids import SiteId, short
from agent.logic.identity.certificates import Identity, check_standing, read_verified_leaf

ALPN = "atoll/1"
DATA_ALPN = "atoll-data/1"
"""Offered besides ``ALPN`` by a client that wants the gateway; it is never selected, and older sites ignore it."""
NO_CHECK_TIME = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME (x509_vfy.h), which Python does not name."""

READ_BYTES = 64 << 10
"""Four TLS records instead of asyncio's sixteen: each connection has a buffer of this size, and a second one
for decrypted data. A site that collects a round's updates has some forty connections."""

Verify = Callable[[bytes], Identity]
"""Checks a leaf certificate (DER) that TLS has verified; raises Refused or Malformed."""
Connection = ssl.SSLObject | ssl.SSLSocket


def use_small_buffers() -> None:
    """Make asyncio's TLS connections use small buffers."""
    SSLProtocol.max_size = READ_BYTES


def server_context(keys: SiteKeys) -> ssl.SSLContext:
    """Return the context of the mesh listeners: client certificates are requested, but optional."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _harden(context)
    context.num_tickets = 0
    context.verify_mode = ssl.CERT_OPTIONAL
    _trust(context, keys)
    return context


def client_context(keys: SiteKeys, *, is_data: bool = False) -> ssl.SSLContext:
    """Return the context for calls to members: accepts only sites of this cluster. ``is_data``: to their gateways."""
    context = _client(ssl.CERT_REQUIRED)
    if is_data:
        context.set_alpn_protocols([ALPN, DATA_ALPN])
    _trust(context, keys)
    return context


def join_context() -> ssl.SSLContext:
    """Return the context for joining with a token. It verifies **nothing** by itself.

    The joining site compares ``peer_leaf`` and the chain with its token
    (``agent.logic.identity.join_tokens.check_issuer``) before it sends its request.
    """
    return _client(ssl.CERT_NONE)


def renew_context(keys: SiteKeys) -> ssl.SSLContext:
    """Return the context for renewal: accepts sites of this cluster, sends no client certificate.

    Dates are not checked, because this site's clock may be wrong; the other site reports by how much. No
    secrets are sent, and the reply is verified separately (``agent.logic.identity.renewal_protocol.check_renewed``).
    """
    context = _client(ssl.CERT_REQUIRED)
    context.verify_flags |= ssl.VerifyFlags(NO_CHECK_TIME)
    context.load_verify_locations(cadata=keys.root)
    return context


def reload_certificate(context: ssl.SSLContext, keys: SiteKeys) -> None:
    """Let new connections of a live context show the renewed certificate of the same key."""
    context.load_cert_chain(keys.directory / "chain.pem", keys.directory / "site.key")


def verifier(
    keys: SiteKeys,
    revoked: Callable[[], Collection[bytes]],
    clock: Callable[[], datetime],
    require_current: Callable[[Identity], None] = lambda _: None,
) -> Verify:
    """Return the ``verify`` function for ``peer_identity``: checks cluster, dates, revocation and replacement.

    Args:
        keys: contain the cluster's root.
        revoked: returns the ids of revoked sites and removed issuers (``TrustLog.revoked``).
        clock: wall-clock time, with time zone.
        require_current: refuses replaced identities (``KnownIdentities.require_current``).
    """

    def verify(leaf: bytes) -> Identity:
        identity = read_verified_leaf(leaf, keys.root)
        require_current(identity)
        check_standing(identity, clock(), revoked())
        return identity

    return verify


def peer_identity(connection: Connection | None, verify: Verify) -> Identity | None:
    """Return the verified peer of a finished handshake; None without a certificate.

    Raises:
        Refused: revoked, expired, of another cluster, or another protocol than ``ALPN``.
        Malformed: not a site certificate.
    """
    if connection is None:
        raise Refused("the connection is not encrypted", mend="use the mesh port with TLS")
    assert connection.context.verify_mode is not ssl.CERT_NONE  # else the chain would be unverified
    if connection.selected_alpn_protocol() != ALPN:
        raise Refused("the peer does not speak this protocol", why=f"ALPN {ALPN} was not agreed")
    leaf = connection.getpeercert(binary_form=True)
    return None if leaf is None else verify(leaf)


def require_peer(connection: Connection | None, verify: Verify, target: SiteId) -> Identity:
    """As ``peer_identity``, and require the site ``target``. Call it before sending anything.

    Raises:
        Refused: another site answers, or as ``peer_identity``.
        Malformed: as ``peer_identity``.
    """
    identity = peer_identity(connection, verify)
    if identity is None or identity.site != target:
        raise Refused(
            f"another site than {short(target)} responds at this address",
            why="it shows no identity" if identity is None else f"it is {short(identity.site)}",
            mend="wait for its record with the new address",
        )
    return identity


def peer_leaf(connection: Connection | None) -> bytes:
    """Return the server's leaf certificate (DER); with ``join_context`` it is unverified.

    Raises:
        Malformed: the server sent none.
    """
    leaf = None if connection is None else connection.getpeercert(binary_form=True)
    if leaf is None:
        raise Malformed("the peer shows no certificate")
    return leaf


def _client(verify_mode: ssl.VerifyMode) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # addresses change, the site id in the certificate does not
    context.verify_mode = verify_mode
    _harden(context)
    return context


def _harden(context: ssl.SSLContext) -> None:
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_3
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
    context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_STRICT
    context.set_alpn_protocols([ALPN])


def _trust(context: ssl.SSLContext, keys: SiteKeys) -> None:
    context.load_verify_locations(cadata=keys.root)
    reload_certificate(context, keys)
