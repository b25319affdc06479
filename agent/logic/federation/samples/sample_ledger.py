"""Which samples are counted, and which site may train on which of the others.

A sample is in one of four states. It is *counted* once a committed round has it, and only that is stored. Otherwise it
is *leased* to one site for one round, *reserved* for the site that has begun its shard or will soon, or free.

Rule: no sample is leased twice, and none that is counted. A site gets samples of an epoch only when all earlier ones
are counted or leased, so reservations give way at the end of an epoch.
"""

from collections.abc import Callable, Container, Iterable, Mapping
from heapq import heapify, heappop, heappush

from agent.foundation.ids import SiteId
from agent.logic.federation.samples.position_set import PositionSet
from agent.logic.federation.samples.sample_order import SampleOrder
from agent.wire.training_work import Span

Ranges = list[range]


class SampleLedger:
    """The ledger of one job, as one aggregator keeps it."""

    def __init__(self, order: SampleOrder) -> None:
        """Nothing is counted before ``open``."""
        self._order = order
        self._all = order.positions(0)
        self._counted = PositionSet()
        self._leases: dict[SiteId, dict[int, Ranges]] = {}
        """By site and round."""
        self._reserved: dict[SiteId, Ranges] = {}
        """Each range lies within one epoch."""
        self._taken = PositionSet()
        """Counted or leased."""
        self._unfree = PositionSet()
        """Counted, leased or reserved."""

    def open(
        self,
        counted: Iterable[int],
        passes: int,
        keeps_lease: Callable[[SiteId, int], bool] = lambda _site, _round: False,
        stays: Callable[[SiteId], bool] = lambda _site: True,
    ) -> None:
        """Begin a round. What is unused of a lease that ends becomes a reservation of its site.

        Args:
            counted: what ``count`` has returned for the last committed round; empty before the first.
            passes: the job's number of passes; 0 if it has no such limit.
            keeps_lease: whether a site's lease for that earlier round may still give an update.
            stays: whether the site will train on. If not, its leases and reservations end.
        """
        self._all, self._counted = self._order.positions(passes), PositionSet(counted)
        self._taken = PositionSet(self._counted.bounds)
        unused: dict[SiteId, Ranges] = {site: [] for site in (*self._leases, *self._reserved) if stays(site)}
        leases, self._leases = self._leases, {}
        for site, ended in unused.items():
            for round_, ranges in leases.get(site, {}).items():
                if keeps_lease(site, round_):
                    self._add_lease(site, round_, [gap for leased in ranges for gap in self._taken.gaps(leased)])
                else:
                    ended.extend(ranges)
        self._unfree = PositionSet(self._taken.bounds)
        reserved, self._reserved = self._reserved, {}
        for site, ended in unused.items():
            for positions in (*ended, *reserved.get(site, ())):
                for gap in list(self._unfree.gaps(positions)):
                    self._reserve(site, gap)

    # --- counting --------------------------------------------------------------------------------
    def count(self, spans: Iterable[Span]) -> tuple[int, ...]:
        """Return what is counted once a round with these spans is committed, for ``Contributions.ledger``.

        Raises:
            ValueError: a sample would count twice, or is none of the job's.
        """
        counted, ranges = PositionSet(self._counted.bounds), self._positions_of(spans)
        if ranges is None or any(map(counted.overlaps, ranges)):
            raise ValueError("a round must count each sample of the job at most once in an epoch")
        for positions in ranges:
            counted.add(positions)
        return counted.bounds

    def _positions_of(self, spans: Iterable[Span]) -> Ranges | None:
        """Return None unless the spans are different samples of the job."""
        ranges, seen = self._order.to_positions(spans), PositionSet()
        for positions in ranges or ():
            if positions.stop > self._all.stop or seen.overlaps(positions):
                return None
            seen.add(positions)
        return ranges

    @property
    def available(self) -> int:
        """The number of samples that are neither counted nor leased."""
        return len(self._all) - self._taken.count()

    # --- leases ----------------------------------------------------------------------------------
    @property
    def holders(self) -> tuple[SiteId, ...]:
        """The sites that have a lease for any round."""
        return tuple(self._leases)

    def holders_until(self, round_: int) -> tuple[SiteId, ...]:
        """The sites that have a lease for that round, or for an earlier one."""
        return tuple(site for site, leases in self._leases.items() if min(leases) <= round_)

    def has_lease(self, site: SiteId, round_: int) -> bool:
        """Whether the site has samples for that round."""
        return round_ in self._leases.get(site, ())

    def leased(self, site: SiteId, round_: int) -> tuple[Span, ...]:
        """Return the site's samples for that round, in the order of their use."""
        return tuple(self._order.to_spans(self._leases.get(site, {}).get(round_, ())))

    def lease(self, round_: int, wanted: Mapping[SiteId, int]) -> None:
        """Lease so many samples to each site, as long as there are any."""
        for site, ranges in self._draw(wanted).items():
            self._add_lease(site, round_, ranges)

    def reserve(self, wanted: Mapping[SiteId, int]) -> dict[SiteId, tuple[Span, ...]]:
        """Reserve so many samples for each site's next lease, and return them."""
        drawn = self._draw(wanted)
        for site, ranges in drawn.items():
            self._reserved[site] = ranges + self._reserved.get(site, [])
        return {site: tuple(self._order.to_spans(ranges)) for site, ranges in drawn.items()}

    def claim(self, site: SiteId, round_: int, spans: Iterable[Span]) -> bool:
        """Make sure that the spans are leased to the site for that round; False if any is counted or another lease's.

        The site may have them from an earlier aggregator.
        """
        ranges, own = self._positions_of(spans), PositionSet()
        if not ranges:
            return False
        for positions in self._leases.get(site, {}).get(round_, ()):
            own.add(positions)
        new = [gap for positions in ranges for gap in own.gaps(positions)]
        if any(map(self._taken.overlaps, new)):
            return False
        self._add_lease(site, round_, new)
        if any(map(self._unfree.overlaps, new)):
            for holder, reserved in self._reserved.items():
                self._reserved[holder] = [gap for positions in reserved for gap in self._taken.gaps(positions)]
        for positions in new:
            self._unfree.add(positions)
        if new:
            self._reserve_rest(site, new[-1])
        return True

    def resume(self, site: SiteId, last: Span) -> None:
        """Let the site go on with the shard of the last span that it has used."""
        for positions in self._order.to_positions([last]) or ():
            self._reserve_rest(site, positions)

    def release(self, site: SiteId, but: Container[int] = ()) -> None:
        """Free the site's reservations, and its leases except for the rounds ``but``."""
        leases = self._leases.pop(site, {})
        if kept := {round_: ranges for round_, ranges in leases.items() if round_ in but}:
            self._leases[site] = kept
        leased = [positions for round_, ranges in leases.items() if round_ not in but for positions in ranges]
        for positions in (*leased, *self._reserved.pop(site, ())):
            self._taken.remove(positions)
            self._unfree.remove(positions)

    def _add_lease(self, site: SiteId, round_: int, ranges: Ranges) -> None:
        for positions in ranges:
            self._leases.setdefault(site, {}).setdefault(round_, []).append(positions)
            self._taken.add(positions)

    def _reserve(self, site: SiteId, positions: range) -> None:
        reserved = self._reserved.setdefault(site, [])
        self._unfree.add(positions)
        if reserved and reserved[-1].stop == positions.start and positions.start % self._order.samples:
            positions = range(reserved.pop().start, positions.stop)
        reserved.append(positions)

    def _reserve_rest(self, site: SiteId, used: range) -> None:
        rest = self._unfree.first_gap(self._order.rest_of_shard(used[-1])[1:])
        if rest and rest.start == used.stop:
            self._reserve(site, rest)

    # --- choosing samples ------------------------------------------------------------------------
    def _draw(self, wanted: Mapping[SiteId, int]) -> dict[SiteId, Ranges]:
        """Take samples out of the reservations and the free ones, epoch by epoch."""
        drawn: dict[SiteId, Ranges] = {site: [] for site in wanted}
        needs, rest = dict(wanted), self._all

        def draw_reserved(site: SiteId, epoch: range) -> None:
            ranges = self._take_reserved(site, needs[site], epoch)
            drawn[site] += ranges
            needs[site] -= sum(map(len, ranges))

        while needs and (gap := self._taken.first_gap(rest)):
            epoch = self._order.epoch_at(gap.start)
            for site in needs:
                draw_reserved(site, epoch)
            for site, need in needs.items():
                if self._reserve_free(site, need, epoch):
                    draw_reserved(site, epoch)
            if any(needs.values()):
                self._share_out(needs, epoch, draw_reserved)
            needs = {site: need for site, need in needs.items() if need}
            rest = range(epoch.stop, rest.stop)
        return drawn

    def _take_reserved(self, site: SiteId, count: int, epoch: range) -> Ranges:
        taken, kept = [], []
        for positions in self._reserved.get(site, ()):
            cut = min(count, len(positions)) if positions.start in epoch else 0
            taken.append(positions[:cut])
            kept.append(positions[cut:])
            count -= cut
        self._reserved[site] = list(filter(None, kept))
        return list(filter(None, taken))

    def _reserve_free(self, site: SiteId, count: int, epoch: range) -> bool:
        """Reserve whole shards, or what is free of them, until they have ``count`` samples; False if none is free."""
        missing = count
        while missing > 0 and (gap := self._unfree.first_gap(epoch)):
            positions = gap[: len(self._order.rest_of_shard(gap.start))]
            self._reserve(site, positions)
            missing -= len(positions)
        return missing < count

    def _share_out(self, needs: Mapping[SiteId, int], epoch: range, draw: Callable[[SiteId, range], None]) -> None:
        """Give the sites in need the rear of the largest reservations. Each takes half, which lasts it for a while."""
        largest = [
            (-len(positions), positions.start, holder)
            for holder, reserved in self._reserved.items()
            for positions in reserved
            if positions.start in epoch
        ]
        heapify(largest)
        for site in needs:
            while needs[site] and largest:
                negative_size, start, holder = heappop(largest)
                whole, reserved = range(start, start - negative_size), self._reserved[holder]
                cut = max(0, min(len(whole) - needs[site], len(whole) // 2))
                place = reserved.index(whole)
                reserved[place : place + 1] = filter(None, [whole[:cut]])
                self._reserved.setdefault(site, []).append(whole[cut:])
                for owner, left in ((holder, whole[:cut]), (site, whole[cut + needs[site] :])):
                    if left:
                        heappush(largest, (-len(left), left.start, owner))
                draw(site, epoch)
