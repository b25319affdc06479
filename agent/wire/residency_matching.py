"""Residency labels: lists of jurisdictions, and groups of them, where data may be.

A site's certificate names one jurisdiction. A label allows it if it contains that jurisdiction or a
group of the trust log to which it belongs. Unknown names allow nothing, and there are no groups
while the trust log is forked or may be incomplete. The case of country codes does not matter.

Sender and receiver both check, each with the groups it knows. While a change spreads these may
differ; then the stricter check decides.
"""

import hashlib
from collections.abc import Sequence
from typing import Annotated

from agent.foundation.countries import folded
from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Name
from agent.wire.messagepack_codec import AtMost, pack

MEMBERS_MAX = 64
"""Jurisdictions in a group, as many as a label may have; the European Economic Area has thirty."""
GROUPS_MAX = 64

RulesDigest = Annotated[bytes, AtMost(32)]
"""See ``rules_digest``; empty if unknown."""


class Group(Struct):
    """A name for several jurisdictions, for use in labels."""

    name: Name
    members: Annotated[tuple[Name, ...], AtMost(MEMBERS_MAX)]
    """Jurisdictions; groups cannot contain groups."""


class _Law(Struct):
    vocabulary: tuple[Name, ...]
    groups: tuple[Group, ...]


def rules_digest(vocabulary: tuple[str, ...], groups: tuple[Group, ...], policies: Sequence[object] = ()) -> bytes:
    """Eight bytes that identify the jurisdictions, groups and policies used for a decision.

    ``policies``: the active ones (``wire.catalog_documents.Policy``), by name.
    """
    parts = (pack(_Law(vocabulary, groups)), *map(pack, policies))
    return hashlib.sha256(b"".join(parts)).digest()[:8]


def is_within(jurisdiction: str, label: Sequence[str], groups: Sequence[Group]) -> bool:
    """Whether a label allows a jurisdiction.

    An empty label allows any; an empty jurisdiction is only allowed by that.
    """
    return not label or bool(allowing(jurisdiction, label, groups))


def allowing(jurisdiction: str, label: Sequence[str], groups: Sequence[Group]) -> str:
    """The name in a label that allows a jurisdiction: itself or a group; empty if none."""
    if not jurisdiction or jurisdiction in label:
        return jurisdiction
    if not label:
        return ""
    place = folded(jurisdiction)
    same = next((name for name in label if folded(name) == place), "")
    return same or next(
        (group.name for group in groups if group.name in label and place in map(folded, group.members)), ""
    )


def covers(label: Sequence[str], name: str, groups: Sequence[Group]) -> bool:
    """Whether a label allows everything that ``name`` stands for, a jurisdiction or a group."""
    if name in label or folded(name) in map(folded, label):
        return True
    if any(group.name == name for group in groups):
        return False
    return is_within(name, label, groups)


def stays_within(residency: Sequence[str], label: Sequence[str], groups: Sequence[Group]) -> bool:
    """Whether a label allows every place that ``residency`` does; either allows any place if it is empty."""
    return not label or (bool(residency) and all(covers(label, place, groups) for place in residency))


def spelled_for(label: tuple[str, ...], jurisdiction: str) -> tuple[str, ...]:
    """The label, extended by the site's own spelling for versions that distinguish ``de`` from ``DE``."""
    place = folded(jurisdiction)
    is_other = place != jurisdiction or place in map(folded, label)
    if not label or jurisdiction in label or not is_other or len(label) >= MEMBERS_MAX:
        return label
    return (*label, jurisdiction)
