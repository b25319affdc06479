"""Decides for which pieces a fetch (``fetch_schedule.py``) may ask a source, and which of them come first.

- The pieces that the fewest peers have come first, so that sites that fetch at the same time get different chunks and
  can serve each other (rarest first, Cohen 2003, "Incentives Build Robustness in BitTorrent", section 2.4).
- A seed reports how many sites read it, and the index of this one. As long as there are pieces that no peer has, each
  reader asks it only for those, and within its own part of the blob. So the origin sends every chunk once before it
  sends any twice (like superseeding, Hoffman 2008, BEP 16).
- A source in another region is asked only for pieces that no near source has, and within this site's part among its
  partners. That ends if the near sources are much slower.
- A source in reserve is asked for nothing while another seed works, unless the other sources are much slower. Without
  such a seed, it counts as one in another region. A source that cannot code chunks is in reserve too while a holder
  that is no further away sends them much smaller.
- A spared seed is asked for nothing while the other sources together are as fast as it was.
- A site that is done with its part takes over the pieces that the others have left for too long.
- A source that pays for its traffic is asked only for pieces that no other working source has.
"""

from collections.abc import Collection
from dataclasses import dataclass
from math import expm1
from statistics import median
from typing import Final

from agent.foundation.randomness import Rng
from agent.logic.distribution.fetch_source import RECENT_S, Source
from agent.logic.distribution.missing_chunks import MissingChunks

PATIENCE_S: Final = 0.5
"""Least time that other sites get for their parts. The delays of a chunk and of its report are added."""

FIRST_CHUNK_S: Final = 1.0
"""While no peer has a chunk, a seed's other readers are waited for only so long after the fetch's beginning."""

METERED_AFTER_FAILURES: Final = 2
"""A source that has failed so often in a row is not counted on, so metered and far ones take over."""

SLOWER_MAX: Final = 8.0
"""How many times slower than a far source the near ones may be together, to save traffic between regions. Likewise,
nothing is left to a peer that is so much slower than the usual source."""

SEED_FASTER_MIN: Final = 2.0
"""How many times faster than the peers together a shared seed must be to be asked for what they have. Otherwise its
uplink is better spent on the model's next file."""

SILENT_S: Final = 3.0
"""A seed that owes an answer for so long is not counted on, so the sources in reserve take over."""

MEASURING_CHUNKS: Final = 16
"""The rate of a seed is known after so many chunks, or as soon as they queue. Before, the window limits it."""

CODED_SHARE_FOR_HOLDERS, CODED_SHARE_FOR_PEERS = 0.75, 0.25
"""If coding leaves less than this share of the bytes, sources that cannot code go into reserve. For peers it must save
more, because the seed then sends their parts again."""

PARTNER_LAG_CHUNKS: Final = 8
"""A partner that has nothing when this site has got so many chunks is probably not fetching."""


@dataclass(slots=True)
class _Holdings:
    """Sums over the working sources that are not metered. Those in reserve count only where it says so."""

    held_by: list[int]
    """Element ``k``: the pieces that more than ``k`` peers have; the last is empty."""
    at_near_peers: int = 0
    at_reserve_peers: int = 0
    has_peers: bool = False
    has_peer_with_chunks: bool = False
    has_near_seed: bool = False
    has_own_near_seed: bool = False
    """A near seed has no other readers."""
    anywhere: int = 0
    """Also in reserve. With all pieces if a source has not answered yet."""
    regional_part: int = 0
    """The pieces that this site brings into its region."""


class PieceChoice:
    """The choice of one fetch."""

    def __init__(self, missing: MissingChunks, sources: Collection[Source], rng: Rng, now: float) -> None:
        """``sources`` is a live view."""
        self._missing, self._sources, self._rng = missing, sources, rng
        self._missing_at_first = missing.count
        self._began_at, self._peers_due_at = now, now + FIRST_CHUNK_S
        self._summed: _Holdings | None = None

    def sources_changed(self) -> None:
        """Note that a source was added, has reported its chunks, or has begun or ceased to work."""
        self._summed = None
        coding = [
            source
            for source in self._sources
            if source.coded_share < CODED_SHARE_FOR_HOLDERS
            and (source.is_whole or not source.is_known)
            and not (source.is_metered or source.dropped or source.failures or source.is_reserve)
        ]
        for source in self._sources:
            share_max = CODED_SHARE_FOR_HOLDERS if source.is_whole else CODED_SHARE_FOR_PEERS
            source.is_wasteful = not source.window.streams and any(
                other.coded_share < share_max and (source.is_far or not other.is_far) for other in coding
            )

    def reported(self, source: Source, now: float) -> None:
        """Note that a source has reported its chunks, and judge its speed."""
        rates = [other.window.chunks_per_s for other in self._sources if other.sent and other is not source]
        source.is_slow = bool(rates) and source.chunks_per_s(now) * SLOWER_MAX < median(rates)
        self.sources_changed()

    def only_at_metered(self) -> int:
        """Return the pieces that no working source has for free."""
        return self._missing.all_pieces & ~self._holdings().anywhere

    def is_rationed(self, source: Source) -> bool:
        """Whether what the source may be asked for depends on other sources."""
        return source.is_metered or source.part is not None or source.is_costly or source.is_spared

    def is_held_back(self, source: Source, now: float) -> bool:
        """Whether a source is spared or in reserve, and the others do well enough."""
        if source.is_spared:
            return _is_measured(source) and self._rate_without(source, now) >= source.window.chunks_per_s
        return source.is_reserve and self._has_working_seed(now) and not self._is_needed_for_speed(source, now)

    def _rate_without(self, source: Source, now: float) -> float:
        others = (other for other in self._sources if other is not source and not other.is_reserve)
        weight = -expm1((self._began_at - now) / RECENT_S)  # the time before the fetch must not count
        return sum(other.recent_chunks_per_s(now) for other in others) / weight if weight else 0.0

    def _has_working_seed(self, now: float) -> bool:
        """Whether a free source that is not in reserve has the whole blob, or may yet say so."""
        return any(
            (source.is_whole or not source.is_known) and source.silent_s(now) < SILENT_S
            for source in self._sources
            if not (source.is_reserve or source.is_metered or source.dropped or source.failures)
        )

    def _is_needed_for_speed(self, reserve: Source, now: float) -> bool:
        if now < self._began_at + 2 * RECENT_S:  # the other sites are still beginning
            return False
        needed = SLOWER_MAX * self._rate_without(reserve, now)
        if _is_measured(reserve):
            return reserve.window.chunks_per_s > needed and self._outruns(reserve, SLOWER_MAX, now)
        # Measuring costs traffic too, and is left out if it could not show the needed rate. A peer gets one chunk for
        # that, since it mostly depends on the same slow seed.
        round_trip_s = reserve.window.round_trip_s
        if reserve.is_seed:
            return reserve.sent + reserve.in_flight < MEASURING_CHUNKS and needed * round_trip_s < MEASURING_CHUNKS / 2
        if not reserve.sent and any(other.in_flight for other in self._sources if other.is_reserve):
            return False  # one at a time
        return needed * round_trip_s < 1 and self._outruns(reserve, SLOWER_MAX, now)

    def rationed(self, source: Source, wanted: int, now: float, report_s: float) -> int:
        """Return the ``wanted`` pieces that are not left to other sites; ``report_s``: the age of peers' reports.

        If there are none, ``source.look_at`` says when to try again.
        """
        if self.is_held_back(source, now):
            return 0
        if source.is_reserve and self._has_working_seed(now):
            return wanted  # it is needed for its speed
        return self._share_of(source, wanted, now, report_s)

    def _share_of(self, source: Source, wanted: int, now: float, report_s: float) -> int:
        holdings = self._holdings()
        unseen = self._missing.unasked_pieces & ~holdings.held_by[0]
        if source.part is not None and holdings.has_peers and unseen:
            if not holdings.has_peer_with_chunks:
                if now >= self._peers_due_at:
                    return wanted & source.part or wanted
                source.look_at = min(source.look_at, self._peers_due_at)
            pieces = self._own_or_overdue(source, wanted & unseen, source.part, now, report_s)
            if not pieces:
                source.overdue |= holdings.at_reserve_peers  # their parts would be awaited in vain
            return pieces or wanted & unseen & source.overdue
        if not source.is_costly:
            is_spared = source.part is not None and not unseen and not self._outruns(source, SEED_FASTER_MIN, now)
            return 0 if is_spared and any(other.in_flight for other in self._sources if other.is_peer) else wanted
        if self._outruns(source, SLOWER_MAX, now):
            return wanted
        if not source.is_reserve and (holdings.has_own_near_seed or (holdings.has_near_seed and not unseen)):
            return 0
        return self._own_or_overdue(source, wanted & ~holdings.at_near_peers, holdings.regional_part, now, report_s)

    def rarest(self, pieces: int) -> int:
        """Return those of some pieces that the fewest peers have."""
        return next(rarest for held in self._holdings().held_by if (rarest := pieces & ~held))

    def first_of(self, pieces: int, source: Source) -> int:
        """Return the piece to begin with: where the source's last run ended, or else the first after a random one."""
        piece, inside = divmod(source.next_chunk, self._missing.piece_chunks)
        # Two sites that take over the same pieces would stay in step once they have met.
        if piece >= 0 and pieces >> piece & 1 and (inside or not source.overdue >> piece & 1):
            return piece
        lowest = (pieces & -pieces).bit_length() - 1
        begin = self._rng.randrange(lowest, pieces.bit_length())
        found = pieces >> begin
        return begin + (found & -found).bit_length() - 1

    def _own_or_overdue(self, source: Source, wanted: int, part: int, now: float, report_s: float) -> int:
        if own := wanted & part:
            return own
        if wanted and now >= source.review_at:
            source.overdue, source.left_to_others = source.left_to_others & wanted, wanted
            patience_s = PATIENCE_S + report_s + 2 * (source.window.delay_s or source.window.round_trip_s)
            source.review_at = now + patience_s * self._rng.uniform(1.0, 1.5)
        if wanted and not wanted & source.overdue:
            source.look_at = min(source.look_at, source.review_at)
        return wanted & source.overdue

    def _outruns(self, source: Source, factor: float, now: float) -> bool:
        """Whether a source is so much faster than the closer ones that are sending; True for a chunk to measure it."""
        sending = [
            other
            for other in self._sources
            if other.in_flight
            and other is not source
            and (not other.is_reserve if source.is_reserve else not other.is_costly)
        ]
        if not sending:
            return False
        if not source.sent:
            return not source.in_flight and all(other.sent for other in sending)
        return source.window.chunks_per_s > factor * sum(other.chunks_per_s(now) for other in sending)

    def _holdings(self) -> _Holdings:
        if self._summed is None:
            self._summed = self._sum_up()
        return self._summed

    def _sum_up(self) -> _Holdings:
        working = [
            source
            for source in self._sources
            if not (source.is_metered or source.dropped or source.failures >= METERED_AFTER_FAILURES)
        ]
        peers = [source for source in working if source.is_peer and not source.is_reserve and not source.is_slow]
        found = _Holdings(_count_holders([peer.pieces for peer in peers]))
        has_begun = self._missing_at_first - self._missing.count >= PARTNER_LAG_CHUNKS
        partners = []
        for source in working:
            found.anywhere |= source.pieces
            if source.is_reserve:
                found.at_reserve_peers |= source.pieces if source.is_peer else 0
                continue
            found.has_peers |= not source.is_seed
            found.has_peer_with_chunks |= source.is_peer and not source.is_empty
            if source.is_costly or source.is_slow:
                continue
            if source.is_seed:
                found.has_near_seed = True
                found.has_own_near_seed |= source.part is None
            elif source.is_known:
                found.at_near_peers |= source.pieces
            if source.role.endswith("partner") and not (source.is_empty and has_begun):
                partners.append(source.role)
        found.regional_part = self._missing.share(partners.count("earlier partner"), len(partners) + 1)
        return found


def _is_measured(source: Source) -> bool:
    return source.sent >= MEASURING_CHUNKS or source.window.is_queueing


def _count_holders(sets: list[int]) -> list[int]:
    """Return, as element ``k``, the members of more than ``k`` of the sets; the last element is empty."""
    counted: list[int] = []
    for members in sets:
        carried = members
        for level, found in enumerate(counted):
            if not carried:
                break
            counted[level], carried = found | carried, found & carried
        if carried:
            counted.append(carried)
    return [*counted, 0]
