"""A site's own part in a job: train on the committed parameters, offer the update until it is counted.

Rule: an update is durable before it is offered, and is kept until the site has read a committed
round at least as high. A dead aggregator therefore loses no update: the same bytes are offered to the
next one.
"""

import json
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from agent.foundation.backoff import Backoff
from agent.foundation.database_write_requests import Delete, Put, Scalar, Write
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.bundles.error_summary import PASSING
from agent.logic.federation.rounds.round_length import RoundLength
from agent.logic.federation.rounds.sum_interfaces import SiteSums
from agent.logic.federation.rounds.update_submission import OFFER_TIMEOUT_S, RETRY, OfferListener, UpdateOffer
from agent.logic.federation.rounds.update_weighting import is_counted
from agent.logic.federation.samples.site_leases import SiteLeases
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import (
    Advanced,
    AttemptEnded,
    CarryRemainder,
    FetchBlob,
    ForgetBlob,
    Label,
    Metrics,
    NextRound,
    Persist,
    Progressed,
    ReleaseTrainer,
    Train,
    Trained,
)
from agent.logic.federation.state.job_register_transitions import Contributions, JobValue, blob_digest, length_of
from agent.logic.federation.state.metric_averaging import finite
from agent.logic.federation.state.sum_memory import OwnVector
from agent.logic.training.update_ranges import parts_of
from agent.wire.data_report import DataReport
from agent.wire.mesh_calls import Done, MetricCounts, Offer, Reply, Volunteer, Withdraw
from agent.wire.messagepack_codec import pack
from agent.wire.training_work import Lease, Span, Spans, Work

EARLIER_MAX = 8
"""Most earlier updates whose rounds' contributions may still be missing while this site goes on training."""
COUNTS_KEY = "metric_counts "
"""Start of the key of the ``meta`` row with the counts of a job's open update; the job's id follows."""
DATA_KEY = "data_report "
"""As ``COUNTS_KEY``, for the row with the columns that the update was trained on."""
WORK_KEY = "update_work "
"""As ``COUNTS_KEY``, for the row with its ``UpdateWork``."""
ATTEMPTS_MAX = 3
"""A data set or a recipe that fails three times in one round will not get better by itself."""
PASSING_PAUSE = Backoff(first_s=10.0, max_s=300.0)
"""In a ``PASSING`` condition a site withdraws, so that others can go on, and tries again after a doubling pause."""
SEATS_KEPT = 4
"""Invitations that are remembered, because a replaced aggregator's invitation may arrive after its successor's."""
SOON_S = 0.001
WAITING_FOR_SAMPLES = "waiting for samples"
NO_KEY = "the update was not prepared for secure aggregation"
TRAINER_IDLE_S = 60.0
"""In a sampled job, the trainer ends this long after its work, and frees its memory until the site is sampled again."""


class UpdateWork(Struct):
    """What an update was trained on."""

    spans: Spans = ()
    work: Work | None = None


class Update(Struct):
    """This site's update for one round."""

    round: int
    base: Digest
    digest: Digest
    samples: int
    metrics: Metrics
    parts: tuple[Digest, ...] = ()
    """The parts that ``digest`` names, if the update is cut."""
    counts: MetricCounts | None = None
    data: DataReport | None = None
    spans: tuple[Span, ...] = ()
    work: Work | None = None

    @property
    def blobs(self) -> tuple[Digest, ...]:
        """All blobs of the update."""
        return (self.digest, *self.parts)


class Participant:
    """Trains and offers; ``follow`` is called whenever the register is known to have moved."""

    def __init__(
        self,
        env: JobEnv,
        sources: Callable[[], tuple[SiteId, ...]],
        listener: OfferListener,
        withdraw: Callable[[SiteId, Withdraw, float], None],
        known: Callable[[int], Contributions | None],
        sums: SiteSums | None = None,
        volunteer_here: Callable[[float], object] = lambda _now: None,
    ) -> None:
        """``withdraw`` tells this site's own aggregation that no update will come, if it is the aggregator.

        ``known`` returns what a committed round counted, or None if this site has not read it.
        ``sums`` is given if the job has secure sums; only a key is offered then.
        ``volunteer_here`` asks this site's own aggregation for an invitation, with samples of a shared dataset.
        """
        self._sums = sums
        self._job, self._me, self._outbox, self._context = env
        self._sources, self._withdraw, self._known = sources, withdraw, known
        self._volunteer_here = volunteer_here
        self._update_offer = UpdateOffer(env.me, env.outbox, listener, self.follow)
        self.update: Update | None = None
        self._activity = "waiting"
        self._earlier: dict[int, Update] = {}
        self._training: tuple[int, frozenset[Digest]] | None = None
        self._awaiting: Digest | None = None
        self._failures = 0
        self._tried: Digest | None = None
        """The parameters of the last attempt."""
        self._summary = ""
        self._data: DataReport | None = None
        """The data report of the last failed attempt that had a report."""
        self._is_final = False
        """True if further attempts would fail too (``Withdraw``)."""
        self.trouble_summary = ""
        """``trouble`` as other sites get it: without an exception's message, which may hold data."""
        self.trouble = ""
        """The last error, for people at this site; it stays when the job is over."""
        self._withdrawn: tuple[int, int] | None = None
        self._is_withdrawing = False
        self._is_held_up = False
        """This site has withdrawn from the open round in a ``PASSING`` condition, and has not trained since."""
        self._again_at = NEVER
        self._passing_pause_s = PASSING_PAUSE.first_s
        self._value: JobValue | None = None
        self._is_over = self._is_stopping = False
        self.is_paused = False
        """While paused, this site starts no training and ends its running trainer."""
        self.progress: Advanced | None = None
        """The trainer's last reported progress; None if it has reported none, or does not train."""
        self._seats: deque[int] = deque(maxlen=SEATS_KEPT)
        """The last rounds to which this site was invited."""
        self._release_at = NEVER
        self._given: tuple[Digest, int] | None = None
        """The update that was last labelled for an aggregator, and that aggregator's epoch."""
        self.leases = SiteLeases(env, self._follow_soon, volunteer_here)
        self._length = RoundLength(env.job)
        self._round_seen_at = 0.0

    @property
    def activity(self) -> str:
        """What this site does for the job, for people.

        Viewers of the web UI see this text, so it has no exception's message.
        """
        if self._activity == "training" and self.progress is not None and self.progress.is_queued:
            return "queued"
        if self._activity == "training" and self.progress is not None and self.progress.is_fetching:
            return "fetching data"
        update, value = self.update, self._value
        is_taken = update and value and self._update_offer.is_taken(update.digest, value)
        return "offered" if is_taken and self._activity == "offering" else self._activity

    @property
    def gave_up_on(self) -> Digest | None:
        """The parameters from which this site cannot make an update, if there are any."""
        return self._tried if self._failures >= ATTEMPTS_MAX else None

    @property
    def training_from(self) -> frozenset[Digest]:
        """Blobs that the trainer reads at present."""
        return frozenset() if self._training is None else self._training[1]

    @property
    def kept(self) -> set[Digest]:
        """Blobs that sites which count this site's update may fetch."""
        if self.update is None:
            return set()
        return set(self._blobs_of(self.update))

    def _blobs_of(self, update: Update) -> tuple[Digest, ...]:
        return (*update.blobs, update.base) if self._job.staleness_max else update.blobs

    def _is_here(self, update: Update) -> bool:
        """Whether other sites can fetch the update: they cannot if its parts are missing, or not known."""
        if self._sums is not None:
            return self._sums.keeps(update.round, update.base)
        if self._job.leases_samples and (update.digest == self.leases.void or not update.spans):
            return False  # as good as lost
        has_parts_as_expected = bool(update.parts) == (parts_of(self._job) > 1)
        return has_parts_as_expected and all(map(self._context.is_held, update.blobs))

    def restore(self, update: Update) -> None:
        """Take the open update from this site's database at start."""
        self.update = update
        self._label(update.blobs, ())  # labels are not stored
        if self._job.staleness_max:
            self._label((update.base,), None)
        self._review()

    def let_fetch(self, sites: tuple[SiteId, ...]) -> None:
        """Give the open update to these sites too, which help the aggregator."""
        if self.update is not None:
            self._label(self.update.parts or self.update.blobs, sites)

    def _label(self, blobs: tuple[Digest, ...], readers: tuple[SiteId, ...] | None) -> None:
        self._outbox.emit(*(Label(blob, self._job.residency, readers=readers) for blob in blobs))

    def end(self, value: JobValue | None) -> None:
        """The job is over: nothing more is trained or offered.

        An update that no committed round can have counted is dropped; any other stays until it is known what
        its round counted.
        """
        self._is_over, self._value, self._again_at = True, value, NEVER
        self._update_offer.end()
        self._activity = "over"
        update = self.update
        if update is not None and (value is None or update.round > value.round):
            self._close(update, "missed")
        else:
            self._review()

    def give_up(self) -> None:
        """Drop the open update: the job is over, and this site will never learn whether it was counted."""
        if self.update is not None:
            self._close(self.update, "missed")

    def forget_failures(self) -> None:
        """Try the open round again at the next ``follow``, as after a restart."""
        self._failures, self._withdrawn = 0, None

    def invited(self, round_: int, now: float) -> None:
        """Train for ``round_`` once the register is known to have come so far; for a job that samples its sites."""
        if self._job.sites_per_round and round_ not in self._seats:
            self._seats.append(round_)
            self._release_at = NEVER
            self._follow_soon(now)

    def _follow_soon(self, now: float) -> None:
        self._again_at = min(self._again_at, now + SOON_S)

    def leases_in_use(self, epoch: int, round_: int) -> tuple[Lease, ...]:
        """Return ``NoticeReply.leases`` for the aggregator of that epoch and round."""
        update = self.update
        of_update = [Lease(update.round, update.spans)] if update is not None and self._is_here(update) else []
        return self.leases.report(of_update, epoch, round_)

    def follow(self, value: JobValue, now: float) -> None:
        """Do what ``value`` calls for: fetch, train, offer, or nothing."""
        if self._is_over:
            return
        self._note(value, now)
        self._update_offer.follow(value)
        if self.is_paused:
            self._is_stopping = self._training is not None
        if (idle := self._idle_because(value)) or value.parameters is None:
            self._activity = idle
            return
        update = self.update
        is_current = update is not None and update.round == value.round + 1 and update.base == value.parameters
        is_here = update is not None and self._is_here(update)
        if update is not None and is_here and (is_current or self._is_late(update.round, value)):
            self._offer(update, value, now)
        if is_current and is_here:
            return
        if self._training is not None:
            self._activity = "training"
        elif self._job.sites_per_round and value.round + 1 not in self._seats:
            self._activity, self._awaiting = "waiting to be sampled", None
        elif self._failures < ATTEMPTS_MAX:
            carried = value.carried if self._job.correction != "none" else None
            self._prepare(value, value.parameters, carried, now)
        else:
            self._give_up(value, now)

    def _note(self, value: JobValue, now: float) -> None:
        if self._value is None or self._value.round != value.round:
            self._failures, self._passing_pause_s = 0, PASSING_PAUSE.first_s
            self._round_seen_at, self._is_held_up = now, False
        if self.is_paused or value.is_between_rounds:  # no site trains yet, so this one will not be late
            self._round_seen_at = NEVER
        if self.is_paused:
            self.leases.round_began_at = NEVER
        self._value = value

    def _idle_because(self, value: JobValue) -> str:
        """Why this site has nothing to do, for people; empty if it trains or offers."""
        if value.state != "running" or value.parameters is None:
            return value.state
        if self._context.refusal(self._job):
            return "not taking part"
        if self.is_paused:
            return "paused"
        if value.sum is not None:  # its cohort is closed
            return "waiting for the secure aggregation"
        return "waiting for the whole job" if value.is_waiting else ""

    def _is_late(self, round_: int, value: JobValue) -> bool:
        """Whether the open round may still count an update for ``round_``."""
        if value.cycle.failed_in_row and round_ <= value.cycle.after:
            return False
        return self._sums is None and 0 < value.round + 1 - round_ <= self._job.staleness_max

    def _prepare(self, value: JobValue, base: Digest, carried: Digest | None, now: float) -> None:
        round_ = value.round + 1
        spans = self.leases.spans_for(value, now) if self._job.leases_samples else ()
        lacks_samples = self._job.leases_samples and not spans
        needed = [digest for digest in (base, carried) if digest is not None]
        missing = next((digest for digest in needed if not self._context.is_held(digest)), None)
        # With small results the other sites have the parameters by the commit, so catching up makes this one late.
        is_catching_up = missing is not None and self._job.has_small_results and value.round > 0
        if not (lacks_samples or is_catching_up):
            self._length.ready(round_, now - (self.leases.round_began_at if spans else self._round_seen_at))
        if missing is None and not lacks_samples:
            self._training, self._awaiting = (round_, frozenset(needed)), None
            self._activity, self._tried = "training", base
            self._outbox.emit(*(Label(digest, self._job.residency) for digest in needed))
            whole_round = 0 if value.above is None else value.above.round + 1
            seconds, quota = self._length.begin(round_, spans)
            self.leases.training = Lease(round_, spans)
            train = Train(self._job, round_, base, carried, whole_round, spans, value.totals.steps, seconds, quota)
            train = replace(train, passes_done=value.totals.passes, passes_planned=self.leases.passes_planned)
            self._outbox.emit(replace(train, evaluates=self.leases.evaluates, then=self._plan_next_round(value)))
        elif missing is not None and self._awaiting != missing:
            self._awaiting = missing
            self._activity = "fetching parameters"
            self._outbox.emit(FetchBlob(missing, self._sources()))
        if lacks_samples:
            self._activity = WAITING_FOR_SAMPLES

    def _plan_next_round(self, value: JobValue) -> NextRound | None:
        """Return ``Train.then`` for the open round."""
        job, round_ = self._job, value.round + 1
        spans = self.leases.following(round_)
        if not job.overlap or round_ >= length_of(job, value).rounds or (job.leases_samples and not spans):
            return None
        return NextRound(spans, self._length.quota(job.round_seconds, spans))

    def blob_arrived(self, digest: Digest, now: float) -> None:
        """Train as soon as the parameters are here."""
        if digest == self._awaiting and self._value is not None:
            self._awaiting = None
            self.follow(self._value, now)

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Fetch the parameters again later: another site may have them by then."""
        if digest == self._awaiting and not self._is_over:
            self._awaiting = None
            self._update_offer.retry(now)

    @property
    def is_downloading(self) -> bool:
        """Whether the parameters to train from are arriving, or the shards to train on."""
        if self.progress is not None and self.progress.is_fetching:
            return True
        return self._awaiting is not None and self._context.is_arriving(self._awaiting)

    def advanced(self, event: Advanced, now: float) -> None:
        """Remember the trainer's progress, for an aggregator that waits for it."""
        if self._training is None or self._training[0] != event.round:
            return
        self.progress = event
        if self._is_held_up and not event.is_fetching and self._value is not None:
            self._come_back(self._value.aggregator, now)

    def _come_back(self, aggregator: SiteId, now: float) -> None:
        """Let the round wait for this site again. If the call is lost, its update counts if it is in time."""
        self._is_held_up, self._withdrawn = False, None
        self.trouble = self.trouble_summary = ""
        if aggregator == self._me:
            self._volunteer_here(now)
        else:
            self._outbox.ask(aggregator, Volunteer(self._job.id), OFFER_TIMEOUT_S, lambda _reply, _now: None)

    def trained(self, event: Trained, now: float) -> None:
        """Make the update durable, then offer it."""
        if self._sums is not None:
            if not event.key:
                self.attempt_ended(AttemptEnded(event.round, NO_KEY, NO_KEY, is_final=True), now)
                return
            self._sums.keep(OwnVector(event.round, event.base, event.key, event.samples))
            event = replace(event, update=blob_digest(event.key), parts=(), counts=None)
        self._training, self.progress, self._is_stopping = None, None, False
        self._end_lease(event)
        if self._job.repeat:
            self.trouble = self.trouble_summary = ""
        if self._job.sites_per_round:
            self._release_at = now + TRAINER_IDLE_S
        update = Update(
            event.round,
            event.base,
            event.update,
            event.samples,
            finite(event.metrics),
            event.parts,
            event.counts,
            event.data,
            event.spans,
            event.work,
        )
        value = self._value
        is_too_late = value is not None and value.round >= event.round and not self._is_late(event.round, value)
        if self._is_over or is_too_late:
            self._persist(update, "missed")
            self._outbox.emit(*(ForgetBlob(blob) for blob in update.blobs))
        else:
            if (old := self.update) is not None and old.round < update.round:
                # The update's round is committed, but this site does not know yet what it counted.
                self._earlier[old.round] = old
                if len(self._earlier) > EARLIER_MAX:
                    del self._earlier[min(self._earlier)]
                self._close(old, "missed")
            elif old is not None and old.digest != update.digest:
                self._outbox.emit(*(ForgetBlob(blob) for blob in self._blobs_of(old)))
            self._persist(update, "open")
            self.update, self._given = update, None
            self._label(update.blobs, ())
            self._outbox.emit(Progressed())
        if value is not None:
            self.follow(value, now)

    def _end_lease(self, event: Trained) -> None:
        if self.leases.void is not None:
            self._update_offer.forget()
        self.leases.training = self.leases.void = None
        self._length.trained(event.spans, event.work)

    def _close(self, update: Update, state: str) -> None:
        self._persist(update, state)
        self.update = None
        self._outbox.emit(*(ForgetBlob(blob) for blob in self._blobs_of(update)))

    def _persist(self, update: Update, state: str) -> None:
        row: dict[str, Scalar] = {
            "job": self._job.id,
            "round": update.round,
            "base": update.base,
            "digest": update.digest,
            "samples": update.samples,
            "metrics": json.dumps(update.metrics),
            "state": state,
        }
        writes: list[Write] = [Put("updates", row)]
        work = UpdateWork(update.spans, update.work) if update.spans or update.work else None
        for start, part in ((COUNTS_KEY, update.counts), (DATA_KEY, update.data), (WORK_KEY, work)):
            if part is not None and state == "open":
                writes.append(Put("meta", {"key": start + self._job.id, "value": pack(part)}))
            elif part is not None and update is self.update:
                writes.append(Delete("meta", (start + self._job.id,)))
        self._outbox.emit(Persist(tuple(writes)))
        if state == "counted" and self._job.is_quantized:
            self._outbox.emit(CarryRemainder(self._job, update.round))

    def attempt_ended(self, event: AttemptEnded, now: float) -> None:
        """Try again a few times, then tell the aggregator not to wait."""
        round_, reason = event.round, event.reason
        if self._training is None or self._training[0] != round_:
            return
        self._training = self.progress = self.leases.training = None
        value = self._value
        was_stopped = self._is_stopping or bool(self._context.refusal(self._job))
        self._is_stopping = False
        if self._is_over or value is None:
            return
        is_fault = value.round + 1 == round_ and not was_stopped
        if is_fault:  # else its parameters were removed while it trained, or this site stopped it
            has_code_failed = event.cause == "code"
            # Data that were readable in an earlier round may come back.
            self._is_final = has_code_failed or (event.cause == "site" and value.round == 0)
            is_last = event.is_final or has_code_failed or event.summary in PASSING
            self._failures = ATTEMPTS_MAX if is_last else self._failures + 1
            self._data = event.data or self._data
            self._summary = event.summary or "the attempt failed"
            self.trouble = f"no update for round {round_}: {reason}"
            self.trouble_summary = f"no update for round {round_}: {self._summary}"
            self._activity = f"attempt failed: {self._summary}"[:400]
            self._outbox.emit(Progressed())
            if self._failures < ATTEMPTS_MAX:
                self._again_at = now + Backoff(RETRY.first_s).pause_s(self._failures)
                return
            self._is_held_up = event.summary in PASSING
            if self._is_held_up:
                self._again_at = now + self._passing_pause_s
                self._passing_pause_s = PASSING_PAUSE.next_s(self._passing_pause_s)
        self.follow(value, now)

    def _give_up(self, value: JobValue, now: float) -> None:
        """Tell each epoch's aggregator that this site will have no update for the round."""
        key = (value.epoch, value.round)
        if self._withdrawn == key or self._is_withdrawing:
            return
        self._activity = f"{'waiting' if self._summary in PASSING else 'gave up'}: {self._summary}"[:400]
        message = Withdraw(self._job.id, value.epoch, value.round + 1, self._summary[:400], self._is_final, self._data)
        if value.aggregator == self._me:
            self._withdrawn = key
            self._withdraw(self._me, message, now)
            return
        self._is_withdrawing = True

        def answered(reply: Reply | None, at: float) -> None:
            self._is_withdrawing = False
            if isinstance(reply, Done):
                self._withdrawn = key
            if not self._is_over:
                self._update_offer.retry(at)

        self._outbox.ask(value.aggregator, message, OFFER_TIMEOUT_S, answered)

    def settled(self) -> None:
        """Close updates that are now known to be counted, or never will be."""
        self._review()
        for round_, update in list(self._earlier.items()):
            was_counted = self._is_counted(update)
            if was_counted is not None:
                del self._earlier[round_]
            if was_counted:
                self._persist(update, "counted")

    def _review(self) -> None:
        update = self.update
        if update is not None and (was_counted := self._is_counted(update)) is not None:
            self._close(update, "counted" if was_counted else "missed")

    def _is_counted(self, update: Update) -> bool | None:
        """Whether a round has counted the update; None if that is not known yet."""
        until = update.round + self._job.staleness_max
        if self._is_over and self._value is not None:
            until = min(until, self._value.round)
        return is_counted(self._me, update.round, self._known, until)

    def woke(self, now: float) -> None:
        """Retry when due."""
        self._update_offer.woke(now)
        if self._activity == WAITING_FOR_SAMPLES:
            self.leases.woke(now)
        else:
            self.leases.rest()
        if now >= self._again_at:
            self._again_at = NEVER
            if self._summary in PASSING:
                self.forget_failures()
            if self._value is not None:
                self.follow(self._value, now)
        if now >= self._release_at:
            self._release_at, value = NEVER, self._value
            # The aggregator's trainer may export, and that of the last round's sites evaluates.
            is_needed = value is None or value.aggregator == self._me or value.state != "running"
            if self._training is None and not is_needed:
                self._outbox.emit(ReleaseTrainer(self._job, is_paused=True))

    def wake_at(self) -> float:
        """When a retry is due, or the end of an idle trainer."""
        return min(self._again_at, self._release_at, self._update_offer.wake_at(), self.leases.wake_at())

    def _offer(self, update: Update, value: JobValue, now: float) -> None:
        if self._given != (update.digest, value.epoch):
            self._given = (update.digest, value.epoch)
            self._label(update.blobs, (value.aggregator,))
            if update.parts and self._context.is_older(value.aggregator):
                # It does not name its helpers. Only it and they ever learn the digests of parts.
                self._label(update.parts, None)
        offer = Offer(
            self._job.id,
            value.epoch,
            update.round,
            update.base,
            update.digest,
            update.samples,
            update.metrics,
            parts=update.parts,
            counts=update.counts,
            data=update.data,
            spans=update.spans,
            work=update.work,
        )
        if self._sums is not None:
            offer = replace(offer, metrics=(), work=None, key=self._sums.offer())
        self._update_offer.offer(offer, now)
        self._activity = "offering"
