"""The link between a region's machine and the whole job's machine at one site.

``WholeJobLink`` is a part of the region's machine: it knows the state of the whole job, and decides what the region's
aggregator does next. ``RegionDelegate`` is a part of the whole job's machine: it offers what the region has made. They
exchange events, which ``SiteJobs`` passes on.
"""

from collections.abc import Callable, Mapping
from typing import Literal

from agent.foundation.ids import Digest, JobId, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.rounds.update_submission import OFFER_TIMEOUT_S, OfferListener, UpdateOffer
from agent.logic.federation.state.effect_queue import JobContext, Outbox
from agent.logic.federation.state.events import (
    Advanced,
    AttemptEnded,
    FromRegion,
    FromWhole,
    LookAgain,
    Metrics,
    ParametersWanted,
    Tell,
    Trained,
)
from agent.logic.federation.state.history import CommittedRound, RoundSummary
from agent.logic.federation.state.job_register_transitions import Contributions, JobValue
from agent.logic.federation.state.region import known_rounds, overlaps, regional
from agent.logic.training.built_in_metrics import NOT_AVERAGED
from agent.wire.catalog_documents import Job, Region
from agent.wire.data_report import DataReport
from agent.wire.mesh_calls import Done, MetricCounts, Offer, Reply, Withdraw

ALONE_AFTER_S = 5.0
"""A region counts as cut off if the register of the whole job could not be read for so long."""
Plan = Literal["adopt", "collect", "alone", "wait"]


class WholeJobLink:
    """What a region's machine knows of the whole job, and what its aggregator does next."""

    def __init__(
        self, job: Job, parent: JobId, outbox: Outbox, is_held: Callable[[Digest], bool] = lambda _: False
    ) -> None:
        """``job``: the region's; ``parent``: the whole; ``is_held``: whether a blob is here."""
        self._is_held = is_held
        self._staleness_max, self._alone_max = job.staleness_max, job.local_rounds_max
        self._parent, self._outbox = parent, outbox
        self.news: FromWhole | None = None
        self._last_news: FromRegion | None = None

    def tell(
        self,
        value: JobValue | None,
        rounds: Mapping[int, CommittedRound | RoundSummary],
        context: JobContext,
        gave_up_because: str = "",
        *,
        speaks: bool,
    ) -> None:
        """Let the whole job's machine know what this region has made, if that is news.

        Args:
            value: the value of the region's register.
            rounds: the region's rounds that are known here.
            context: tells which blobs are here.
            gave_up_because: why the region's round cannot succeed; empty if it can.
            speaks: this site aggregates the region.
        """
        above = None if value is None else value.above
        first = None if above is None else rounds.get(above.after + 1)
        blobs = set() if value is None else value.blobs - {value.contributions}
        is_here = all(context.is_held(blob) for blob in blobs)
        found = None if first is None else first.round_metrics
        check = first.content.data if isinstance(first, CommittedRound) else None
        data = DataReport(check.columns, "", check.misfits, check.warnings, "", check.gpu_sites) if check else None
        metrics = () if found is None else found.metrics
        if found is not None and found.is_pooled:
            metrics = tuple(metric for metric in metrics if metric[0] not in NOT_AVERAGED)
        counts = first.content.counts if isinstance(first, CommittedRound) else None
        news = FromRegion(value, speaks, is_here, metrics, counts, data, gave_up_because)
        if news != self._last_news:
            self._last_news = news
            self._outbox.emit(Tell(self._parent, news))

    def look_again(self) -> None:
        """Ask the whole job's machine for news: the region has no aggregator, perhaps because the job is over."""
        self._outbox.emit(Tell(self._parent, LookAgain()))

    def fetch(self, parameters: Digest, sources: tuple[SiteId, ...]) -> None:
        """Get parameters of the whole job to this site."""
        self._outbox.emit(Tell(self._parent, ParametersWanted(parameters, sources)))

    def plan(self, value: JobValue, now: float, *, is_collecting: bool = False) -> Plan:
        """What the region does next, given the ``value`` of its register.

        ``is_collecting``: a round is under way; it is given up only if it could not be counted any more.
        """
        above, whole = value.above, None if self.news is None else self.news.value
        if whole is not None and whole.parameters is not None and whole.state == "running":
            if above is None:
                return "adopt"
            is_ahead = (whole.recoveries, whole.round) > (above.recoveries, above.round)
            is_in_reach = now < self.alone_at(value) or self._is_held(whole.parameters)
            if is_ahead and is_in_reach:
                is_lost = whole.recoveries > above.recoveries or (whole.round - above.round > self._staleness_max)
                is_idle = not value.alone and not is_collecting
                if is_lost or is_idle or self._is_settled(value) or self._is_past(value):
                    return "adopt"
        if above is None:
            return "wait"
        if is_collecting or not value.is_waiting:
            return "collect"
        return "alone" if now >= self.alone_at(value) else "wait"

    def _is_settled(self, value: JobValue) -> bool:
        """Whether the whole job has counted all that the region has made, so far as its delegate knows."""
        return self.news is not None and self.news.settled_until >= value.round and bool(value.alone)

    def _is_past(self, value: JobValue) -> bool:
        """Whether the last region round that the whole job counted is one whose parameters no site keeps.

        Later rounds cannot be separated from the counted ones, and are lost.
        """
        above = value.above
        if self.news is None or above is None or not value.is_waiting:
            return False
        counted = self.news.settled_until
        return counted > above.after and counted not in (above.told_round, value.round)

    def alone_at(self, value: JobValue) -> float:
        """When the region goes on alone if it hears nothing of the whole job."""
        if not value.is_waiting or value.alone > self._alone_max:
            return NEVER
        if self.news is None or self.news.silent_since is None:
            return NEVER
        return self.news.silent_since + ALONE_AFTER_S


class RegionDelegate:
    """Offers what this site's region has made to the whole job; takes the place of ``Participant``.

    Only the region's aggregator does so (``speaks``). The offer follows from the region's register, so that every
    successor makes the same.
    """

    update = None
    training_from: frozenset[Digest] = frozenset()
    kept: frozenset[Digest] = frozenset()
    """Empty, as the region's own machine keeps its blobs."""
    is_paused = False
    trouble = trouble_summary = ""
    progress: Advanced | None = None

    def __init__(
        self,
        job: Job,
        region: Region,
        me: SiteId,
        outbox: Outbox,
        listener: OfferListener,
        sources: Callable[[], tuple[SiteId, ...]],
        known: Callable[[int], Contributions | None],
        withdraw: Callable[[SiteId, Withdraw, float], None],
    ) -> None:
        """``job``: the whole job; ``known`` returns what one of its rounds counted, if that was read here.

        ``withdraw`` tells this site's own aggregation that no update will come, if it is the aggregator.
        """
        self._me, self._withdraw = me, withdraw
        self._gave_up_because = ""
        self._withdrawn: tuple[int, int] | None = None
        """The epoch and round whose aggregator knows that the region has given up, or is being told."""
        self._job, self._name, self._outbox = job, region.name, outbox
        self._region_job = regional(job, region).id
        self._sources, self._known = sources, known
        self._update_offer = UpdateOffer(me, outbox, listener, self._go_on)
        self.speaks = False
        self._value: JobValue | None = None
        self._region: JobValue | None = None
        self._is_here = False
        self._metrics: Metrics = ()
        self._counts: MetricCounts | None = None
        self._data: DataReport | None = None
        self._silent_since: float | None = None
        self._last_news: FromWhole | None = None

    @property
    def activity(self) -> str:
        """What this site does for the job, for people."""
        whose = f"region {self._name}"
        return f"speaks for {whose}" if self.speaks else f"takes part with {whose}"

    # --- news ------------------------------------------------------------------------------------
    def from_region(self, event: FromRegion, now: float) -> None:
        """The region's register has moved, or another site aggregates it now."""
        if event.speaks and not self.speaks:
            self._last_news = None
        self._region, self.speaks, self._metrics = event.value, event.speaks, event.metrics
        self._is_here, self._counts = event.is_here, event.counts
        self._data, self._gave_up_because = event.data or self._data, event.gave_up_because
        if self._value is not None:
            self._go_on(self._value, now)
        else:
            self.tell()

    def follow(self, value: JobValue, now: float) -> None:
        """The register of the whole job was read, and holds ``value``."""
        self._value, self._silent_since = value, None
        self._update_offer.follow(value)
        self._go_on(value, now)

    def _go_on(self, value: JobValue, now: float) -> None:
        self.tell()
        if not self.speaks or value.state != "running" or self._update_offer.is_over:
            return
        region = self._region
        if self._gave_up_because and region is not None and region.above is not None:
            self._tell_of_giving_up(value, value.round - region.above.round, now)
        if region is None or region.above is None or not region.alone or not self._is_here:
            return
        counted = self._find_last_counted_round(region, value)
        if counted is None:
            self._update_offer.retry(now)
        elif (offer := self._due(region, value, counted)) is not None:
            self._update_offer.offer(offer, now)

    def _tell_of_giving_up(self, value: JobValue, late: int, now: float) -> None:
        """Let the aggregator wait no longer, unless the region is so ``late`` that it starts anew."""
        key = value.epoch, value.round
        if self._withdrawn == key or late > self._job.staleness_max:
            return
        self._withdrawn, reason = key, self._gave_up_because[:400]
        message = Withdraw(self._job.id, value.epoch, value.round + 1, reason, is_of_region=True)

        def answered(reply: Reply | None, at: float) -> None:
            if self._withdrawn == key and not isinstance(reply, Done):
                self._withdrawn = None
                self._update_offer.retry(at)

        if value.aggregator == self._me:
            self._withdraw(self._me, message, now)
        else:
            self._outbox.ask(value.aggregator, message, OFFER_TIMEOUT_S, answered)

    def unreadable(self, now: float) -> None:
        """The register of the whole job cannot be read just now."""
        if self._silent_since is None:
            self._silent_since = now
            self.tell()

    def settled(self) -> None:
        """Handle the news of what a committed round counted."""
        self.tell()

    def end(self, value: JobValue | None) -> None:
        """The whole job is over."""
        self._value = value if value is not None else self._value
        self._update_offer.end()
        self.tell_of_end()

    def give_up(self) -> None:
        """Do nothing: a delegate has no update of its own."""

    def tell_of_end(self) -> None:
        """Tell the region's machine that the whole job is over."""
        self._outbox.emit(Tell(self._region_job, FromWhole(self._value, 0, None, (), is_over=True)))

    def tell(self) -> None:
        """Tell the region's machine what its aggregator needs to know."""
        if not self.speaks or self._update_offer.is_over:
            return
        region, value = self._region, self._value
        counted = None if region is None or value is None else self._find_last_counted_round(region, value)
        news = FromWhole(value, counted or 0, self._silent_since, self._sources())
        if news != self._last_news:
            self._last_news = news
            self._outbox.emit(Tell(self._region_job, news))

    # --- offers ----------------------------------------------------------------------------------
    def _find_last_counted_round(self, region: JobValue, value: JobValue) -> int | None:
        """The region's last round that is counted; None if this site lacks rounds that may have counted one."""
        above = region.above
        if above is None:
            return 0
        rounds = known_rounds(range(above.round + 1, value.round + 1), self._known)
        if rounds is None:
            return None
        found = overlaps(self._name, above.after, rounds.values())
        return max((entry.until for entry in found), default=above.after)

    def _due(self, region: JobValue, value: JobValue, counted: int) -> Offer | None:
        above = region.above
        assert above is not None, "asked of a region that has taken parameters"
        made_for, late = above.round + 1, value.round - above.round
        if value.recoveries != above.recoveries or not 0 <= late <= self._job.staleness_max:
            return None
        if counted == above.after:
            base = above.parameters
        elif counted == above.told_round and above.told is not None and counted < region.round:
            base = above.told
        else:
            return None
        assert region.parameters is not None, "a region's round has made some"
        return Offer(
            self._job.id,
            value.epoch,
            made_for,
            base,
            region.parameters,
            above.samples,
            self._metrics,
            counted,
            region.round,
            counts=self._counts,
            data=self._data,
            work=above.work,
        )

    # --- events that concern the region's machine only -------------------------------------------
    def invited(self, round_: int, now: float) -> None:
        """Do nothing: a job with regions samples no sites."""

    def trained(self, event: Trained, now: float) -> None:
        """Do nothing: the region's machine trains."""

    def advanced(self, event: Advanced, now: float) -> None:
        """Do nothing: the region's machine trains."""

    def attempt_ended(self, event: AttemptEnded, now: float) -> None:
        """Do nothing: the region's machine trains."""

    def blob_arrived(self, digest: Digest, now: float) -> None:
        """Do nothing: the region's machine waits for blobs."""

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Do nothing: the region's machine waits for blobs."""

    # --- time ------------------------------------------------------------------------------------
    def woke(self, now: float) -> None:
        """Offer again when due."""
        self._update_offer.woke(now)

    def wake_at(self) -> float:
        """When an offer is due again."""
        return self._update_offer.wake_at()
