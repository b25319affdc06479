"""Makes a member an issuer: the site creates a key, and the root certifies it.

1. The site creates an issuer key and a request (``make_issuer_request``). The request is not
   secret, and useless without the root's signature.
2. Where the root key is, the operator checks the request against the trust log and signs an
   ``AddIssuer`` entry with the certificate (``certify_request``).
3. The entry is submitted at any site. When the trust log brings it to the site with the key, that
   site is an issuer.
"""

from dataclasses import dataclass, replace
from datetime import datetime

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from agent.foundation.errors import Refused
from agent.foundation.ids import short
from agent.logic.identity.certificates import Identity, RootKey, certify_issuer, key_id, read_passport
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_entries import AddIssuer
from agent.logic.identity.trust_log_signing import sign_entry
from agent.wire.membership_records import CertificateChain, Counter, Identifier, Signature
from agent.wire.messagepack_codec import pack

_DOMAIN = b"atoll issuer request 1\0"


@dataclass(frozen=True, slots=True)
class IssuerRequest:
    """A site's request to become an issuer with this key."""

    passport: CertificateChain
    issuer_key: Identifier
    """Raw Ed25519 public key; the private half stays at the site."""
    at_ms: Counter
    """Unix time, for a person."""
    signature: Signature
    """Made with the site's key."""
    proof: Signature
    """Made with the issuer key, which proves that the site has it."""


def make_issuer_request(
    passport: CertificateChain, site_private: Ed25519PrivateKey, issuer_private: Ed25519PrivateKey, now: datetime
) -> IssuerRequest:
    """Create the request, signed with both keys."""
    raw = issuer_private.public_key().public_bytes_raw()
    unsigned = IssuerRequest(passport, raw, int(now.timestamp() * 1000), b"", b"")
    body = _DOMAIN + pack(unsigned)
    return replace(unsigned, signature=site_private.sign(body), proof=issuer_private.sign(body))


def check_issuer_request(request: IssuerRequest, log: TrustLog) -> Identity:
    """Verify a request and return the member that made it.

    Its certificate may have expired: the operator decides, and the site renews it by itself.

    Raises:
        Refused: not a member of this cluster, revoked, or without the keys.
        Malformed: the passport holds no certificates of this protocol.
    """
    identity = read_passport(request.passport, log.root)
    who = f"{identity.claims.name} ({short(identity.site)})"
    if identity.is_revoked(log.revoked()):
        raise Refused(f"{who} is revoked", mend="choose another site as issuer")
    body = _DOMAIN + pack(replace(request, signature=b"", proof=b""))
    try:
        identity.public_key.verify(request.signature, body)
        issuer_key = Ed25519PublicKey.from_public_bytes(request.issuer_key)
        issuer_key.verify(request.proof, body)
    except (InvalidSignature, ValueError):
        raise Refused(
            f"the request is not signed by {who} and the key it asks to certify",
            mend="make it again: atoll issuer request",
        ) from None
    if key_id(issuer_key) in log.revoked():
        raise Refused(
            f"the issuer key {short(key_id(issuer_key))} of {who} was removed",
            why="a removed key never comes back",
            mend="start the site's agent again: it then makes a new key",
        )
    return identity


def certify_request(request: IssuerRequest, log: TrustLog, root: RootKey, now: datetime) -> tuple[Identity, bytes]:
    """The member, and the packed trust log entry that makes it an issuer; submit it at any site.

    Raises:
        Refused: as ``check_issuer_request`` and ``sign_entry``, or the root key is another
            cluster's.
        Malformed: as ``check_issuer_request``.
    """
    if root.certificate != log.root:
        raise Refused("this is the root key of another cluster", mend="use this cluster's")
    identity = check_issuer_request(request, log)
    public_key = Ed25519PublicKey.from_public_bytes(request.issuer_key)
    certificate = certify_issuer(root, public_key, now)
    action = AddIssuer(certificate, bytes(identity.site))
    return identity, sign_entry(log, action, root.private_key, now)
