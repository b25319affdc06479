"""Entries of the trust log: the actions, and how entries are packed, signed and hashed.

An entry has exactly one packed form, and its hash covers only what is signed, so nobody can turn
one entry into two when passing it on.
"""

import hashlib
from datetime import datetime
from typing import Annotated

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.logic.identity.certificates import is_signed_with, key_id
from agent.wire.limits import TRUST_ENTRIES_MAX, TRUST_ENTRY_BYTES_MAX
from agent.wire.membership_records import Counter, Der, Identifier, Name, Signature, Site
from agent.wire.messagepack_codec import AtMost, Range, Tagged, omitted, pack, unpack

_DOMAIN = b"atoll trust entry 1\0"
"""Starts with a byte that no packed document or record starts with, so a signature is valid for
entries only."""

Vocabulary = Annotated[tuple[Name, ...], AtMost(64)]
Holder = Annotated[bytes, AtMost(32)]
"""The site that keeps an issuer's key; for display only."""
MEND_REVOKED_MAX = 200
"""With this many repeated revocations a ``MendFork`` still fits ``TRUST_ENTRY_BYTES_MAX``."""


class Genesis(Struct):
    """The first entry of a cluster's log."""

    root: Der
    issuer: Der
    admin: Identifier
    """Raw Ed25519 public key."""
    jurisdictions: Vocabulary
    site: Holder = b""


class AddIssuer(Struct):
    """The holder of this certificate may admit sites and renew certificates."""

    certificate: Der
    site: Holder = b""


class RemoveIssuer(Struct):
    """This issuer (SHA-256 of its SPKI) and all certificates it signed are refused."""

    issuer: Identifier


class AddAdmin(Struct):
    """This key (raw Ed25519) may sign documents and revocations."""

    key: Identifier
    name: Name = omitted("")
    """Its owner, for display. A later entry for the same key changes the name; older sites ignore it."""


class RemoveAdmin(Struct):
    """This admin (SHA-256 of its SPKI) may sign nothing more."""

    admin: Identifier
    is_taken_over: bool = omitted(False)
    """Whether the admin's documents that are to stay were signed again.

    If so, sites drop the admin's other documents at once, and not only at their next start.
    """


class RevokeSite(Struct):
    """This site's key is refused, whatever certificate it has."""

    site: Site
    reason: Annotated[str, AtMost(200)] = ""
    name: Name = ""
    """The site's name, for sites that never saw its certificate."""


class SetJurisdictions(Struct):
    """The jurisdictions that issuers may put into certificates; empty = any."""

    jurisdictions: Vocabulary


class SetGroup(Struct):
    """A name for several jurisdictions, for use in labels; without members the group is removed."""

    name: Name
    members: Vocabulary


class MendFork(Struct):
    """Resolves a fork: the branch with the previous entry is the log, the others are dropped."""

    revoked: Annotated[tuple[Identifier, ...], AtMost(MEND_REVOKED_MAX)]
    """Revocations from the dropped branches; they stay in force."""


Action = (
    Genesis | AddIssuer | RemoveIssuer | AddAdmin | RemoveAdmin | RevokeSite | SetJurisdictions | MendFork | SetGroup
)
ACTIONS = Tagged(
    {
        1: Genesis,
        2: AddIssuer,
        3: RemoveIssuer,
        4: AddAdmin,
        5: RemoveAdmin,
        6: RevokeSite,
        7: SetJurisdictions,
        8: MendFork,
        9: SetGroup,
    }
)


class UnsignedEntry(Struct):
    """The signed part of an entry; its hash is the entry's."""

    height: Annotated[int, Range(1, TRUST_ENTRIES_MAX)]
    previous: Identifier
    """Hash of the previous entry; the cluster id for the genesis."""
    author: Identifier
    """The cluster id for the root, else the admin's id (SHA-256 of its SPKI)."""
    at_ms: Counter
    """Unix time, for display only."""
    action: Annotated[bytes, AtMost(TRUST_ENTRY_BYTES_MAX)]


class TrustEntry(Struct):
    """A signed entry."""

    content: UnsignedEntry
    signature: Signature


def seal_entry(height: int, previous: bytes, action: Action, key: Ed25519PrivateKey, now: datetime) -> bytes:
    """Pack and sign the entry at ``height`` after ``previous``."""
    content = UnsignedEntry(
        height=height,
        previous=previous,
        author=key_id(key.public_key()),
        at_ms=int(now.timestamp() * 1000),
        action=ACTIONS.pack(action),
    )
    return pack(TrustEntry(content, key.sign(_DOMAIN + pack(content))))


def read_entry(data: bytes) -> tuple[TrustEntry, Action]:
    """Decode an entry and its action; does not check the signature.

    Raises:
        Malformed: not an entry, or not in its one packed form.
    """
    entry = unpack(TrustEntry, data, TRUST_ENTRY_BYTES_MAX)
    if pack(entry) != data:
        # Otherwise a relay could fake a fork by appending fields that are not signed.
        raise Malformed("trust log entry is not in its one packed form")
    action: Action = ACTIONS.unpack(entry.content.action, TRUST_ENTRY_BYTES_MAX)
    return entry, action


def is_signed(entry: TrustEntry, key: Ed25519PublicKey) -> bool:
    """Whether ``key`` signed the entry."""
    return is_signed_with(key, entry.signature, _DOMAIN + pack(entry.content))


def hash_of(content: UnsignedEntry) -> bytes:
    """The hash by which the next entry refers to this one."""
    return hashlib.sha256(_DOMAIN + pack(content)).digest()


def revocation_of(action: Action) -> frozenset[bytes]:
    """The ids that an action revokes."""
    match action:
        case RevokeSite():
            return frozenset((bytes(action.site),))
        case RemoveIssuer():
            return frozenset((action.issuer,))
        case MendFork():
            return frozenset(action.revoked)
        case _:
            return frozenset()
