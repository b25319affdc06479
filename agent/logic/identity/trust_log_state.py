"""The state that results from an entry of the trust log and those before it.

It never depends on other branches, so that all sites judge an entry in the same way.
"""

from collections.abc import Mapping
from dataclasses import field, replace
from types import MappingProxyType
from typing import TypeVar, assert_never

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.foundation.errors import Malformed, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import short
from agent.logic.identity.certificates import key_id, read_issuer, read_root
from agent.logic.identity.claims import is_jurisdiction
from agent.logic.identity.trust_log_entries import (
    Action,
    AddAdmin,
    AddIssuer,
    Genesis,
    MendFork,
    RemoveAdmin,
    RemoveIssuer,
    RevokeSite,
    SetGroup,
    SetJurisdictions,
)
from agent.wire.residency_matching import GROUPS_MAX, Group

V = TypeVar("V")


class Issuer(Struct):
    """An issuer that may admit sites and renew certificates."""

    certificate: bytes
    """DER."""
    site: bytes
    """The site that has its key, for display; empty in entries of older versions."""


class State(Struct):
    """State after one entry; immutable."""

    root: bytes = b""
    root_key: Ed25519PublicKey | None = None
    issuers: Mapping[bytes, Issuer] = field(default_factory=dict)
    admins: Mapping[bytes, Ed25519PublicKey] = field(default_factory=dict)
    gone: frozenset[bytes] = frozenset()
    """Removed issuers and admins, which can never come back. Revoked sites are left out, because a
    set for each of 10,000 entries would take too much memory."""
    jurisdictions: tuple[str, ...] = ()
    groups: tuple[Group, ...] = ()
    """Sorted by name."""
    admin_names: Mapping[bytes, str] = field(default_factory=dict)
    """Also those of removed admins, whose signatures stay in the history."""


def applied(state: State, action: Action) -> State:  # noqa: PLR0911 - one case for each action
    """The state after ``action``.

    Raises:
        Refused: not allowed here (a second genesis, a removed key comes back).
        Malformed: an invalid key, certificate or label.
    """
    match action:
        case Genesis():
            return _after_genesis(state, action)
        case AddIssuer():
            issuer = read_issuer(action.certificate, state.root)
            _require_fresh(state, issuer, "issuer")
            entry = Issuer(action.certificate, action.site)
            return replace(state, issuers=_with(state.issuers, issuer, entry))
        case RemoveIssuer():
            gone = frozenset((action.issuer,))
            return replace(state, issuers=_without(state.issuers, gone), gone=state.gone | gone)
        case AddAdmin():
            admin = _public(action.key)
            _require_fresh(state, key_id(admin), "admin")
            names = _with(state.admin_names, key_id(admin), action.name) if action.name else state.admin_names
            return replace(state, admins=_with(state.admins, key_id(admin), admin), admin_names=names)
        case RemoveAdmin():
            gone = frozenset((action.admin,))
            return replace(state, admins=_without(state.admins, gone), gone=state.gone | gone)
        case SetJurisdictions():
            _check_vocabulary(action.jurisdictions)
            return replace(state, jurisdictions=action.jurisdictions)
        case SetGroup():
            return replace(state, groups=_with_group(state.groups, action))
        case RevokeSite() | MendFork():
            return state
        case _:
            assert_never(action)


def _after_genesis(state: State, action: Genesis) -> State:
    if state.root:
        raise Refused("a trust log has one genesis")
    _check_vocabulary(action.jurisdictions)
    admin = _public(action.admin)
    issuer = read_issuer(action.issuer, action.root)
    return State(
        root=action.root,
        root_key=read_root(action.root)[1],
        issuers=MappingProxyType({issuer: Issuer(action.issuer, action.site)}),
        admins=MappingProxyType({key_id(admin): admin}),
        jurisdictions=action.jurisdictions,
    )


def _require_fresh(state: State, key: bytes, what: str) -> None:
    if key in state.gone:
        raise Refused(
            f"{what} {short(key)} was removed", why="a removed key never comes back", mend=f"use a new {what} key"
        )


def _with(table: Mapping[bytes, V], key: bytes, value: V) -> Mapping[bytes, V]:
    return MappingProxyType({**table, key: value})


def _without(table: Mapping[bytes, V], gone: frozenset[bytes]) -> Mapping[bytes, V]:
    return MappingProxyType({key: value for key, value in table.items() if key not in gone})


def _public(raw: bytes) -> Ed25519PublicKey:
    try:
        return Ed25519PublicKey.from_public_bytes(raw)
    except ValueError:
        raise Malformed("not an Ed25519 public key") from None


def _with_group(groups: tuple[Group, ...], action: SetGroup) -> tuple[Group, ...]:
    _check_vocabulary((action.name, *action.members))
    found = [group for group in groups if group.name != action.name]
    if action.members:
        found.append(Group(action.name, tuple(sorted(set(action.members)))))
    if len(found) > GROUPS_MAX:
        raise Refused("the trust log has too many groups", why=f"the limit is {GROUPS_MAX}")
    return tuple(sorted(found, key=lambda group: group.name))


def _check_vocabulary(labels: tuple[str, ...]) -> None:
    if not all(is_jurisdiction(label) for label in labels):
        raise Malformed("trust log names an invalid jurisdiction")
