"""Keys of teams and pipelines, which may publish and deploy only some models, at some sites.

An admin signs a ``Publisher`` for a public key, or for the key of an invitation. In the second case the invited user
makes a key of her own, and names it in a ``KeyClaim`` that she signs with the invitation's key.

This module finds out whose a key is. ``publisher_scope`` has the rules for what it may sign.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from typing import Protocol, TypeVar

from agent.foundation.errors import Refused
from agent.foundation.frozen_struct import Struct
from agent.logic.identity.reviews import id_of
from agent.wire.catalog_documents import Body
from agent.wire.documents.publisher import KEY_CLAIM, PUBLISHER, KeyClaim, Publisher

B = TypeVar("B", bound=Body)
_INVITE = "an admin can make a new invitation: atoll publisher add {}"


class Bodies(Protocol):
    """The part of the catalog that this module needs."""

    def of_kind(self, kind: type[B]) -> Sequence[B]:
        """Return all bodies of one kind, sorted by key."""
        ...


class KeyHolder(Struct):
    """One key of a publisher: its own, or that of its invitation."""

    publisher: Publisher
    key: bytes
    """Raw Ed25519 public key."""
    author: bytes
    """The key's id, as in ``Document.author``."""
    is_invitation: bool = False
    """The key may sign nothing but the claim."""
    is_claimed: bool = False
    """Whether somebody has accepted the publisher's invitation."""
    refusal: Refused | None = None
    """Why the key may not be used now. Only ``holder_of`` sets it."""

    @property
    def name(self) -> str:
        """The name of the team, person or pipeline."""
        return self.publisher.owner

    @property
    def models(self) -> tuple[str, ...]:
        """The patterns of its models' names."""
        return self.publisher.models

    @property
    def may_submit_jobs(self) -> bool:
        """Whether it may do what a submitter does."""
        return self.publisher.may_submit_jobs and not self.is_invitation


def new_publisher(owner: str, key: bytes, models: tuple[str, ...]) -> Publisher:
    """Return the document that lets a raw public key publish these models at all sites."""
    return Publisher(PUBLISHER, id_of(key).hex(), key, owner, models)


def claim(invitation_key: bytes, key: bytes) -> KeyClaim:
    """Return the document that accepts an invitation; both keys are raw public keys."""
    return KeyClaim(KEY_CLAIM, id_of(invitation_key).hex(), key)


def list_holders(publishers: Iterable[Publisher], claims: Iterable[KeyClaim]) -> Iterator[KeyHolder]:
    """Yield the keys of these publishers, removed and expired ones included."""
    claimed = {accepted.name: accepted.key for accepted in claims}
    for publisher in publishers:
        is_invited = bool(publisher.claim_by_s)
        is_claimed = is_invited and publisher.name in claimed
        yield KeyHolder(publisher, publisher.key, bytes.fromhex(publisher.name), is_invited, is_claimed)
        if is_claimed:
            key = claimed[publisher.name]
            yield KeyHolder(publisher, key, id_of(key), is_claimed=True)


def holders_in(catalog: Bodies) -> Iterator[KeyHolder]:
    """Yield the keys of a catalog's publishers. The catalog is not read before the first is needed."""
    yield from list_holders(catalog.of_kind(Publisher), catalog.of_kind(KeyClaim))


def find_holder(author: bytes, holders: Iterable[KeyHolder]) -> KeyHolder | None:
    """Return whose key this is. If a claim names a key that an admin has added herself, her document counts."""
    found = (holder for holder in holders if holder.author == author)
    return max(found, key=lambda holder: (holder.publisher.is_active, holder.key == holder.publisher.key), default=None)


def holder_of(author: bytes, catalog: Bodies, now_ms: int) -> KeyHolder | None:
    """Return whose key this is, with the ``refusal`` if it may not be used now; None if it is no publisher's."""
    holder = find_holder(author, holders_in(catalog))
    return None if holder is None else replace(holder, refusal=refusal_at(holder, now_ms))


def refusal_at(holder: KeyHolder, now_ms: int) -> Refused | None:
    """Return why the key may not be used at this time; None if it may."""
    publisher, name = holder.publisher, holder.name
    invite = _INVITE.format(name)
    if not publisher.is_active:
        return Refused(f"this key of {name} was removed", mend=f"{invite} --models NAMES")
    if has_expired(publisher, now_ms):
        return Refused(
            f"the key of {name} expired on {format_time(publisher.expires_at_s)}",
            mend=f"an admin can extend it: atoll publisher change {name} --expires 90d",
        )
    if holder.is_invitation and holder.is_claimed:
        return Refused(f"the invitation of {name} was used already", why="it works once", mend=invite)
    if holder.is_invitation and now_ms >= 1000 * publisher.claim_by_s:
        return invitation_expired(publisher)
    return None


def invitation_expired(publisher: Publisher) -> Refused:
    """Return the error for an invitation that is used too late."""
    what = f"the invitation of {publisher.owner} expired on {format_time(publisher.claim_by_s)}"
    return Refused(what, mend=_INVITE.format(publisher.owner))


def as_unlimited(holder: KeyHolder) -> KeyHolder:
    """Return the key with the widest scope, to recognise documents that it has signed under terms that are gone."""
    widest = Publisher(PUBLISHER, holder.publisher.name, holder.publisher.key, holder.name, ("*",), upstreams=("*",))
    return replace(holder, publisher=replace(widest, may_submit_jobs=True, claim_by_s=holder.publisher.claim_by_s))


def names_by_key(catalog: Bodies) -> dict[bytes, str]:
    """Return the name of each publisher's key by its id."""
    return {holder.author: holder.name for holder in holders_in(catalog)}


def has_expired(publisher: Publisher, now_ms: int) -> bool:
    """Whether the publisher's key has an end, and that is past."""
    return 0 < 1000 * publisher.expires_at_s <= now_ms


def may_use_model(publisher: KeyHolder | Publisher, name: str) -> bool:
    """Whether a model is among the publisher's own."""
    return matches(name, publisher.models)


def matches(name: str, patterns: Iterable[str]) -> bool:
    """Whether a name fits one of the patterns."""
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def format_time(at_s: int) -> str:
    """Return a Unix time as messages show it."""
    return f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%d %H:%M} UTC"
