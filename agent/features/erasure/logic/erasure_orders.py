"""Seals, signs and checks the orders of erasures for the fleet, and the statements of sites about them.

The person's key is encrypted with a random secret, so no guess can be tested against an order. For each site, the
secret is wrapped (RFC 3394) with a key that X25519 and HKDF derive from the gossip key in that site's certificate.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap

from agent.foundation.errors import Refused
from agent.foundation.randomness import Entropy
from agent.logic.identity.certificates import Identity, is_signed_with, read_passport
from agent.logic.identity.claims import is_name
from agent.wire.erasure_messages import (
    ORDER_ID_BYTES,
    SITE_PREFIX_BYTES,
    ErasureOrdered,
    Order,
    Roster,
    SignedOrder,
    SignedStatement,
    Statement,
)
from agent.wire.membership_records import CertificateChain
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.residency_matching import Group, is_within

KEY_BYTES: Final = 32
PADDED_BYTES: Final = 256
"""The length of an order must not tell the length of a name."""
_NONCE: Final = bytes(12)
"""Each secret encrypts one message."""
_ORDER: Final = b"atoll erasure order\0"
_STATEMENT: Final = b"atoll erasure statement\0"


def order_id(signed: SignedOrder) -> bytes:
    """Return the id by which statements, receipts and audit logs name an order."""
    return hashlib.sha256(signed.body).digest()[:ORDER_ID_BYTES]


def roster_digest(roster: Roster) -> bytes:
    """Return the value for ``Order.roster``."""
    return hashlib.sha256(pack(roster)).digest()


def seal_order(
    draft: Order, roster: Roster, recipients: Sequence[bytes], key: str, officer: Ed25519PrivateKey, entropy: Entropy
) -> ErasureOrdered:
    """Complete a draft. ``recipients``: the gossip key of each site of the roster; empty if it gets no envelope."""
    secret = entropy(KEY_BYTES)
    ephemeral = X25519PrivateKey.from_private_bytes(entropy(KEY_BYTES))
    text = key.encode()
    padded = text + b" " * (-len(text) % PADDED_BYTES)
    order = replace(
        draft,
        officer=officer.public_key().public_bytes_raw(),
        ephemeral=ephemeral.public_key().public_bytes_raw(),
        sealed_key=ChaCha20Poly1305(secret).encrypt(_NONCE, padded, None),
    )
    envelopes = (aes_key_wrap(_wrapping_key(ephemeral, public), secret) if public else b"" for public in recipients)
    body = pack(order)
    return ErasureOrdered(SignedOrder(body, officer.sign(_ORDER + body)), roster, tuple(envelopes))


def read_order(signed: SignedOrder, cluster: bytes) -> Order:
    """Return an order whose signature is right, or raise. Each site decides itself whether it obeys the officer."""
    order = unpack(Order, signed.body)
    if order.cluster != cluster or len(order.officer) != KEY_BYTES or not is_name(order.terms.dataset):
        raise Refused("this is no order of an erasure in this cluster")
    if not is_signed_with(Ed25519PublicKey.from_public_bytes(order.officer), signed.signature, _ORDER + signed.body):
        raise Refused("the order of the erasure is not signed by its officer")
    return order


def find_secret(order: Order, received: bytes, own_keys: Iterable[X25519PrivateKey]) -> bytes | None:
    """Return the order's secret if ``received`` is that, or an envelope for one of these keys."""
    candidates = [received]
    for private in own_keys:
        with suppress(InvalidUnwrap, ValueError):
            candidates.append(aes_key_unwrap(_wrapping_key(private, order.ephemeral), received))
    return next((secret for secret in candidates if open_key(order, secret)), None)


def open_key(order: Order, secret: bytes) -> str:
    """Return the person's key; empty if the secret is wrong."""
    try:
        return ChaCha20Poly1305(secret).decrypt(_NONCE, order.sealed_key, None).decode().strip()
    except (InvalidTag, ValueError):
        return ""


def may_have_key(order: Order, identity: Identity, groups: Sequence[Group]) -> bool:
    """Whether the order's residency allows this site."""
    return all(is_within(identity.claims.jurisdiction, label, groups) for label in order.residencies)


def find_position(roster: Roster, identity: Identity) -> int | None:
    """Return a site's place in a roster, also if it was renamed or recovered since."""
    prefixes = {site[:SITE_PREFIX_BYTES] for site in (identity.site, *identity.claims.replaces)}
    namesake = None
    for position, (name, prefix) in enumerate(roster.sites):
        if prefix in prefixes:
            return position
        if name == identity.claims.name:
            namesake = position
    return namesake


def sign_statement(statement: Statement, sign: Callable[[bytes], bytes], passport: CertificateChain) -> SignedStatement:
    """Sign with a site's key."""
    body = pack(statement)
    return SignedStatement(body, sign(_STATEMENT + body), passport)


def read_statement(signed: SignedStatement, root: bytes) -> tuple[Identity, Statement]:
    """Return who has stated what, or raise. A statement outlasts the certificate of its site."""
    identity = read_passport(signed.passport, root)
    if not is_signed_with(identity.public_key, signed.signature, _STATEMENT + signed.body):
        raise Refused(f"a statement about the erasure is not signed by {identity.claims.name}")
    return identity, unpack(Statement, signed.body)


def rank_statement(statement: Statement) -> tuple[bool, float]:
    """Of a site's statements, the first that says ``done`` counts, or else the latest."""
    if statement.state == "done":
        return True, -statement.at
    return False, statement.at


def _wrapping_key(private: X25519PrivateKey, public: bytes) -> bytes:
    shared = private.exchange(X25519PublicKey.from_public_bytes(public))
    return HKDF(SHA256(), KEY_BYTES, salt=None, info=b"atoll erasure envelope").derive(shared)
