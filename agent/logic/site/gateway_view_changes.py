"""Finds out what has changed since the gateway was told last, and cuts that into small messages.

Changes that fit into one message take effect together. Larger ones are ordered so that each state between them is
safe: restrictions come first, a version becomes the default after the sites that serve it, and removals come last.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from agent.foundation.ids import Digest, SiteId
from agent.logic.membership.member import Member
from agent.logic.membership.member_addresses import is_hidden
from agent.logic.site.gateway_view import known_models, local_models, own_state, policies, remote_site, revoked_sites
from agent.logic.site.missing_servers import MissingServers
from agent.logic.site.site import Site
from agent.wire.catalog_documents import Policy
from agent.wire.documents.fallback import Fallback
from agent.wire.gateway_control_messages import BlobLabel, KnownModel, LocalModel, MovedSite, RemoteSite, ViewChange
from agent.wire.membership_records import INVENTORY_ENTRY_BYTES
from agent.wire.model_inventory import offset_of

PIECE_COST_MAX: Final = 1000
"""Work that one message causes in either process, in about microseconds; requests run between messages."""
SWEPT: Final = 32
"""Members that each ``refresh`` looks at in turn, besides those in use."""
USED_MAX: Final = 32
"""Members that count as in use: the last ones to which the gateway has connected."""

_Entry = tuple[str, Any, int]
"""A field of ``ViewChange``, one of its elements, and the cost of that."""


class ViewChanges:
    """Remembers what one gateway was told."""

    def __init__(self, site: Site) -> None:
        """The first changes hold everything."""
        self._site = site
        self._used: dict[SiteId, None] = {}
        self._sweep: deque[SiteId] = deque()
        self._missing = MissingServers(site)
        site.labels.on_change = self.blob_changed
        self.restart()

    def restart(self) -> None:
        """Start over, because a new gateway knows nothing."""
        self._told: defaultdict[str, dict[Any, Any]] = defaultdict(dict)
        """By field of ``ViewChange``, and key."""
        self._told_own: ViewChange | None = None
        self._told_position: tuple[bool, ...] = ()
        self._told_basis: object = None
        self._told_ready_changes = 0, 0
        self._is_own_stale = True
        self._members: set[SiteId] = set()
        self._blobs = set(self._site.labels)
        self._pieces: Iterator[ViewChange] = iter(())

    def changed(self, member: SiteId | None = None) -> None:
        """Note that a member may have changed; None: this site, its models, the catalog or the trust log."""
        if member is None:
            self._is_own_stale = True
        else:
            self._members.add(member)

    def blob_changed(self, digest: Digest) -> None:
        """Note that the label of a blob has changed."""
        self._blobs.add(digest)

    def used(self, member: SiteId) -> None:
        """Note that the gateway has connected to a member, which may have changed the way to it."""
        self._used.pop(member, None)
        self._used[member] = None
        if len(self._used) > USED_MAX:
            del self._used[next(iter(self._used))]
        self._members.add(member)

    def refresh(self) -> None:
        """Look at some members again, as round trips change without an event; to be called every second."""
        if not self._sweep:
            self._sweep.extend(self._told["sites"])
        self._members.update(self._sweep.popleft() for _ in range(min(SWEPT, len(self._sweep))))
        self._members.update(self._used)

    def take(self) -> ViewChange | None:
        """Return the next message, which must reach the gateway; None if it knows everything."""
        if (piece := next(self._pieces, None)) is None:
            self._pieces = self._cut(self._entries())
            piece = next(self._pieces, None)
        return piece

    def _cut(self, entries: Iterator[_Entry]) -> Iterator[ViewChange]:
        fields: defaultdict[str, list[Any]] = defaultdict(list)
        cost, has_begun = 0, False
        for name, element, its_cost in entries:
            fields[name].append(element)
            cost += its_cost
            if cost >= PIECE_COST_MAX:
                yield self._piece(fields, has_more=True)
                fields.clear()
                cost, has_begun = 0, True
        if fields or has_begun or own_state(self._site) != self._told_own:
            yield self._piece(fields, has_more=False)

    def _piece(self, fields: Mapping[str, list[Any]], *, has_more: bool) -> ViewChange:
        self._told_own = own_state(self._site)
        elements: dict[str, Any] = {name: tuple(some) for name, some in fields.items()}
        return replace(self._told_own, has_more=has_more, **elements)

    def _entries(self) -> Iterator[_Entry]:
        """Yield what has changed until now; members and labels are read only when their turn comes."""
        site, gone = self._site, list[_Entry]()
        is_own_stale, self._is_own_stale = self._is_own_stale, False
        if is_own_stale:
            yield from self._compare("revoked", {site_id: site_id for site_id in revoked_sites(site)}, gone)
            yield from self._compare("policies", {policy.name: policy for policy in policies(site)}, gone)
            yield from self._compare("local", {model.key: model for model in local_models(site)}, gone)
        yield from self._member_entries()
        # Default versions depend on whether any member serves a version, not on who does.
        ready_changes = site.site_blobs.index.ready_changes, self._missing.changes
        if is_own_stale or self._told_ready_changes != ready_changes:
            self._told_ready_changes = ready_changes
            yield from self._known_entries(gone)
        blobs, self._blobs = self._blobs, set()
        for digest in blobs:
            label = site.labels.get(digest)
            yield (
                _entry("blobs_gone", digest)
                if label is None
                else _entry("blobs", BlobLabel(digest, label, site.labels.readers(digest)))
            )
        yield from gone

    def _compare(self, name: str, table: dict[Any, Any], gone: list[_Entry]) -> Iterator[_Entry]:
        told, self._told[name] = self._told[name], table
        gone += (_entry(f"{name}_gone", key) for key in told if key not in table)
        return (_entry(name, element) for key, element in table.items() if told.get(key) != element)

    def _known_entries(self, gone: list[_Entry]) -> Iterator[_Entry]:
        blobs = self._site.site_blobs
        on_trial = blobs.rollouts.tried_elsewhere()
        fallbacks = tuple(self._site.catalog.of_kind(Fallback))
        decided = tuple(blobs.overrides), fallbacks, blobs.placement.loadable, self._site.identities.groups
        basis = self._site.versions.basis(), decided, self._missing.changes, on_trial
        if basis != self._told_basis:
            self._told_basis = basis
            # For a moment, a model may have two default versions, but never none.
            known = sorted(known_models(self._site), key=lambda model: not model.is_default)
            table = {model.key: model for model in known}
            for key, jurisdictions in self._missing.jurisdictions().items():
                if key in table:
                    table[key] = replace(table[key], down_in=tuple(sorted(jurisdictions)))
            yield from self._compare("known", table, gone)

    def _member_entries(self) -> Iterator[_Entry]:
        site, told = self._site, self._told["sites"]
        position = (site.swim.is_metered, is_hidden(site.swim.record), site.duplicates.state == "left")
        if position != self._told_position:  # it is a part of every member's entry
            self._told_position = position
            self._members.update(site.swim.members())
        members, self._members = self._members, set()
        for member in sorted(members):
            if (identity := site.identities.known(member)) is not None and identity.claims.moves:
                place = MovedSite(member, identity.claims.jurisdiction)
                if self._told["moved"].get(member) != place:
                    self._told["moved"][member] = place
                    yield _entry("moved", place)
            self._missing.follow(member)
            before, after = told.get(member), remote_site(site, member)
            if after != before:
                if before is not None and _is_restarting(site.swim.members().get(member)):
                    yield _entry("sites_restarting", member)
                yield from _in_steps(before, after)
                if after is None:
                    del told[member]
                else:
                    told[member] = after


def _is_restarting(member: Member | None) -> bool:
    return member is not None and member.record.is_restarting


def _in_steps(before: RemoteSite | None, after: RemoteSite | None) -> Iterator[_Entry]:
    """Yield the change of a member; the gateway indexes a long list of models one part at a time."""
    remote = after or before
    assert remote is not None, "they differ"
    old, new = (b"" if state is None else state.inventory for state in (before, after))
    models = max(len(old), len(new)) // INVENTORY_ENTRY_BYTES
    cost, steps = 40 + 5 * len(remote.serving) + models, math.ceil(models / PIECE_COST_MAX)
    told = old
    for step in range(1, steps):
        key = bytes((256 * step // steps,))  # keys are hashes, so equal ranges hold equally many
        mixed = new[: offset_of(new, key)] + old[offset_of(old, key) :]
        if mixed not in (told, new):
            told = mixed
            yield "sites", replace(remote, inventory=mixed), cost
    yield ("sites_gone", remote.site, cost) if after is None else ("sites", after, cost)


def _entry(name: str, element: object) -> _Entry:
    return name, element, _cost(element)


def _cost(element: object) -> int:
    match element:
        case LocalModel():
            return 20 + len(element.residency) + len(element.metadata) // 256
        case KnownModel():
            return 10 + len(element.residency)
        case BlobLabel():
            return 3 + len(element.residency) + len(element.readers or ())
        case Policy():
            return 50
        case _:
            return 10
