"""Certificate renewal: an issuer certifies a known key again, with the same claims.

Only the dates and the gossip key can change; name and place need an admin's ``SiteMove``.
An expired certificate may be renewed for ``EXPIRED_GRACE``, a revoked one never. The site signs the request with its
key, so no TLS client certificate is needed, and a site with an expired certificate can return
(``agent.drivers.network.tls.renew_context``).

A certificate of a removed issuer proves nothing. But a site that is restored from an old backup has no other, so the
asked site goes by the certificate that it knows for the same key, if an issuer that is still trusted has signed that.

Replaying a request is harmless: the new certificate is for the same key.
"""

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Annotated

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from agent.foundation.errors import Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.logic.identity.certificates import (
    EXPIRED_GRACE,
    Identity,
    IssuerKey,
    check_standing,
    is_signed_with,
    issue_site,
    verify_passport,
)
from agent.logic.identity.claims import Claims
from agent.logic.identity.trust_log import TrustLog
from agent.wire.documents.site_move import SiteMove
from agent.wire.limits import TRUST_ENTRY_BYTES_MAX
from agent.wire.membership_records import CertificateChain, Chain, Counter, Endpoint, Identifier, Signature, Site
from agent.wire.messagepack_codec import AtMost, omitted, pack
from agent.wire.trust_heads import TrustHeads

SKEW = timedelta(hours=1)
"""Largest age of a request, and difference between clocks; equal to the back-dating of
certificates."""

REFERRALS_MAX = 8
"""A cluster has two issuers or a few more."""

REPLY_ENTRIES_MAX = 128
REPLY_ENTRIES_BYTES_MAX = 128 << 10
"""Trust log entries in one reply; an entry usually has 250 bytes."""
_DOMAIN = b"atoll renewal 1\0"


class RenewalRequest(Struct):
    """Asks an issuer for a new certificate (``POST /renew/1``)."""

    issuer: Site
    """The site that is asked; any other refuses."""
    passport: CertificateChain
    gossip_public_key: Identifier
    """Raw X25519: the same as before, or a new one."""
    at_ms: Counter
    """Unix time."""
    signature: Signature
    """Made with the site's key; excludes the fields below, which older versions do not know."""
    trust_head: Annotated[bytes, AtMost(32)] = omitted(b"")
    """Hash of the last trust log entry known to the sender. With an expired certificate it can make
    no other call, so this is how it learns of revocations."""
    move: SiteMove | None = omitted(None)
    """The admin's order that the site is ready to follow. Older issuers ignore it."""


class Referral(Struct):
    """Address of an issuer, as far as a member knows it."""

    site: Site
    endpoint: Endpoint


class RenewalReply(Struct):
    """The new certificates (site, then issuer; DER), or addresses of issuers."""

    chain: Chain
    """Empty if the replying site is not an issuer."""
    issuers: Annotated[tuple[Referral, ...], AtMost(REFERRALS_MAX)] = ()
    trust_entries: Annotated[tuple[Annotated[bytes, AtMost(TRUST_ENTRY_BYTES_MAX)], ...], AtMost(REPLY_ENTRIES_MAX)] = (
        omitted(())
    )
    """Trust log entries that the sender lacks, the oldest first; the rest comes with the next
    reply."""


def make_renewal(
    issuer: SiteId,
    passport: CertificateChain,
    site_private: Ed25519PrivateKey,
    gossip_private: X25519PrivateKey,
    now: datetime,
    trust_head: bytes = b"",
    move: SiteMove | None = None,
) -> RenewalRequest:
    """Create a request that only ``issuer`` accepts."""
    gossip = gossip_private.public_key().public_bytes_raw()
    unsigned = RenewalRequest(issuer, passport, gossip, int(now.timestamp() * 1000), b"")
    signature = site_private.sign(_DOMAIN + pack(unsigned))
    return replace(unsigned, signature=signature, trust_head=trust_head, move=move)


def with_trust(reply: RenewalReply, request: RenewalRequest, log: TrustLog) -> RenewalReply:
    """The reply with the trust log entries that the requesting site lacks."""
    if not request.trust_head:
        return reply
    theirs = TrustHeads(0, request.trust_head)
    entries, _ = log.lacking(theirs, REPLY_ENTRIES_MAX, REPLY_ENTRIES_BYTES_MAX)
    return replace(reply, trust_entries=entries)


def check_renewal(
    me: SiteId, request: RenewalRequest, log: TrustLog, now: datetime, known: Iterable[Identity] = (), root: bytes = b""
) -> Identity:
    """Verify a renewal request and return the site that sent it.

    Args:
        me: this site.
        request: as received.
        log: has the root and the revocations.
        now: wall-clock time, with time zone.
        known: the verified certificates that this site has of others; they may be expired or revoked.
        root: the root certificate, if the log is still empty.

    Raises:
        Refused: revoked, expired for too long, not signed with the certified key, meant for another
            issuer, or a clock is wrong.
        Malformed: the passport holds no certificates of this protocol.
    """
    if request.issuer != me:
        raise Refused("the renewal was meant for another issuer")
    apart_s = now.timestamp() - request.at_ms / 1000
    if abs(apart_s) > SKEW.total_seconds():
        raise Refused(
            "the clocks of the two sites differ too much",
            why=f"the issuer's says {now:%Y-%m-%d %H:%M} UTC, the other is"
            f" {_span(abs(apart_s))} {'behind' if apart_s > 0 else 'ahead'}",
            mend="set the clock that is wrong; the renewal is tried again by itself",
        )
    identity = verify_passport(request.passport, root or log.root, now, (), grace=EXPIRED_GRACE)
    revoked = log.reasons()
    if identity.issuer in revoked:
        trusted = [other for other in known if other.site == identity.site and other.issuer not in revoked]
        identity = max(trusted, key=lambda other: other.not_before, default=identity)
    check_standing(identity, now, revoked, grace=EXPIRED_GRACE)
    body = _DOMAIN + pack(replace(request, signature=b"", trust_head=b"", move=None))
    if not is_signed_with(identity.public_key, request.signature, body):
        raise Refused(f"the renewal is not signed by {short(identity.site)}")
    return identity


def renew(
    issuer: IssuerKey,
    me: SiteId,
    request: RenewalRequest,
    log: TrustLog,
    now: datetime,
    claims: Claims | None = None,
    known: Iterable[Identity] = (),
) -> RenewalReply:
    """Certify a member again; ``claims`` replace those of its certificate. ``known``: see ``check_renewal``.

    Raises:
        Refused, Malformed: as ``check_renewal``; or the issuer's own certificate has expired.
    """
    identity = check_renewal(me, request, log, now, known)
    claims = replace(claims or identity.claims, gossip_key=request.gossip_public_key)
    leaf = issue_site(issuer, identity.public_key, claims, now)
    return RenewalReply((leaf, issuer.certificate))


def renew_myself(issuer: IssuerKey, identity: Identity, now: datetime) -> tuple[bytes, ...]:
    """New certificates for an issuer's own site.

    Raises:
        Refused: the issuer's own certificate has expired.
    """
    return issue_site(issuer, identity.public_key, identity.claims, now), issuer.certificate


def check_renewed(former: Identity, chain: tuple[bytes, ...], log: TrustLog, now: datetime) -> Identity:
    """Check a renewed certificate of this site before it is stored.

    Raises:
        Refused: it is for another site or gossip key, revoked, not valid now, or no newer than the
            present one. One of the same second is accepted, because the operator may ask just after
            the site itself did.
        Malformed: not certificates of this protocol.
    """
    identity = verify_passport(CertificateChain(chain), log.root, now, log.revoked())
    if (identity.site, identity.claims.gossip_key) != (former.site, former.claims.gossip_key):
        raise Refused("the issuer certified another key than asked for")
    dates, present = ((compared.not_before, compared.not_after) for compared in (identity, former))
    # Members keep the later of two certificates, so one with other claims must be later.
    is_same = dates == present and identity.claims == former.claims
    if not is_same and (dates[0] < present[0] or dates[1] <= present[1]):
        raise Refused(
            "the new certificate is no newer than the present one",
            why=f"it begins {identity.not_before.isoformat()}, the present one {former.not_before.isoformat()}",
            mend="the issuer's clock is behind, or its own certificate ends (atoll doctor there)",
        )
    return identity


def _span(seconds: float) -> str:
    days, hours = divmod(seconds / 3600, 24)
    return f"{days:.0f} days" if days >= 2 else f"{hours + 24 * days:.1f} hours"  # noqa: PLR2004 - days are too coarse below
