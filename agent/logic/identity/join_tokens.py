"""Join tokens: a new site proves to an issuer that the operator invited it.

A token admits one key, once. Only the issuer that created it accepts it, so a local transaction is
enough to ensure that.

1. The new site connects to a seed over TLS and gets its ``IssuerProof``. ``check_issuer`` compares
   it with the token: the root's hash, the issuer's site id, and whether the TLS connection uses
   that site's key. Nothing of the token has been sent so far, so a false seed learns nothing.
2. ``make_request`` signs the request with the new site's key, and proves with an HMAC that it knows
   the secret. The HMAC covers the issuer and the whole request, so it is useless elsewhere, and the
   secret is never sent.
3. The issuer's ``redeem`` returns the claims to certify. Five wrong proofs block the token. The
   same key may repeat its request until the token expires, because a reply can get lost.
4. ``accept_reply`` checks the reply before anything is stored.

Text form: ``atoll1.`` and, in base64url, a 4-byte checksum and the packed token. Because of the
checksum, a mistyped token is recognised and does not count as a wrong proof.
"""

import hashlib
import hmac
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Collection
from dataclasses import field, replace
from datetime import UTC, datetime
from typing import Annotated, Literal, Protocol, TypeVar

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from agent.foundation.errors import Malformed, Refused, UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.foundation.randomness import Entropy
from agent.logic.identity.certificates import Identity, IssuerKey, cluster_id, issue_site, site_id, verify_passport
from agent.logic.identity.claims import LIFE_S_MAX, REPLACES_MAX, ROLES_MAX, Claims, Tier, check_place
from agent.logic.identity.trust_log import TrustLog
from agent.wire.membership_records import (
    CertificateChain,
    Chain,
    Der,
    Identifier,
    Name,
    PackedTrustLog,
    Port,
    Signature,
    Site,
)
from agent.wire.messagepack_codec import AtMost, Length, Range, omitted, pack, unpack

TTL_S_DEFAULT = 3600.0
TTL_S_MAX = 7 * 86_400.0
"""Short, because a token is a password that people copy and paste."""
LIFE_S_MIN = 30
"""With a shorter lifetime a site would do little else than renew."""
WRONG_TRIES_MAX = 5
SEEDS_MAX = 4
TOKEN_CHARS_MAX = 1024
"""Four seeds with the longest names take about 800."""

_PREFIX = "atoll1."
_CHECKSUM_BYTES = 4
_PROOF_DOMAIN = b"atoll-join"
_REQUEST_DOMAIN = b"atoll join request 1\0"

T = TypeVar("T")
TokenId = Annotated[bytes, Length(8)]
Host = Annotated[str, AtMost(64)]
Seeds = Annotated[tuple[tuple[Host, Port], ...], AtMost(SEEDS_MAX)]
KEY_IS_GONE = "this key is revoked or retired"
"""A joining site looks for these words, also in the answer of an older issuer."""


class Token(Struct):
    """What the operator copies from the issuer to the new site."""

    root: Identifier
    """SHA-256 of the root's public key (SPKI): the cluster's id."""
    issuer: Site
    token_id: TokenId
    secret: Annotated[bytes, Length(16)] = field(repr=False)
    name: Name
    seeds: Seeds
    """Addresses of the issuer (host, mesh port), best first; if empty, it is found by multicast
    DNS."""


class TokenRow(Struct):
    """What the issuer stores (table ``tokens``): enough to check a token, not enough to recreate it."""

    cluster: Identifier
    issuer: Site
    token_id: TokenId
    proof_key: Identifier = field(repr=False)
    name: Name
    region: Name
    tier: Tier
    jurisdiction: Name
    roles: Annotated[tuple[Name, ...], AtMost(ROLES_MAX)]
    expires_at: Annotated[float, Range(0.0, 1e12)]
    """Unix time, seconds."""
    wrong_tries: Annotated[int, Range(0, WRONG_TRIES_MAX)] = 0
    state: Literal["open", "spent", "burned"] = "open"
    spent_by: Annotated[bytes, AtMost(32)] = b""
    """The site that used it; empty before."""
    life_s: Annotated[int, Range(0, LIFE_S_MAX)] = 0
    """Lifetime of the site's certificates; 0: the longest."""
    replaces: Annotated[tuple[Site, ...], AtMost(REPLACES_MAX)] = omitted(())
    """The sites that had the name when the token was created."""
    is_for_recovery: bool = omitted(default=False)
    """It ends when one of those is revoked. Other tokens do not, because scripts revoke a site that they replace."""
    is_for_new_site: bool = omitted(default=False)
    """It replaces only sites in ``replaces``, and those only while they do not run."""


class IssuerProof(Struct):
    """What a seed sends to a new site first (``GET /join/1/chain``)."""

    chain: Chain
    """The seed's certificate, then its issuer's."""
    root: Der


class JoinRequest(Struct):
    """Asks an issuer to certify a new site's key (``POST /join/1``)."""

    token_id: TokenId
    name: Name
    site_public_key: Identifier
    """Raw Ed25519."""
    gossip_public_key: Identifier
    """Raw X25519."""
    signature: Signature
    """Made with the new site's key."""
    proof: Identifier
    """HMAC-SHA256 with a key derived from the token's secret."""


class JoinReply(Struct):
    """Everything a new member needs."""

    chain: Chain
    root: Der
    seeds: Annotated[tuple[tuple[Host, Port], ...], AtMost(16)]
    """Members' addresses (host, mesh port)."""
    trust: PackedTrustLog
    """The whole trust log: packed entries in order."""


# --- the issuer ----------------------------------------------------------------------------------
def create_token(
    *,
    cluster: bytes,
    issuer: SiteId,
    name: str,
    region: str,
    tier: str,
    jurisdiction: str,
    roles: tuple[str, ...],
    seeds: tuple[tuple[str, int], ...],
    entropy: Entropy,
    now: datetime,
    ttl_s: float = TTL_S_DEFAULT,
    vocabulary: tuple[str, ...] = (),
    life_s: int = 0,
) -> tuple[str, TokenRow]:
    """Create a token: its text, shown to the operator once, and the row to store.

    Args:
        cluster: the cluster's id.
        issuer: this site; only it accepts the token.
        name: of the new site; its certificate will contain it, with region, tier, jurisdiction and
            roles.
        region: see ``name``.
        tier: edge, regional or core.
        jurisdiction: see ``name``.
        roles: see ``name``.
        seeds: where this issuer listens (host, mesh port), at most ``SEEDS_MAX``.
        entropy: the system's source of random bytes.
        now: wall-clock time, with time zone.
        ttl_s: how long the token is valid, seconds, at most a week.
        vocabulary: the jurisdictions that issuers may use (``TrustLog.jurisdictions``); empty =
            any.
        life_s: lifetime of the site's certificates, seconds; 0: the longest.

    Raises:
        UsageError: a name, label, address or lifetime is invalid.
        Refused: issuers may not use this jurisdiction.
    """
    known_tier = check_place(name, region, tier, jurisdiction, roles)
    check_terms(jurisdiction, vocabulary, life_s)
    if not 0 < ttl_s <= TTL_S_MAX:
        raise UsageError(f"a lifetime of {ttl_s:g} s", why=f"it must be above 0 and at most {TTL_S_MAX:g}")
    if len(seeds) > SEEDS_MAX:
        raise UsageError(f"{len(seeds)} seed addresses", why=f"a token holds at most {SEEDS_MAX}")
    token = Token(cluster, issuer, entropy(8), entropy(16), name, seeds)
    row = TokenRow(
        cluster,
        issuer,
        token.token_id,
        _proof_key(token.secret),
        name,
        region,
        known_tier,
        jurisdiction,
        roles,
        now.timestamp() + ttl_s,
        life_s=life_s,
    )
    return encode_token(token), row


def check_terms(jurisdiction: str, vocabulary: Collection[str], life_s: int) -> None:
    """Check what a token or an enrolment key is to grant; raises as ``create_token``."""
    if vocabulary and jurisdiction not in vocabulary:
        raise Refused(
            f"jurisdiction {jurisdiction} is not in this cluster's vocabulary",
            why=f"issuers may use {', '.join(vocabulary)}",
            mend="use one of them, or extend the vocabulary with the root key (atoll trust jurisdictions)",
        )
    if life_s and not LIFE_S_MIN <= life_s <= LIFE_S_MAX:
        raise UsageError(
            f"certificates that live {life_s} s",
            why=f"their lifetime must be {LIFE_S_MIN} s to {LIFE_S_MAX // 86_400} days",
        )


def redeem(
    row: TokenRow | None, request: JoinRequest, now: datetime, revoked: Collection[bytes] = ()
) -> tuple[TokenRow | None, Claims | Refused]:
    """Check a join request; store a changed row **before** acting on the result.

    Args:
        row: the row of ``request.token_id``; None if this issuer has none.
        request: as received.
        now: wall-clock time, with time zone.
        revoked: ids that must not join again (``TrustLog.revoked``, ``KnownIdentities.retired``).

    Returns:
        The row to store, and either the claims to ``certify`` or the reason for refusal.
    """
    if row is None:
        return None, Refused(
            "this issuer knows no such token",
            why="another issuer created it, or it expired and was deleted",
            mend="use the seed address in the token, or make a new token",
        )
    if now.timestamp() > row.expires_at:
        return row, Refused(
            "the token has expired",
            why=f"it was valid until {datetime.fromtimestamp(row.expires_at, UTC).isoformat(timespec='seconds')}",
            mend="make a new one with atoll token create",
        )
    if row.state == "burned":
        return row, Refused(
            "the token is burned",
            why=f"{WRONG_TRIES_MAX} wrong proofs were sent with it",
            mend="make a new one with atoll token create, and find out who tried",
        )
    if not hmac.compare_digest(_proof(row.proof_key, row.issuer, request), request.proof):
        tries = min(row.wrong_tries + 1, WRONG_TRIES_MAX)
        is_burned = row.state == "open" and tries == WRONG_TRIES_MAX
        return replace(row, wrong_tries=tries, state="burned" if is_burned else row.state), Refused(
            "the proof does not match the token",
            why=f"wrong try {tries} of {WRONG_TRIES_MAX}",
            mend="copy the whole token again",
        )
    return _grant(row, request, revoked)


def _grant(row: TokenRow, request: JoinRequest, revoked: Collection[bytes]) -> tuple[TokenRow, Claims | Refused]:
    site = _requester(request)
    if site is None:
        return row, Refused("the request is not signed by the key it asks to certify")
    if site in revoked:
        return row, Refused(KEY_IS_GONE, mend="empty the identity directory for a new key")
    if request.name != row.name:
        return row, Refused(
            f"the token is not for a site named {request.name}",
            why=f"it was made for {row.name}",
            mend="join under that name, or make a new token",
        )
    if row.state == "spent" and row.spent_by != site:
        return row, Refused(
            "the token was used already",
            why=f"site {short(row.spent_by)} joined with it",
            mend="make a new one; if nobody should have used it, revoke that site",
        )
    claims = Claims(
        row.cluster,
        row.name,
        row.region,
        row.tier,
        row.jurisdiction,
        row.roles,
        request.gossip_public_key,
        life_s=row.life_s,
    )
    return replace(row, state="spent", spent_by=bytes(site)), claims


class KeyToCertify(Protocol):
    """A ``JoinRequest``, or a request to be enrolled."""

    @property
    def site_public_key(self) -> bytes:
        """Raw Ed25519."""


def joiner_of(request: KeyToCertify) -> SiteId:
    """The site that sent a request; call it after ``redeem``."""
    return site_id(Ed25519PublicKey.from_public_bytes(request.site_public_key))


def certify(issuer: IssuerKey, request: KeyToCertify, claims: Claims, now: datetime) -> tuple[bytes, ...]:
    """The certificates (site, issuer; DER) for a request that ``redeem`` has granted.

    Raises:
        Refused: the issuer's own certificate has expired.
    """
    public_key = Ed25519PublicKey.from_public_bytes(request.site_public_key)
    return issue_site(issuer, public_key, claims, now), issuer.certificate


# --- the joiner ----------------------------------------------------------------------------------
def encode_token(token: Token) -> str:
    """The text that an operator copies; ``decode_token`` is its inverse."""
    return encode_checked(_PREFIX, token)


def decode_token(text: str) -> Token:
    """The token in ``text``; line breaks and spaces are ignored.

    Raises:
        UsageError: not a token, cut off or mistyped, or from a newer version.
    """
    compact = compacted(text)
    if not compact.startswith(_PREFIX) or len(compact) > TOKEN_CHARS_MAX:
        raise UsageError(
            "this is not a join token",
            why=f"a token of this version starts with {_PREFIX}",
            mend="copy the whole token that atoll token create printed",
        )
    return decode_checked(_PREFIX, Token, compact, "join token", "atoll token create")


def compacted(text: str) -> str:
    """Return the text without the white space and invisible characters that mail programs and terminals add."""
    return "".join(char for char in text if char.isprintable() and not char.isspace())


def encode_checked(prefix: str, value: object) -> str:
    """The text form of a token or an enrolment key."""
    body = pack(value)
    return prefix + urlsafe_b64encode(_checksum(prefix, body) + body).decode().rstrip("=")


def decode_checked(
    prefix: str, kind: type[T], compact: str, what: str, command: str, bytes_max: int = TOKEN_CHARS_MAX
) -> T:
    """The inverse of ``encode_checked``; ``what`` it is, and the ``command`` that prints it, are for the error.

    Raises:
        UsageError: it is cut off or mistyped.
    """

    def mistyped(why: str) -> UsageError:
        mend = f"copy the whole {what.rpartition(' ')[2]} that {command} printed"
        return UsageError(f"the {what} is cut off or mistyped", why=why, mend=mend)

    encoded = compact[len(prefix) :]
    if "+" in encoded or "/" in encoded:  # which the decoder takes for "-" and "_"
        raise mistyped("a character is missing or does not belong there")
    try:
        data = b64decode(encoded + "=" * (-len(encoded) % 4), altchars=b"-_", validate=True)
    except ValueError:
        raise mistyped("a character is missing or does not belong there") from None
    body = data[_CHECKSUM_BYTES:]
    if not hmac.compare_digest(_checksum(prefix, body), data[:_CHECKSUM_BYTES]):
        raise mistyped("its checksum differs")
    try:
        return unpack(kind, body, bytes_max)
    except Malformed as error:
        raise mistyped(str(error)) from None


def check_issuer(token: Token, shown: IssuerProof, peer_leaf: bytes, now: datetime) -> Identity:
    """Verify that the TLS connection leads to the token's issuer, before the request is sent.

    Args:
        token: as the operator gave it.
        shown: the seed's reply.
        peer_leaf: the peer's certificate (DER) on this connection
            (``agent.drivers.network.tls.peer_leaf``).
        now: wall-clock time of the new site, with time zone.

    Raises:
        Refused: another cluster, another site, or not the holder of the connection's key.
        Malformed: not certificates of this protocol.
    """
    identity = check_member(token.root, shown, peer_leaf, now)
    if identity.site != token.issuer:
        raise Refused(
            f"the seed is {identity.claims.name}, not the issuer of the token",
            why=f"only {short(token.issuer)} accepts the token",
            mend="use the issuer's address, or have this site make a token",
        )
    return identity


def check_member(cluster: bytes, shown: IssuerProof, peer_leaf: bytes, now: datetime) -> Identity:
    """As ``check_issuer``, for any site of the cluster."""
    if cluster_id(shown.root) != cluster:
        raise Refused(
            "the seed belongs to another cluster than the token",
            why="its root key has another hash",
            mend="check the address in the token; somebody may be intercepting the connection",
        )
    identity = verify_passport(CertificateChain(shown.chain), shown.root, now, ())
    if shown.chain[0] != peer_leaf:
        raise Refused(
            "the seed shows a certificate that is not its own",
            why="the TLS connection uses another key",
            mend="somebody may be intercepting it; do not join from this network",
        )
    return identity


def make_request(token: Token, site_private: Ed25519PrivateKey, gossip_private: X25519PrivateKey) -> JoinRequest:
    """Create the request for these keys; only the token's issuer accepts it."""
    unsigned = JoinRequest(
        token_id=token.token_id,
        name=token.name,
        site_public_key=site_private.public_key().public_bytes_raw(),
        gossip_public_key=gossip_private.public_key().public_bytes_raw(),
        signature=b"",
        proof=b"",
    )
    signed = replace(unsigned, signature=site_private.sign(_REQUEST_DOMAIN + pack(unsigned)))
    return replace(signed, proof=_proof(_proof_key(token.secret), token.issuer, signed))


def accept_reply(token: Token, request: JoinRequest, reply: JoinReply, now: datetime) -> tuple[Identity, TrustLog]:
    """Check the issuer's reply before anything is stored.

    Raises:
        Refused: it is for another cluster, key or name, expired or revoked, or its trust log is
            inconsistent.
        Malformed: not certificates or entries of this protocol.
    """
    identity, log = check_credentials(token.root, request.site_public_key, request.gossip_public_key, reply, now)
    if identity.claims.name != token.name:
        raise Refused("the issuer certified another site than asked for", mend="ask it again")
    return identity, log


def check_credentials(
    cluster: bytes, site_key: bytes, gossip_key: bytes, reply: JoinReply, now: datetime
) -> tuple[Identity, TrustLog]:
    """As ``accept_reply``, for these raw public keys and any name."""
    if cluster_id(reply.root) != cluster:
        raise Refused("the issuer responded for another cluster", mend="do not use this response; try to join again")
    log = TrustLog(cluster)
    log.learn(reply.trust)
    if log.height == 0:
        raise Refused("the issuer sent no trust log", mend="ask it again")
    identity = verify_passport(CertificateChain(reply.chain), reply.root, now, log.revoked())
    if (identity.public_key.public_bytes_raw(), identity.claims.gossip_key) != (site_key, gossip_key):
        raise Refused("the issuer certified another site than asked for", mend="ask it again")
    return identity, log


def _requester(request: JoinRequest) -> SiteId | None:
    """The site whose key signed the request; None if key or signature is invalid."""
    unsigned = replace(request, signature=b"", proof=b"")
    try:
        public_key = Ed25519PublicKey.from_public_bytes(request.site_public_key)
        public_key.verify(request.signature, _REQUEST_DOMAIN + pack(unsigned))
    except (InvalidSignature, ValueError):
        return None
    return site_id(public_key)


def _proof(key: bytes, issuer: SiteId, request: JoinRequest) -> bytes:
    """HMAC over the domain, the issuer's id (hash of its SPKI, as verified by TLS) and the request."""
    digest = hashlib.sha256(pack(replace(request, proof=b""))).digest()
    return hmac.digest(key, _PROOF_DOMAIN + issuer + digest, "sha256")


def _proof_key(secret: bytes) -> bytes:
    return HKDF(SHA256(), length=32, salt=None, info=_PROOF_DOMAIN).derive(secret)


def _checksum(prefix: str, body: bytes) -> bytes:
    return hashlib.sha256(prefix.encode() + body).digest()[:_CHECKSUM_BYTES]
