"""The aggregator's part in a job with a shared dataset: it leases samples to the sites, and counts those they use.

Rule: an update is averaged only while its samples are leased to its site, so no round counts a sample that another
update of its epoch has. Leases are not committed. A new aggregator takes the counted samples from the last round's
record, and lets the sites say which leases they use before it makes new ones, so that their updates still count.

With ``overlap``, a site begins a round before the last one is committed, so it gets each lease a round early.
"""

from collections.abc import Callable, Iterable
from typing import Final

from agent.foundation.backoff import Backoff
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.rounds.update_collection import INVITE_TIMEOUT_S, Cohort, CohortMember
from agent.logic.federation.rounds.update_weighting import made_for
from agent.logic.federation.samples.lease_sizes import LeaseSizes, max_spans
from agent.logic.federation.samples.position_set import PositionSet
from agent.logic.federation.samples.sample_ledger import SampleLedger
from agent.logic.federation.samples.sample_order import SampleOrder
from agent.logic.federation.samples.site_leases import may_count
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import ReadShardSizes, ShardSizesRead
from agent.logic.federation.state.history import RoundHistory
from agent.logic.federation.state.job_register_transitions import Contribution, JobValue, length_of
from agent.wire.training_work import SPANS_MAX, Lease, Span

READ_AGAIN: Final = Backoff(first_s=1.0, max_s=30.0)
EVALUATORS: Final = 2
"""Sites that evaluate a round of a job with ``overlap``. All have the same samples for it, but one may fail."""
_AT_WORK: Final = ("training", "offered", "fetched")


class CountedSamples(Struct):
    """The ledger after a round."""

    ledger: tuple[int, ...] = ()
    passes: float = 0.0
    is_complete: bool = False
    """All samples of the job's passes are counted."""


class _Dataset(Struct):
    order: SampleOrder
    ledger: SampleLedger
    sizes: LeaseSizes


class SampleLeasing:
    """The leases of one aggregator."""

    def __init__(self, env: JobEnv, cohort: Cohort, history: RoundHistory, value: JobValue) -> None:
        """``value``: the one that the aggregator begins with."""
        self._job, self._me, self._outbox, self._context = env
        self._cohort, self._history, self._value = cohort, history, value
        self._dataset: _Dataset | None = None
        self._unread_because, self._reads, self._read_at = "", 0, NEVER
        self._is_open = False
        """The ledger is that of the open round."""
        self._has_listened = False
        """The sites have said which leases they use, or have had their time for it."""
        self._listens_until = NEVER
        self._awaited: set[SiteId] = set()
        """Sites of the last committed round, which may have leases from the aggregator before this one."""
        self._reported: dict[SiteId, tuple[Lease, ...]] = {}
        self._heard: set[SiteId] = set()
        """Sites that have said which leases they use."""
        self._known: set[SiteId] = set()
        """Sites that have agreed to train. They get their next leases with the invitations."""
        self._missed: set[SiteId] = set()
        """Sites that the last round has left out."""
        self._checked: dict[SiteId, Digest] = {}
        self._void: dict[SiteId, Digest] = {}
        self._ahead: dict[SiteId, tuple[int, ...]] = {}
        self._untold: dict[SiteId, None] = {}
        self._evaluators: set[SiteId] = set()
        """Until they are chosen, every site evaluates."""
        self._began_at = NEVER
        self._passes_planned: dict[int, float] = {}
        """``Lease.passes``, for the open round and with ``overlap`` for the next."""
        self._outbox.emit(ReadShardSizes(self._job))

    @property
    def _round(self) -> int:
        return self._value.round + 1

    @property
    def waiting_for(self) -> str:
        """What is missing to lease samples; empty if nothing."""
        if self._dataset is None:
            return f"the index of the dataset{self._unread_because and ': '}{self._unread_because}"[:400]
        return "" if self._is_open else "the record of the last round"

    def sizes_read(self, event: ShardSizesRead, now: float) -> None:
        """Take the sizes of the dataset's shards, or read them again later."""
        if self._dataset is not None:
            return
        if any(event.sizes):
            order = SampleOrder(self._job, event.sizes)
            self._dataset = _Dataset(order, SampleLedger(order), LeaseSizes(self._job, order))
        else:
            self._unread_because = event.reason or "it has no samples to train on"
            self._read_at = now + READ_AGAIN.pause_s(self._reads)
            self._reads += 1

    # --- the start of a round --------------------------------------------------------------------
    def open(self, value: JobValue, now: float) -> None:
        """Begin the round after ``value``."""
        self._value, self._is_open, self._began_at = value, False, NEVER
        self._checked, self._void, self._ahead, self._untold = {}, {}, {}, {}
        self._evaluators = set()
        self._passes_planned = {
            number: passes for number, passes in self._passes_planned.items() if number >= value.round
        }
        self._listens_until = min(self._listens_until, now + INVITE_TIMEOUT_S)

    def _open_ledger(self, dataset: _Dataset) -> bool:
        """Go on from the last committed round; False if its record is not here yet."""
        value, job, alive = self._value, self._job, self._context.alive()
        last = self._history.last(value)
        if last is None and value.round:
            return False
        entries = last.entries if last else ()
        newest = {entry.site: made_for(entry, value.round) for entry in entries}
        self._missed = {omission.site for omission in last.left_out} if last else set()
        dataset.sizes.measure(entries)

        def keeps_lease(site: SiteId, round_: int) -> bool:
            return round_ > newest.get(site, 0) and round_ + job.staleness_max >= self._round

        def stays(site: SiteId) -> bool:
            entry = self._cohort.entries.get(site)
            is_invited = entry is not None and entry.state != "out"
            return site in alive and (is_invited or (bool(job.sites_per_round) and site in self._missed))

        dataset.ledger.open(last.ledger if last else (), length_of(job, value).passes, keeps_lease, stays)
        if last is not None and not self._known and not job.sites_per_round:
            self._resume(dataset.ledger, entries, last.aggregator)
        return True

    def _resume(self, ledger: SampleLedger, entries: Iterable[Contribution], predecessor: SiteId) -> None:
        for entry in entries:
            if entry.site != predecessor:
                self._awaited.add(entry.site)
            if entry.spans:
                ledger.resume(entry.site, entry.spans[-1])

    # --- during a round --------------------------------------------------------------------------
    def reported(self, site: SiteId, leases: tuple[Lease, ...]) -> None:
        """Note the leases that a site uses, which may be those of an earlier aggregator."""
        self._heard.add(site)
        if leases:
            self._reported[site] = leases

    def asked(self, site: SiteId) -> None:
        """Tell a site its lease again, because it has lost it. One that has given up the round may try again."""
        entry = self._cohort.entries.get(site)
        if entry is not None and entry.state == "withdrawn" and entry.offer is None:
            del self._cohort.entries[site]
        elif entry is not None and self._dataset is not None and self._dataset.ledger.has_lease(site, self._round):
            self._untold[site] = None

    def hand_out(self, now: float) -> None:
        """Check the offered updates, and lease samples to the sites that have none; ``tell`` sends the leases."""
        if (dataset := self._dataset) is None:
            return
        self._is_open = self._is_open or self._open_ledger(dataset)
        if not self._is_open:
            return
        self._check_offers(dataset.ledger)
        reported, self._reported = self._reported, {}
        for site, leases in reported.items():
            for lease in leases:
                if may_count(self._job, lease, self._round):
                    dataset.ledger.claim(site, lease.round, lease.spans)
        entries = self._cohort.entries
        self._known.update(site for site, entry in entries.items() if entry.state in _AT_WORK)
        self._known.difference_update(site for site, entry in entries.items() if entry.state in ("out", "withdrawn"))
        self._has_listened = self._has_listened or (
            self._awaited <= entries.keys() and not any(entry.state == "invited" for entry in entries.values())
        )
        if self._has_listened:
            self._lease(dataset, now)

    def _check_offers(self, ledger: SampleLedger) -> None:
        """Drop each update with samples that are not its site's. That site trains again, on others."""
        for site, entry in self._cohort.entries.items():
            offer = entry.offer
            if offer is None or entry.state == "withdrawn" or self._checked.get(site) == offer.update:
                continue
            if ledger.claim(site, offer.round, offer.spans):
                self._checked[site] = offer.update
                self._void.pop(site, None)
                continue
            self._cohort.drop_update(site)
            if not entry.late_by:
                self._void[site], self._untold[site] = offer.update, None

    def _lease(self, dataset: _Dataset, now: float) -> None:
        ledger, entries, alive = dataset.ledger, self._cohort.entries, self._context.alive()
        needy = [site for site in entries if site in self._known and not ledger.has_lease(site, self._round)]
        needy = [site for site in needy if site in alive]
        if needy and not ledger.available:
            self._take_back(ledger)
        if needy and ledger.available:
            self._began_at = min(self._began_at, now)
            self._lease_to(dataset, needy, self._round)
        if self._job.overlap:
            self._lease_following(dataset, now)
        self._cohort.without_samples = {site for site in needy if not ledger.has_lease(site, self._round)}
        self._check_offers(ledger)  # of the sites that have left

    def _lease_following(self, dataset: _Dataset, now: float) -> None:
        """Give the sites of this round their samples for the next one, and choose those that evaluate."""
        ledger, entries, alive = dataset.ledger, self._cohort.entries, self._context.alive()
        known = sorted(site for site in self._known if site in entries and site in alive)
        if not (sites := [site for site in known if ledger.has_lease(site, self._round)]):
            return
        self._began_at = min(self._began_at, now)
        if not self._evaluators:
            turns = range(EVALUATORS * self._round, EVALUATORS * (self._round + 1))
            punctual = [site for site in sites if site not in self._missed] or sites
            self._evaluators = {punctual[turn % len(punctual)] for turn in turns}
        is_last = self._round >= length_of(self._job, self._value).rounds
        # Sites that the round still waits for must find samples left.
        if is_last or len(known) < self._job.sites_min or not dataset.sizes.are_known:
            return
        # A site that has only offered its update may have begun the next round with a lease of the last aggregator.
        needy = [site for site in sites if site in self._heard and not ledger.has_lease(site, self._round + 1)]
        if needy and ledger.available:
            self._lease_to(dataset, needy, self._round + 1)

    def _take_back(self, ledger: SampleLedger) -> None:
        """End the leases that may never be used: the job has no other samples, so no later round would end them."""
        for site in ledger.holders:
            entry = self._cohort.entries.get(site)
            if entry is None or self._has_left(entry):
                self._checked.pop(site, None)
                ledger.release(site)
            else:
                ledger.release(site, but=(self._round, entry.offer.round) if entry.offer else (self._round,))

    def _lease_to(self, dataset: _Dataset, sites: list[SiteId], round_: int) -> None:
        ledger, sizes = dataset.ledger, dataset.sizes
        present = len(self._known & self._cohort.entries.keys())
        awaited = max(0, self._job.sites_min - present)
        sites = sorted(sites, key=self._missed.__contains__)
        wanted = sizes.shares(sizes.wanted(sites, present + awaited), ledger.available, awaited)
        mean = sum(map(sizes.used, wanted.values())) / len(wanted)
        self._passes_planned[round_] = mean * (present + awaited) / dataset.order.samples
        # The last samples of an epoch go to the sites that deliver, so that a site which never does holds none back.
        for has_missed in (False, True):
            ledger.lease(round_, {site: wanted[site] for site in sites if (site in self._missed) == has_missed})
        served = [site for site in sites if ledger.has_lease(site, round_)]
        self._untold |= dict.fromkeys(served)
        if not (self._job.sites_per_round or self._job.overlap):
            for site, spans in ledger.reserve({site: sizes.used(wanted[site]) for site in served}).items():
                self._ahead[site] = tuple(dict.fromkeys(span.shard for span in spans))[:SPANS_MAX]

    def _has_left(self, entry: CohortMember | None) -> bool:
        """Whether no update is to be expected from a site's leases."""
        if entry is None or entry.state in ("out", "withdrawn"):
            return True
        return entry.state != "fetched" and entry.site not in self._context.alive()

    def lease_of(self, site: SiteId, now: float) -> Lease | None:
        """Return what an invitation tells the site; None if it has no samples yet."""
        if not self._is_open:
            self.hand_out(now)
        if self._dataset is None or not self._is_open:
            return None
        self._untold.pop(site, None)
        ledger, most = self._dataset.ledger, max_spans(len(self._known))
        spans, following = (ledger.leased(site, self._round + later)[:most] for later in (0, 1))
        if not spans and site not in self._void:
            return None
        late_s = max(0.0, now - self._began_at)
        ahead, void = self._ahead.get(site, ()), self._void.get(site, b"")
        evaluates = not self._evaluators or site in self._evaluators
        # A new aggregator has not planned the leases that its sites have brought along.
        passes = self._passes_planned.get(self._round) or max(self._passes_planned.values(), default=0.0)
        return Lease(self._round, spans, ahead, late_s, void, passes, following, evaluates)

    def tell(self, now: float, notify: Callable[[SiteId], None]) -> None:
        """Call ``notify`` for the sites that have not been sent their leases."""
        for site in list(self._untold):
            if site in self._void and site != self._me:  # it believes that its update counts, so it will not ask
                self._cohort.invite_again(site, now, notify)
            else:
                notify(site)

    # --- the end of a round ----------------------------------------------------------------------
    def updates_needed(self) -> int:
        """Return ``sites_min``, or less if fewer sites have all of the job's last samples."""
        if self._dataset is None or not self._is_open or self._dataset.ledger.available:
            return self._job.sites_min
        ledger, entries = self._dataset.ledger, self._cohort.entries
        at_work = sum(not self._has_left(entries.get(site)) for site in ledger.holders_until(self._round))
        return max(1, min(self._job.sites_min, at_work))

    def count(self, spans: Iterable[Span], value: JobValue) -> CountedSamples:
        """Return the ledger after the open round, which counts these samples; ``value`` is the newest."""
        assert self._dataset is not None, "no round is averaged before its offers were checked"
        ledger = self._dataset.ledger.count(spans)
        counted, order = PositionSet(ledger).count(), self._dataset.order
        is_complete = counted == len(order.positions(length_of(self._job, value).passes))
        return CountedSamples(ledger, counted / order.samples, is_complete)

    def woke(self, now: float) -> bool:
        """Read the index again when due; return whether the sites have had their time to answer."""
        if now >= self._read_at:
            self._read_at = NEVER
            self._outbox.emit(ReadShardSizes(self._job))
        is_due = not self._has_listened and now >= self._listens_until
        self._has_listened |= is_due
        return is_due

    def wake_at(self) -> float:
        """When something is due next."""
        return min(self._read_at, NEVER if self._has_listened else self._listens_until)
