"""What the sites have heard of each other. All hear the same news at the same time, some seconds after it happened."""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Collection
from typing import Final

from agent.features.demand.logic.environment import Label, Neighbor
from agent.foundation.ids import SiteId
from agent.simulation.placement.topology import Topology

NEIGHBORS_PER_TIER: Final = 3
FEW_HOLDERS: Final = 30
"""Up to this number, comparing all holders is faster than searching outwards from a site."""


class Gossip:
    """Who is alive, and who holds what. Answers are cached, because a large run asks millions of times."""

    def __init__(self, topology: Topology) -> None:
        self.topology = topology
        self.holders: defaultdict[str, frozenset[SiteId]] = defaultdict(frozenset)
        self._alive = set(topology.specs)
        self._nearest: defaultdict[str, dict[tuple[SiteId, Label], Neighbor | None]] = defaultdict(dict)
        self._neighbors: dict[tuple[SiteId, Label], list[Neighbor]] = {}
        self._ranks: dict[str, dict[SiteId, int]] = {}
        self._ranked_holders: dict[str, list[SiteId]] = {}

    def note_copy(self, site: SiteId, model: str, *, is_ready: bool) -> None:
        """Hear that a copy is ready, or gone."""
        if is_ready:
            self.holders[model] |= {site}
        else:
            self.holders[model] -= {site}
        self._nearest.pop(model, None)
        self._ranked_holders.pop(model, None)

    def note_death(self, site: SiteId) -> None:
        """Hear that a site has died."""
        self._alive.discard(site)
        self._neighbors.clear()
        self._ranks.clear()
        for model in self.holders:
            self.note_copy(site, model, is_ready=False)

    def nearest_copy(self, site: SiteId, model: str, label: Label) -> Neighbor | None:
        """Return the nearest other holder within a label."""
        known = self._nearest[model]
        key = site, label
        if key not in known:
            known[key] = self.nearest_among(site, self.holders[model], label)
        return known[key]

    def nearest_among(self, site: SiteId, others: Collection[SiteId], label: Label) -> Neighbor | None:
        """Return the nearest of some sites that is within a label."""
        neighbors = self.topology.neighbors[site]
        if label:
            others = {other for other in others if self.topology.allows(label, other)}
        if len(others) <= FEW_HOLDERS:
            return min((neighbors[other] for other in others if other != site), default=None)
        return neighbors[next(filter(others.__contains__, neighbors))]

    def neighbors(self, site: SiteId, label: Label) -> list[Neighbor]:
        """Return the nearest unmetered sites of each tier."""
        if (site, label) not in self._neighbors:
            chosen = self._neighbors[site, label] = []
            seen: Counter[str] = Counter()
            for other, neighbor in self.topology.neighbors[site].items():
                spec = self.topology.specs[other]
                if other in self._alive and not spec.is_metered and self.topology.allows(label, other):
                    seen[spec.tier] += 1
                    if seen[spec.tier] <= NEIGHBORS_PER_TIER:
                        chosen.append(neighbor)
        return self._neighbors[site, label]

    def ranks(self, model: str) -> dict[SiteId, int]:
        """Number the living sites: the largest first, metered ones last, and equal ones by a hash."""
        if model not in self._ranks:

            def preference(site: SiteId) -> tuple[bool, int, bytes]:
                spec = self.topology.specs[site]
                return spec.is_metered, -spec.room_bytes, hashlib.sha256(site + model.encode()).digest()

            self._ranks[model] = {site: rank for rank, site in enumerate(sorted(self._alive, key=preference))}
        return self._ranks[model]

    def ranked_holders(self, model: str) -> list[SiteId]:
        """Return the holders in the order of ``ranks``."""
        if model not in self._ranked_holders:
            self._ranked_holders[model] = sorted(self.holders[model], key=self.ranks(model).__getitem__)
        return self._ranked_holders[model]
