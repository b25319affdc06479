"""Spreads changes of the catalog and the trust log, and notices those that were missed.

Each site that learns a change tells a few members, once. Small documents travel in that packet; for
anything else the receiver syncs with the sender. The few sites that nobody tells see a new digest in their
next probe.

Older sites read digests in records only. The site before each of them on the ring syncs with it, and its new
record then alerts the other older sites.
"""

from collections import deque

from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.events import SendGossip, SwimEffect
from agent.logic.membership.member import Peer
from agent.logic.membership.member_addresses import has_digests, is_hidden
from agent.logic.membership.own_record import OwnRecord
from agent.logic.membership.packet_building import PacketBuilder
from agent.logic.membership.probe_order_and_tracking import ProbeOrder, next_on_ring
from agent.logic.membership.roster import Roster
from agent.logic.membership.rumors import BUDGET_BYTES
from agent.logic.membership.settings import Settings
from agent.logic.membership.sync_schedule import SyncPlan
from agent.wire.catalog_documents import Document
from agent.wire.gossip import CatalogChange
from agent.wire.messagepack_codec import pack

FANOUT = 6
"""Members to which a site sends small documents. A share of e^-6 of all sites then gets them from nobody."""
NOTICE_FANOUT = 4
"""Members that are told to fetch a change; fewer, because each may call this site."""
DIGESTS_KEPT = 64
"""Former digests of this site; a member that has one of them is behind, and has nothing to fetch."""
ARRIVES_S = 1.0
"""Delay of a sync after a probe has shown a new digest, because the change itself may be about to arrive."""
SPREADS_S = 8.0
"""A member that is still behind this long after a change may be unable to fetch it."""


class CatalogSpreading:
    """Sends ``CatalogChange``, and asks for syncs with members whose digest differs."""

    def __init__(
        self,
        *,
        own: OwnRecord,
        roster: Roster,
        packets: PacketBuilder,
        syncs: SyncPlan,
        order: ProbeOrder,
        settings: Settings,
        rng: Rng,
        out: list[SwimEffect],
    ) -> None:
        """Takes the parts of one site's ``Swim``; effects are appended to ``out``."""
        self._own, self._roster, self._packets, self._syncs = own, roster, packets, syncs
        self._order, self._settings, self._rng, self._out = order, settings, rng, out
        self._digests = deque([own.catalog], maxlen=DIGESTS_KEPT)
        self._changed_at = self._told_at = float("-inf")
        self._documents: list[Document] = []
        self._room = BUDGET_BYTES
        """Bytes left for documents in the next packet; negative if the change does not fit."""
        self.wake_at = NEVER
        """When ``run`` is due."""

    def changed(self, now: float) -> None:
        """This site's digest has changed."""
        self._digests.append(self._own.catalog)
        self._changed_at = now
        self._syncs.catalog_changed()

    def grew(self, documents: tuple[Document, ...], now: float) -> None:
        """Tell members of a change; changes in quick succession are told together."""
        if not documents:
            self._room = -1
        for document in documents:
            if self._room >= 0:
                self._room -= len(pack(document))
                self._documents.append(document)
        self.wake_at = max(now, self._told_at + self._settings.record_interval_s)

    def run(self, now: float) -> None:
        """Tell the members if it is due."""
        if self.wake_at > now:
            return
        documents = tuple(self._documents) if self._room >= 0 else ()
        self._documents, self._room = [], BUDGET_BYTES
        self.wake_at, self._told_at = NEVER, now
        message = CatalogChange(self._packets.vitals(), documents)
        for site in self._targets(FANOUT if documents else NOTICE_FANOUT):
            peer = self._roster.get(site)
            if peer is not None and has_digests(peer.record):
                self._out.append(SendGossip(site, peer.record.endpoint, message))
        successor = self._roster.get(next_on_ring(self._own.record.site, self._roster.unmetered()))
        if successor is not None and not has_digests(successor.record):
            self.heard(successor, successor.record.catalog, now)

    def _targets(self, count: int) -> list[SiteId]:
        """Choose random members, at least one of which can be called, and the watched members on metered links."""
        roster = self._roster
        members = roster.unmetered() or roster.reachable()
        chosen = self._rng.sample(members, min(count, self._settings.rumor_sent_max, len(members)))
        callable_ = roster.callable()
        if callable_ and all(self._is_hidden(site) for site in chosen):
            chosen[0] = self._rng.choice(callable_)
        if not self._settings.is_metered:
            chosen += self._order.watched(roster.metered(), roster.unmetered())
        return list(dict.fromkeys(chosen))

    def _is_hidden(self, site: SiteId) -> bool:
        peer = self._roster.get(site)
        return peer is not None and is_hidden(peer.record)

    def heard(self, peer: Peer, digest: bytes, now: float, *, is_notice: bool = False) -> None:
        """A member has this digest; ``is_notice``: it has said so because its change must be fetched."""
        if digest == self._own.catalog:
            self._syncs.catalog_agrees(peer.site)
        elif digest not in self._digests:
            if is_notice:
                self._sync(peer.site, digest, now)
            else:
                self._sync(self._source(peer), digest, now + ARRIVES_S)
        elif not has_digests(peer.record) or now > self._changed_at + SPREADS_S:
            self._sync(peer.site, digest, now + ARRIVES_S)

    def older_record_changed(self, peer: Peer, now: float) -> None:
        """Schedule a sync with an older site whose record has changed.

        All sites get this record at once, so each waits a random time; the first site to sync tells the others.
        """
        digest = peer.record.catalog
        if digest == self._own.catalog:
            self._syncs.catalog_agrees(peer.site)
        elif digest not in self._digests:
            spread_s = 0.02 + self._roster.sites * self._settings.catalog_jitter_s
            self._sync(self._source(peer), digest, now + self._rng.uniform(0, spread_s))

    def _source(self, peer: Peer) -> SiteId:
        """Choose the site to sync with.

        Two hidden sites need a relay, which may be forbidden, so half of their tries go to a site that can be called.
        """
        callable_ = self._roster.callable()
        if is_hidden(peer.record) and is_hidden(self._own.record) and callable_:
            return self._rng.choice((peer.site, self._rng.choice(callable_)))
        return peer.site

    def _sync(self, site: SiteId, digest: bytes, at: float) -> None:
        if self._syncs.has_joined:
            self._syncs.catalog_differs(site, digest, at)
