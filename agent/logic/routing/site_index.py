"""Finds the sites that serve a model in a jurisdiction, the quickest first, without looking at the others.

Each site has a slot, and a set of sites is an integer with their bits (a bitmap index). There is a set for each
jurisdiction, each step of the round trip, and each model and step of its run time. So 5,000 sites that serve 500 models
each take a few megabytes, none of which the garbage collector has to visit.
"""

import heapq
import math
from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator
from typing import Final, TypeVar

from agent.foundation.ids import SiteId
from agent.logic.serving.admission import SERVICE_US_UNKNOWN
from agent.wire.gateway_control_messages import RemoteSite
from agent.wire.membership_records import INVENTORY_ENTRY_BYTES
from agent.wire.model_inventory import KEY_BYTES, REFUSED, find_model, pace_of, service_us_of

STEPS: Final = 4
"""Steps per factor of two (19 % each); sites in the same step count as equal."""
ROTATED_MIN: Final = 4
"""With fewer equal sites than this, all are compared anyway, so their order does not matter."""

_STEP_OF_PACE: Final = bytes(pace if pace == REFUSED else pace & ~1 for pace in range(256))
_SERVICE_MS: Final = [(service_us_of(pace) or SERVICE_US_UNKNOWN) / 1000 for pace in range(256)]

K = TypeVar("K")


class SiteIndex:
    """Sets of sites; they are valid until the next change."""

    def __init__(self, rotation: float) -> None:
        """``rotation``, from 0 to 1: where this gateway begins among equal sites, so that not all use the same."""
        self._rotation = rotation
        self._slots: dict[SiteId, int] = {}
        self._sites: list[RemoteSite | None] = []
        self._free: list[int] = []
        self._by_rtt: dict[float, int] = {}
        self._by_model: dict[bytes, dict[int, int]] = {}
        """By key and pace."""
        self.by_jurisdiction: dict[str, int] = {}
        self.draining = self.suspect = self.metered = 0

    def put(self, remote: RemoteSite) -> None:
        """Add a site, or replace it."""
        if (slot := self._slots.get(remote.site)) is None:
            if not self._free:
                self._free.append(len(self._sites))
                self._sites.append(None)
            slot = self._slots[remote.site] = self._free.pop()
        self._replace(slot, remote)

    def remove(self, site: SiteId) -> None:
        """Remove a site if it is there."""
        if (slot := self._slots.pop(site, None)) is not None:
            self._replace(slot, None)
            self._free.append(slot)

    def _replace(self, slot: int, remote: RemoteSite | None) -> None:
        former, self._sites[slot] = self._sites[slot], remote
        bit = 1 << slot
        for site in filter(None, (former, remote)):
            _toggle(self.by_jurisdiction, site.jurisdiction, bit)
            _toggle(self._by_rtt, _rtt_step_ms(site.rtt_ms), bit)
            self.draining ^= bit * site.is_draining
            self.suspect ^= bit * (site.status == "suspect")
            self.metered ^= bit * site.pays_for_traffic
        for entry in _differing(_models(former), _models(remote)):
            key, pace = entry[:KEY_BYTES], entry[KEY_BYTES]
            if pace != REFUSED:
                paces = self._by_model.setdefault(key, {})
                _toggle(paces, pace, bit)
                if not paces:
                    del self._by_model[key]

    def serving(self, key: bytes) -> int:
        """Return the sites that serve a model."""
        return _union(self._by_model[key].values()) if key in self._by_model else 0

    def located_in(self, jurisdictions: Iterable[str]) -> int:
        """Return the sites in any of the jurisdictions."""
        return _union(self.by_jurisdiction.get(name, 0) for name in jurisdictions)

    def of(self, sites: Collection[SiteId]) -> int:
        """Return the set of those ``sites`` that are members."""
        return _union(1 << self._slots[site] for site in self._slots.keys() & sites)

    def members(self, sites: int) -> Iterator[RemoteSite]:
        """Yield the sites of a set."""
        while sites:
            slot = sites.bit_length() - 1
            sites ^= 1 << slot
            remote = self._sites[slot]
            assert remote is not None, "a set from before a change"
            yield remote

    def quickest(self, key: bytes, among: int) -> Iterator[RemoteSite]:
        """Yield those of ``among`` that serve a model, by round trip plus run time."""
        rtts = sorted(self._by_rtt)
        # one entry for each run time: the cost of its next step of the round trip, that step, and its remaining sites
        heap = [
            (_SERVICE_MS[pace] + rtts[0], pace, 0, rest)
            for pace, sites in self._by_model.get(key, {}).items()
            if (rest := sites & among)
        ]
        heapq.heapify(heap)
        while heap:
            _, pace, step, rest = heapq.heappop(heap)
            if equal := rest & self._by_rtt[rtts[step]]:
                rest ^= equal
                for part in self._rotated(equal):
                    yield from self.members(part)
            if rest:
                step += 1
                while not rest & self._by_rtt[rtts[step]]:
                    step += 1
                heapq.heappush(heap, (_SERVICE_MS[pace] + rtts[step], pace, step, rest))

    def _rotated(self, sites: int) -> tuple[int, ...]:
        """Split a set by rank, not by slot: sites that joined together have neighboring slots at every gateway."""
        if (count := sites.bit_count()) < ROTATED_MIN:
            return (sites,)
        slots, skipped = range(sites.bit_length() + 1), int(self._rotation * count)
        at = bisect_left(slots, -skipped, key=lambda slot: -(sites >> slot).bit_count())
        high = sites >> at << at
        return sites ^ high, high


def _toggle(sets: dict[K, int], name: K, bit: int) -> None:
    if sites := sets.get(name, 0) ^ bit:
        sets[name] = sites
    else:
        del sets[name]


def _union(sets: Iterable[int]) -> int:
    found = 0
    for sites in sets:
        found |= sites
    return found


def _rtt_step_ms(rtt_ms: float) -> float:
    """Round down to a step; differences far below a millisecond are noise."""
    return math.exp2(int(STEPS * math.log2(rtt_ms + 1)) / STEPS) - 1


def _models(remote: RemoteSite | None) -> bytes:
    """Return a site's models as a packed list, with paces rounded to steps."""
    if remote is None:
        return b""
    packed = bytearray(remote.inventory)
    for served in remote.serving:
        if find_model(remote.inventory, served.key) is None:
            packed += served.key + bytes((pace_of(served),))
    paces = slice(KEY_BYTES, None, INVENTORY_ENTRY_BYTES)
    packed[paces] = packed[paces].translate(_STEP_OF_PACE)
    return bytes(packed)


def _differing(one: bytes, other: bytes) -> set[bytes]:
    """Return the entries that are in only one of two packed lists."""
    if one == other:
        return set()
    size, count = INVENTORY_ENTRY_BYTES, min(len(one), len(other)) // INVENTORY_ENTRY_BYTES
    # Leave out what both begin and end with: most changes of a long list concern a small part.
    head = size * bisect_left(range(1, count + 1), 1, key=lambda n: not one.startswith(other[: size * n]))
    one, other, count = one[head:], other[head:], count - head // size
    tail = size * bisect_left(range(1, count + 1), 1, key=lambda n: not one.endswith(other[-size * n :]))
    return _entries(one[: len(one) - tail]) ^ _entries(other[: len(other) - tail])


def _entries(packed: bytes) -> set[bytes]:
    size = INVENTORY_ENTRY_BYTES
    return {packed[at : at + size] for at in range(0, len(packed), size)}
