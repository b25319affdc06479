"""One federated job as one site sees it, from the first claim to the published model.

Theory of operation. The register (CASPaxos, on the job's committee) is the only truth; every other message between
sites is a hint to read it. A site that finds no aggregator, or finds it gone, claims the next epoch; claims are
ordered by rendezvous hashing and staggered, so that normally one site proposes, and nothing breaks when several do.
The site that holds the epoch runs ``Aggregator``; every site runs ``Participant`` and keeps ``RoundHistory``.
Sites that have no part in the open round are bystanders: they do not read, watch or claim (``job_following``), and
are told of the end (``end_announcement``).

A finished job costs nothing: no packet, no timer. A standing job rests between its cycles (``rounds/new_rows``); only
its committee and its aggregator follow it then.
"""

from collections import Counter
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, assert_never, cast

from agent.foundation.backoff import Backoff
from agent.foundation.database_write_requests import Put, Scalar
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import BOOT_EPOCH_JUMP, Digest, SiteId
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.election.committee_reconfiguration import CommitteeRoster
from agent.logic.election.reader import UNSETTLED
from agent.logic.federation.committee_repair import CommitteeChange, MemberReplacement
from agent.logic.federation.committee_succession import SETTLE_S, Succession
from agent.logic.federation.committee_upkeep import CommitteeUpkeep
from agent.logic.federation.end_announcement import EndAnnouncement, end_in
from agent.logic.federation.job_following import Following, Role
from agent.logic.federation.read_schedule import QUIET_S, ReadSchedule
from agent.logic.federation.rounds.aggregator_takeover import NOT_KNOWN, NOT_REACHED, AggregatorClaim
from agent.logic.federation.rounds.aggregator_watch import (
    ENDED_HERE,
    NOT_THE_AGGREGATOR,
    RESIGNED,
    AggregatorWatch,
    Watchers,
    answer,
)
from agent.logic.federation.rounds.early_stopping import result_of
from agent.logic.federation.rounds.evaluation import Evaluator
from agent.logic.federation.rounds.job_protections import NO_PROTECTIONS, JobProtections, SumLinks
from agent.logic.federation.rounds.metered_aggregation import HandOver
from agent.logic.federation.rounds.participant import Participant, Update
from agent.logic.federation.rounds.region_job_bridge import RegionDelegate, WholeJobLink
from agent.logic.federation.rounds.sharded_averaging import RangeWorker
from agent.logic.federation.rounds.shared_parts import SharedParts
from agent.logic.federation.rounds.small_results import ComputingContext, SmallResults
from agent.logic.federation.rounds.update_submission import OfferListener
from agent.logic.federation.rounds.volunteering import Volunteering
from agent.logic.federation.standby import RecoveryState, Standby
from agent.logic.federation.state.blob_pins import BlobPins
from agent.logic.federation.state.effect_queue import BlobListener, JobContext, JobEnv, Outbox, living_sources, sources
from agent.logic.federation.state.events import (
    Advanced,
    AttemptEnded,
    BlobFailed,
    BlobLoaded,
    BlobStored,
    Called,
    Cancelled,
    Checked,
    Doubt,
    Evaluated,
    Extended,
    FetchBlob,
    ForgetBlob,
    FromRegion,
    FromWhole,
    JobEffect,
    JobEvent,
    Label,
    LookAgain,
    Masked,
    Observed,
    ParametersWanted,
    Paused,
    Persist,
    Persisted,
    Progressed,
    RecoverRegister,
    ReleaseTrainer,
    ReplaceMember,
    Replied,
    RowsCounted,
    SendReply,
    ShardSizesRead,
    SharesOpened,
    Trained,
    Unmasked,
    VersionsChanged,
    ViewChanged,
    WorkDone,
    WorkFailed,
    finished,
)
from agent.logic.federation.state.history import CommittedRound, RoundHistory, RoundSummary, tries_max
from agent.logic.federation.state.job_register import SIGHTINGS_OF_OTHERS, Committed, Outcome, Register, RegisterRow
from agent.logic.federation.state.job_register_transitions import (
    ENDED,
    NO_CYCLE,
    Contributions,
    Cycle,
    Findings,
    JobValue,
    encode_value,
)
from agent.logic.federation.state.region import RegionPlace, region_of, regional
from agent.logic.federation.state.sum_memory import StoredSums
from agent.logic.federation.state.tombstone import ended
from agent.logic.federation.state.tombstone import of as tombstone_of
from agent.logic.federation.submitted_file_fetch import BaseCopy, CodeCopy, StartCopy, WheelsCopy
from agent.logic.federation.time_left import TimeLeft
from agent.wire import mesh_calls
from agent.wire.catalog_documents import NO_EXTENSION, Job
from agent.wire.messagepack_codec import pack
from agent.wire.secure_sum_messages import MaskRequest, SharesRequest, SignatureRequest
from agent.wire.training_work import Lease

if TYPE_CHECKING:
    from agent.logic.federation.job_extension import Extension
    from agent.logic.federation.rounds.aggregator import Aggregator

PAUSED = "the job is paused"
LOOK_AGAIN_S = 0.5
READ_PAUSE_S = 0.05
"""Pause before a read that was requested while another was running, because changes come in bursts."""


class Restored(Struct):
    """What this site's database holds of a job."""

    value: JobValue | None = None
    register: RegisterRow | None = None
    update: Update | None = None
    rounds: tuple[CommittedRound | RoundSummary, ...] = ()
    barred_because: str = ""
    """Why this site may not vote; empty if it may."""
    sums: StoredSums | None = None
    first: Job | None = None
    """The job's first document, whose terms this site keeps if a later document has other terms."""
    recovery: RecoveryState | None = None
    may_rejoin: bool = False
    """The site is barred because it has forgotten its votes, and not because another process has its key."""


class References(Struct):
    """Blobs that matter to a job at one site."""

    needed: frozenset[Digest]
    """Blobs that have to stay here, whatever copies other sites have."""
    named: frozenset[Digest]
    """Blobs that the history of an ended job names: other sites may ask for them."""


class JobMachine:
    """The state machine of one job at one site (``Machine[JobEvent, JobEffect]``)."""

    def __init__(  # noqa: PLR0915 - one statement a part
        self,
        job: Job,
        me: SiteId,
        boot_epoch: int,
        outbox: Outbox,
        context: JobContext,
        rng: Random,
        now: float,
        restored: Restored,
        place: RegionPlace | None = None,
        *,
        is_new: bool = False,
        protections: JobProtections = NO_PROTECTIONS,
    ) -> None:
        """``outbox`` is this job's own; ``restored`` is empty for a job never seen here.

        ``place``: the machine's role in a job with regions. ``is_new``: the job was submitted a moment ago.
        """
        place = place or RegionPlace()
        site_env = JobEnv(job, me, outbox, context)
        if job.has_small_results:
            context = cast("JobContext", ComputingContext(context, self._is_computing))
        self.job, self._me, self._outbox, self._context = job, me, outbox, context
        env = JobEnv(job, me, outbox, context)
        self._rng, self._began_at, self._now = rng, now, now
        self.value: JobValue | None = restored.value
        has_ended = restored.value is not None and restored.value.state in ENDED
        self.is_over = job.is_cancelled or place.is_over or has_ended
        self.register = Register(
            job,
            me,
            boot_epoch,
            outbox,
            rng,
            restored.register,
            restored.barred_because,
            self._on_tombstone,
            self._adopt,
        )
        self._blob_pins = BlobPins(env, lambda: self.value)
        self.history = RoundHistory(env, self._sources, self._on_settled)
        self._results = SmallResults(
            site_env, self.history, self._sources, lambda: self.register.is_held_here, self._warn
        )
        listener = OfferListener(self._collect, self._refresh)
        region = region_of(job, place.region)
        is_held = context.is_held
        self.whole = WholeJobLink(job, place.parent, outbox, is_held) if place.parent else None
        """What a region's machine knows of the whole job; None for the whole job's machine."""
        self._early_withdrawal: mesh_calls.Withdraw | None = None
        """This site has withdrawn after it won an epoch, but before its aggregation began."""
        self.protections = protections
        self.sums = protections.make_sums(env, SumLinks(boot_epoch, self._sources, self._refresh, self._gave_up_on))
        sums = self.sums if job.privacy.secure_sum else None
        self.participant: Participant | RegionDelegate
        if region is not None:
            self.participant = RegionDelegate(
                job, region, me, outbox, listener, self._sources, self.history.content, self._on_withdrawn
            )
        else:
            self.participant = Participant(
                env, self._sources, listener, self._on_withdrawn, self.history.content, sums, self._volunteer_here
            )
        self.participant.is_paused = job.is_paused
        if restored.value is not None:
            self.register.learn(restored.value.roster)
            self.register.follow(restored.value)
        self.range_worker = RangeWorker(env)
        self._evaluator = Evaluator(env, self._sources, regional(job, region) if region else None, sums)
        self._shared_parts = SharedParts(
            self.register,
            self._blob_pins,
            self.history,
            self.range_worker,
            self._evaluator,
            self.sums,
            protections,
            self.whole,
            self.participant.invited,
            proposed=self._results.proposed,
        )
        if isinstance(own := self.participant, Participant):
            self._shared_parts = replace(self._shared_parts, leased=own.leases.take, leases_in_use=own.leases_in_use)
        self._volunteering = Volunteering(env)
        self._peers: tuple[SiteId, ...] = ()
        """Sites that the last invitation named."""
        self._has_missed = False
        """A fetch has failed since the last invitation."""
        self.committee_change = CommitteeChange(env, self.register, self._adopt)
        self.standby = Standby(env, self.register, restored.recovery)
        self.succession = Succession(env, self.register, self.committee_change, self.standby, self._adopt)
        self._upkeep, self._hand_over = CommitteeUpkeep(env, self.register, self.committee_change, now), HandOver(env)
        if restored.may_rejoin:
            self._allow_rejoining(boot_epoch, is_new=is_new)
        self._submitted = [
            kind(env, rng, self._sources_of_submitted, self._files_arrived)
            for kind in (CodeCopy, BaseCopy, WheelsCopy, StartCopy)
            if kind.named(job)
        ]
        self._claims = AggregatorClaim(env, self.register, rng, self._on_claimed)
        self._watching = AggregatorWatch(
            job,
            outbox,
            lambda: None if self.is_over or self.job.is_paused or self.is_passive else self.value,
            self._look,
            self._on_doubt,
            self._on_resigned,
        )
        self._claims.is_paused = job.is_paused
        self._watchers = Watchers(outbox)
        self.time_left = TimeLeft(restored.value)
        self.aggregation: Aggregator | None = None
        self._extension: Extension | None = None
        self._seen: SiteId | None = None
        self._informant: SiteId | None = None
        """The site that last said that the register has moved: it can be reached, and knows more."""
        self._read_again = self._has_tidied = False
        self._schedule, self._announcement = ReadSchedule(context, rng), EndAnnouncement(env, rng)
        self._reading_since: float | None = None
        self._is_new = is_new
        self.read_at = -NEVER
        """When the last read began that has found a value, or no majority."""
        self._vacant_since = now if restored.value is None else NEVER
        self._following = Following(env, self.register, self.participant, lambda: self.value)
        self._restore(restored)
        self._refresh_at = NEVER if self.is_over else now + self._schedule.first_s(self._role, is_new=is_new)

    def _allow_rejoining(self, boot_epoch: int, *, is_new: bool) -> None:
        """Vote at once if this site has rejoined since its last loss, or has never voted for the job."""
        standby, since = self.standby, self.standby.state.votes_since
        self.register.on_rejoined = lambda: standby.store(replace(standby.state, votes_since=boot_epoch))
        has_rejoined = since is not None and 0 <= boot_epoch - since < BOOT_EPOCH_JUMP
        is_unknown = is_new and not self._context.may_have_forgotten(self.job)
        if (has_rejoined or is_unknown) and not self.register.is_damaged:
            self.register.lift_bar()

    def _restore(self, restored: Restored) -> None:
        """Continue from what the last process stored; effects go out with the first step."""
        value, update = restored.value, restored.update
        for committed in restored.rounds:
            self.history.restore(committed)
        self.sums.restore(restored.sums, is_barred=bool(restored.barred_because))
        if update is not None and isinstance(self.participant, Participant):
            self.participant.restore(update)
        # Other sites may still fetch these; labels are not stored.
        blobs = [committed.contributions for committed in restored.rounds]
        if value is not None:
            blobs += sorted(value.named)
        self._outbox.emit(*(Label(blob, self.job.residency) for blob in blobs))
        contents = [committed.content for committed in restored.rounds if isinstance(committed, CommittedRound)]
        self._blob_pins.restore(value, contents)
        if value is not None and self.job.has_small_results and not self.is_over:
            self._results.restore(value, contents)
        if value is not None:
            self.range_worker.moved(value, self._began_at)
            self.sums.moved(value, self._began_at)
            self._follow_history(value)
        if self.is_over:
            self._end_parts(self._began_at)
        if self.job.repeat and self.job.is_cancelled:  # its versions still serve, and this site may have missed some
            self._announcement.ask_how_far(self.committee, self._note_last)
        self._seek_submitted(self._began_at)

    def _seek_submitted(self, now: float) -> None:
        for copy in self._submitted:
            copy.seek(now)

    # --- the machine -----------------------------------------------------------------------------
    def step(self, event: JobEvent, now: float) -> list[JobEffect]:  # noqa: C901, PLR0912, PLR0915 - one case an event
        """Take one event; effects in order, ``Persist`` before what depends on it."""
        self._now = now
        match event:
            case Called():
                self._called(event, now)
            case Replied(call, reply):
                self._outbox.replied(call, reply, now)
            case ViewChanged():
                if not self.is_over:
                    self._view_changed(now)
            case BlobStored(digest):
                for part in self._blob_listeners:
                    part.blob_arrived(digest, now)
            case BlobFailed(digest, _):
                self._has_missed = True
                self._blob_missing(digest, now)
            case BlobLoaded(digest, data):
                self.history.blob_read(digest, data, now)
                for copy in self._submitted:
                    copy.blob_read(digest, data, now)
                if self.aggregation is not None:
                    self.aggregation.sum.blob_read(digest, data, now)
            case Trained():
                self.participant.trained(event, now)
            case Advanced():
                self.participant.advanced(event, now)
                self.time_left.advanced(event, now)
                if self.aggregation is not None:
                    self.aggregation.advanced(event, now)
            case AttemptEnded():
                self.participant.attempt_ended(event, now)
            case Evaluated() | Checked():
                self._evaluator.evaluated(event)
            case RowsCounted():
                self._rows_counted(event, now)
            case ShardSizesRead():
                if self.aggregation is not None:
                    self.aggregation.shard_sizes_read(event, now)
            case WorkDone():
                self._work_done(event, now)
            case WorkFailed():
                self._work_failed(event, now)
            case Masked() | SharesOpened():
                self.sums.done(event, now)
            case Unmasked():
                self._unmasked(event, now)
            case Persisted(token):
                self.register.persisted(token, now)
            case ReplaceMember(gone, by):
                if self.value is not None and not self.is_over:
                    self.committee_change.replace(MemberReplacement(gone, by), self.value, now)
            case RecoverRegister(survivors, members):
                if self.succession.is_needed:
                    self.succession.order(members, now)
                elif not self.is_over:
                    self.committee_change.recover(survivors, members, self.value, now)
            case ParametersWanted(digest, holders):
                self._fetch_for_region(digest, holders)
            case FromWhole() | FromRegion() | LookAgain():
                self._on_news(event, now)
            case Observed():
                self._observed(event, now)
            case Cancelled():
                self._cancel(now)
            case Paused():
                self._pause(event, now)
            case Extended(length):
                self.job = replace(self.job, extension=length)
                self._follow_extension(now)
            case Woke():
                self._woke(now)
            case _:
                assert_never(event)
        self._after_event(now)
        return [
            effect
            for effect in self._take_effects(now)
            if not isinstance(effect, ForgetBlob) or not self.needs(effect.digest)
        ]

    def _take_effects(self, now: float) -> list[JobEffect]:
        """Return the effects of this step; with small results, parameters are computed instead of fetched."""
        if not self.job.has_small_results:
            return self._outbox.take()
        effects = [effect for effect in self._outbox.take() if not self._results.takes_over(effect)]
        abandoned = self._results.go_on()
        effects += self._outbox.take()
        for digest in abandoned:
            self._blob_missing(digest, now)
        return effects + self._take_effects(now) if abandoned else effects

    def _blob_missing(self, digest: Digest, now: float) -> None:
        for part in self._blob_listeners:
            part.blob_missing(digest, now)

    def _is_computing(self, digest: Digest) -> bool:
        return self._results.is_computing(digest)

    def _warn(self, text: str) -> None:
        self.participant.trouble = self.participant.trouble_summary = text

    def _after_event(self, now: float) -> None:
        """Do what any event may have made due."""
        if self._volunteering.is_left_out and not self.is_over:
            self._volunteering.consider(self._refusal(), now)
        if self._vacant_since != NEVER and self.vacant_s(now) is None:
            self._vacant_since = NEVER
        if self.is_over and not self._has_tidied:
            self._tidy()
        if self.whole is not None:
            speaks = self.aggregation is not None and not self.is_over
            why = "" if self.aggregation is None else self.aggregation.gave_up_because
            self.whole.tell(self.value, self.history.rounds, self._context, why, speaks=speaks)

    def _work_done(self, done: WorkDone, now: float) -> None:
        token, made = done.token, self.aggregation
        blobs = [blob for blob in (done.digest, done.carried) if blob is not None]
        if not all(map(self._context.is_held, blobs)):
            # Another job of this site had made the same bytes, and has just removed them.
            self._work_failed(WorkFailed(token, "the result was removed at once"), now)
            return
        if self._results.work_done(done):
            return
        is_wanted = self.range_worker.work_done(token, done.digest, now) or (
            made is not None
            and made.work_done(
                token,
                done.digest,
                done.bytes,
                now,
                done.carried,
                done.outliers,
                Findings(answers=done.answers, rows=done.rows),
                done.reaction,
            )
        )
        if not is_wanted:
            self._outbox.emit(*(ForgetBlob(blob) for blob in blobs))

    def _unmasked(self, done: Unmasked, now: float) -> None:
        blobs = [blob for blob in (done.parameters, done.carried) if blob is not None]
        if not all(map(self._context.is_held, blobs)):  # as in ``_work_done``
            self._work_failed(WorkFailed(done.token, "the result was removed at once"), now)
        elif self.aggregation is None or not self.aggregation.sum.unmasked(done, now):
            self._outbox.emit(*(ForgetBlob(blob) for blob in blobs))

    def _work_failed(self, failed: WorkFailed, now: float) -> None:
        self.sums.work_failed(failed, now)
        self._results.work_failed(failed.token)
        self.range_worker.work_failed(failed.token, failed.reason, failed.culprits, now)
        if self.aggregation is not None:
            if failed.cause and self.aggregation.phase == "initialising":
                self._claims.unable(failed.reason, now, is_of_code=failed.cause == "code")
                self.participant.trouble = f"cannot begin the job: {failed.text or failed.reason}"
                self.participant.trouble_summary = f"cannot begin the job: {failed.reason}"
            self.aggregation.work_failed(failed.token, failed.reason, failed.culprits, now, failed.cause)
            self._tell_if_resigned(now)

    @property
    def committee(self) -> tuple[SiteId, ...]:
        """The sites that hold the register now."""
        return self.register.members

    @property
    def cycle(self) -> Cycle:
        """How far a standing job is."""
        return NO_CYCLE if self.value is None else self.value.cycle

    @property
    def is_resting(self) -> bool:
        """Whether this is a standing job that waits for its next cycle."""
        return self.value is not None and self.value.state == "resting"

    @property
    def has_failed_cycle(self) -> bool:
        """Whether the last cycle of a standing job has failed, in a round or in its export."""
        return bool(self.cycle.failed_in_row or (self.is_resting and self.value and self.value.reason))

    @property
    def holders(self) -> tuple[SiteId, ...]:
        """The committee, and members that are about to join it or may still vote."""
        return self.register.voters().everyone

    def needs(self, digest: Digest) -> bool:
        """Whether this job still needs the blob at this site."""
        participant = self.participant
        return (
            self._blob_pins.needs(digest)
            or (not self.is_over and any(digest == copy.digest for copy in self._submitted))
            or self.range_worker.needs(digest)
            or digest in self._results.kept
            or digest in participant.kept
            or digest in self.sums.kept
            or digest in self.standby.kept
            or (digest in participant.training_from and not self.is_over)
        )

    def content_of(self, digest: Digest) -> str:
        """What the blob is to this job, for the audit log; empty if it is not known here."""
        if digest in self.sums.masked:
            return "masked-update"
        if (update := self.participant.update) is not None and digest in update.blobs:
            return "update"
        if any(digest == copy.digest for copy in self._submitted):
            return "submitted"
        records = (committed.contributions for committed in self.history.rounds.values())
        return "rounds" if self.needs(digest) or digest in records else ""

    def references(self) -> References:
        """All blobs that matter to this job, whether they are here or not.

        Raises:
            Malformed: a newer version has decided something that this one cannot read.
        """
        needed = self._blob_pins.kept() | self.participant.kept | self.range_worker.kept | self.sums.kept
        needed |= set() if self.is_over else self.participant.training_from | self.standby.kept | self._results.kept
        named = {copy.digest for copy in self._submitted}
        keepers = () if self.value is None else (self.value.aggregator, *self.holders)
        if self.is_over and self._me not in keepers:
            # These files can be large, and only a later export needs them.
            named -= {Digest(self.job.base), Digest(self.job.wheels)}
        if self.is_over:
            named.discard(Digest(self.job.start))
        named |= {committed.contributions for committed in self.history.rounds.values()} | self.history.sought()
        for value in (self.value, self.register.accepted()):
            if value is not None:
                named |= value.named
        if self.is_over:
            return References(frozenset(needed), frozenset(named - needed))
        return References(frozenset(needed | named), frozenset())

    def wake_at(self) -> float:
        """When any part is due next."""
        if not self._outbox.is_empty:
            return self._began_at  # the constructor's effects have not been returned yet
        if self.is_over:
            return self.history.wake_at()
        due = [
            self._refresh_at,
            self._claims.wake_at(),
            self.register.wake_at(),
            self.participant.wake_at(),
            self.history.wake_at(),
            self._results.wake_at(),
            self._watchers.wake_at(),
            self.committee_change.wake_at(),
            self.succession.wake_at(),
            self._upkeep.wake_at(),
            self._volunteering.wake_at(),
        ]
        due += [copy.wake_at() for copy in self._submitted]
        if self.aggregation is not None:
            due.append(self.aggregation.wake_at())
        if self._extension is not None:
            due.append(self._extension.wake_at())
        return min(due)

    def _woke(self, now: float) -> None:
        self.history.woke(now)
        if self.is_over:
            return
        self.register.woke(now)
        self.participant.woke(now)
        self._results.woke(now)
        for copy in self._submitted:
            copy.woke(now)
        if self.aggregation is not None:
            self.aggregation.woke(now)
            self._tell_if_resigned(now)
        if now >= self._refresh_at:
            self._refresh(now)
        self._claims.woke(self.value, now)
        self._watchers.woke(now)
        self.committee_change.woke(self.value, now, is_aggregator=self.aggregation is not None)
        self._upkeep.woke(self.value, now, is_aggregator=self.aggregation is not None)
        self.succession.woke(now)
        if self._extension is not None:
            self._extension.woke(now)

    # --- the register ----------------------------------------------------------------------------
    def _refresh(self, now: float) -> None:
        if self.is_over:
            return
        self._seek_submitted(now)  # the operator may have approved the code
        # Without a value there is no watch, and a region has to notice soon that it is cut off.
        is_eager = self.value is None or isinstance(self.participant, RegionDelegate)
        is_idle = self.job.is_paused or self.is_resting
        self._refresh_at = now + self._schedule.next_s(self._role, is_eager=is_eager, is_paused=is_idle)
        if self._reading_since is not None:
            self._read_again = True
            return
        self._reading_since = now
        self.register.read(now, self._on_read)

    def _look(self, now: float, pause_s: float) -> None:
        if pause_s <= 0:
            self._refresh(now)
        elif not self.is_over:
            self._refresh_at = min(self._refresh_at, now + pause_s)

    def _on_read(self, outcome: Outcome, now: float) -> None:
        began_at, self._reading_since = self._reading_since, None
        if self.is_over or began_at is None:
            return
        if not isinstance(outcome, Committed) and outcome.reason == UNSETTLED:
            doublings = min(self.register.sightings, SIGHTINGS_OF_OTHERS)
            pause_s = Backoff(max(self.register.round_trip_s, READ_PAUSE_S)).pause_s(doublings)
            self._look(now, pause_s * self._rng.uniform(0.5, 1.0))
        elif not isinstance(outcome, Committed):
            self.read_at, self._vacant_since = began_at, min(self._vacant_since, began_at)
            self._look(now, self._schedule.retry_s(self._role, now - began_at, is_paused=self.job.is_paused))
            if isinstance(self.participant, RegionDelegate):
                self.participant.unreadable(now)
            self._ask_around(now)
            self.succession.read_failed(now)
        else:
            self.read_at, self._schedule.failures = began_at, 0
            self.succession.read_succeeded(now)
            if self.register.may_rejoin:
                self._look(now, SETTLE_S)
            if outcome.value is not None:
                self._adopt(outcome.value, now)
            elif self.value is None:
                self._consider_claim(now)
        if self._read_again:
            self._read_again = False
            self._look(now, READ_PAUSE_S)

    def _ask_around(self, now: float) -> None:
        """Ask other sites what the register holds: no majority of its members can be reached."""
        others = [site for site in self._context.alive() if site != self._me]
        if not others:
            return
        asked = {self._rng.choice([other for other in others if self._context.is_callable(other)] or others)}
        if self._informant in others:
            asked.add(self._informant)
        for site in sorted(asked):
            self.register.ask_for_report(site, now, self._ask_for_end)

    def _ask_for_end(self, site: SiteId) -> None:
        """Ask a site that cannot vote whether the job has ended."""

        def answered(reply: mesh_calls.Reply | None, now: float) -> None:
            if (end := end_in(reply)) is not None:
                self.register.hear(site, end, now, is_answer=True)

        # A site outside the residency has the value without its metrics, and this site would keep it so for good.
        if self._context.may_hold(self.job, site) or not self._context.may_hold(self.job, self._me):
            self._outbox.ask(site, mesh_calls.JobProgressRequest(self.job.id), self.register.timeout_s(), answered)

    def _adopt(self, value: JobValue, now: float) -> None:
        """Go on from the committed ``value``, unless a later one is known already."""
        before = self.value
        if self.is_over or (before is not None and value.progress < before.progress):
            return
        if before is not None and value.progress == before.progress:
            self._carry_on(value, now)
            return
        self._note(value)
        self.time_left.moved(value, now)
        self._follow_cycle(before, value)
        self._claims.moved(before, value)
        self._watching.moved(is_other_epoch=before is None or before.epoch != value.epoch)
        self._blob_pins.moved(value)
        self._results.moved(value)
        self.range_worker.moved(value, now)
        self.sums.moved(value, now)
        # The sites of a secure sum are called at each of its steps, and need not read them.
        if before is None or value.sum is None or before.epoch != value.epoch:
            self._watchers.answer(mesh_calls.Done())
        self._vacant_since = NEVER
        self._follow_history(value)
        self._prune()
        if self.aggregation is not None and self.aggregation.epoch != value.epoch:
            self._drop_aggregation()
        if self.aggregation is not None:
            self.aggregation.announce(value)
        if value.state in ENDED:
            # A site that comes to the job after its end has no news for the others.
            has_news = self._announcement.is_awaited or (before is not None and not self.is_passive)
            self._end(now)
            if has_news and self.whole is None:
                self._announcement.pass_on(value)
            return
        if self.aggregation is not None:
            if before is not None and (before.achieved, before.epoch) == (value.achieved, value.epoch):
                self.aggregation.holders_changed(value, now)
            else:
                self.aggregation.begin(value, now)
        self._carry_on(value, now)

    def _follow_cycle(self, before: JobValue | None, value: JobValue) -> None:
        """Free what a cycle of a standing job has used, and spread the news of its end."""
        if before is not None and before.recoveries != value.recoveries and value.state == "resting":
            self._announcement.pass_on(value)
        if value.cycle == (NO_CYCLE if before is None else before.cycle):
            return
        self.time_left.paused()
        self._evaluator.end_cycle()
        if before is not None and before.cycle.fallback and before.cycle.fallback not in value.named:
            self._outbox.emit(ForgetBlob(before.cycle.fallback))
        if value.state == "resting":
            self._outbox.emit(ReleaseTrainer(self.job, is_paused=True))
            self._announcement.pass_on(value)

    def _note(self, value: JobValue, note: str = "") -> None:
        versions, self.value = self.cycle.versions, value
        self.register.follow(value)
        row: dict[str, Scalar] = {"job": self.job.id, "value": pack(value), "note": note}
        self._outbox.emit(Persist((Put("jobs", row),)), Progressed())
        if value.cycle.versions != versions:
            self._outbox.emit(VersionsChanged())

    def _carry_on(self, value: JobValue, now: float) -> None:
        self.standby.follow(value)
        self._following.is_standby = self._me in self.standby.sites
        self._upkeep.look_soon(now)
        if self.aggregation is not None:
            self._hand_over.consider(value.epoch, now)
        self._follow_history(value)
        self.participant.follow(value, now)
        if isinstance(self.participant, Participant):
            self._volunteering.follow(value)
        self.committee_change.consider(value, now, is_aggregator=self.aggregation is not None)
        self._follow_extension(now)
        if self.is_passive or self.job.is_paused:
            self._claims.stop()
            return
        if value.aggregator != self._me:
            self._watching.watch(value, now)
            self._look_for(value, now)
        elif self.aggregation is None and self._claims.has_won(value):
            self._on_claimed(Committed(value, is_ours=True), now)
        elif self.aggregation is None:
            self._consider_claim(now)  # an earlier process of this site held the epoch

    def _follow_extension(self, now: float) -> None:
        """Have the register take the extension of the job's document. A region's job ends with the whole job."""
        if self.job.extension == NO_EXTENSION or self.value is None or self.is_over or self.whole is not None:
            return
        if self._extension is None:
            from agent.logic.federation.job_extension import Extension  # noqa: PLC0415 - few jobs are extended

            env = JobEnv(self.job, self._me, self._outbox, self._context)
            self._extension = Extension(env, self.register, self._adopt)
        self._extension.follow(self.job.extension, self.value, now, is_aggregator=self.aggregation is not None)

    def _pause(self, event: Paused, now: float) -> None:
        """Stop, or go on as after a start of this site: the first site that resumes claims the next epoch."""
        is_paused = event.is_paused
        if self.job.is_paused == is_paused:
            return
        self.job = replace(self.job, is_paused=is_paused, begin_by_s=event.begin_by_s)
        if self.is_over:
            return
        self.participant.is_paused = self._claims.is_paused = is_paused
        if is_paused:
            self.time_left.paused()
            self._claims.stop()
            self._drop_aggregation()
            self._watchers.answer(mesh_calls.Declined(PAUSED))
            self._outbox.emit(ReleaseTrainer(self.job, is_paused=True))
        self._outbox.emit(Progressed())
        if self.value is not None:
            self._carry_on(self.value, now)
        if not self.is_passive:
            self._refresh(now)

    def _cancel(self, now: float) -> None:
        is_behind = not self.is_over and (self.is_passive or bool(self.job.repeat))
        self.job = replace(self.job, is_cancelled=True)
        self._end(now)
        if is_behind and self.whole is None:
            self._announcement.ask_how_far(self.committee, self._note_last)

    def _note_last(self, value: JobValue) -> None:
        """Take the last value of a cancelled job."""
        if self.value is None or value.progress > self.value.progress:
            self._note(value)
            self._follow_history(value)

    def _end(self, now: float) -> None:
        if self.is_over:
            return
        self.is_over = True
        self._refresh_at = NEVER
        self._claims.stop()
        self.committee_change.stop()
        self._drop_aggregation()
        self._watchers.answer(mesh_calls.Declined(ENDED_HERE))
        self._end_parts(now)
        self._outbox.emit(ReleaseTrainer(self.job), Progressed())
        if self.whole is None:
            self._outbox.emit(finished(self.job, self.value))

    def _end_parts(self, now: float) -> None:
        self.register.end(self.value)
        self.standby.end()
        self._results.end()
        self.range_worker.end(now)
        self.sums.end(now)
        self._evaluator.end()
        for copy in self._submitted:
            copy.end()
        self.participant.end(self.value)
        self.history.end(tries_max(self.job, is_region=self.whole is not None))

    @property
    def is_settled(self) -> bool:
        """Whether the job is over here, and nothing is missing or under way any more."""
        return self.is_over and self._has_tidied and self.wake_at() == NEVER

    def _on_tombstone(self, buried: mesh_calls.JobTombstone, now: float) -> None:
        """End the job as a tombstone says; rounds that are not known here are lost."""
        if self.is_over:
            return
        if buried.end == "cancelled":
            self.job = replace(self.job, is_cancelled=True)
        else:
            is_all = len(self.history.rounds) >= buried.round
            value = ended(buried, self.value, self.job.id, self._me, has_history=is_all)
            self._note(value, "told by a tombstone")
        self.history.give_up()
        self._end(now)

    def _tidy(self) -> None:
        """Forget what only the running job needed, once no round's contributions are missing."""
        is_short = self.value is not None and self.history.lacks(self.value)
        if not is_short or self.history.has_given_up:
            self._has_tidied = True
            self.participant.give_up()
            named = {counted.previous for counted in self.history.rounds.values()}
            self._blob_pins.end(named, has_result=self.whole is None)
            self.history.summarise()

    # --- who follows the job ---------------------------------------------------------------------
    @property
    def _role(self) -> Role:
        return self._following.role(self._now)

    @property
    def is_passive(self) -> bool:
        """Whether this site is a bystander: it neither watches the aggregator nor tries to replace it."""
        return self._role == "bystander"

    def _follow_history(self, value: JobValue) -> None:
        self.history.follow(value, self._following.first_round_wanted(value, self._now))

    def _observed(self, event: Observed, now: float) -> None:
        """Bring a bystander up to date for its operator."""
        must_read = not self.is_current(now - event.age_s) or (event.is_watching and self.is_passive)
        self._following.observed(event, now)
        if must_read:
            self._refresh(now)
        if self.value is not None and self.is_over:
            self.history.resume(self.value, self._following.first_round_wanted(self.value, now))
        elif self.value is not None:
            self._follow_history(self.value)

    def is_current(self, since: float) -> bool:
        """Whether this site follows the job closely, or has tried to read its register at or after ``since``."""
        role = self._role
        is_told = role == "member" or (role == "follower" and self.value is not None)
        return self.is_over or is_told or self.read_at >= since

    @property
    def is_unread(self) -> bool:
        """Whether the job may have ended unnoticed: this site has not read its register yet, or cannot."""
        return not self.is_over and (bool(self._schedule.failures) or (self.read_at == -NEVER and not self._is_new))

    def _files_arrived(self, now: float) -> None:
        """This site may be able to train or aggregate now."""
        self._seek_submitted(now)
        if not self.is_passive:
            self._refresh(now)
        elif self._claims.may:
            self._look(now, self._schedule.soon_s())

    # --- regions ---------------------------------------------------------------------------------
    def _on_news(self, news: FromWhole | FromRegion | LookAgain, now: float) -> None:
        """Take news from the other machine: the region's, or the whole job's."""
        delegate, was_passive = self.participant, self.is_passive
        if isinstance(news, FromWhole):
            if self.whole is None or self.is_over:
                return
            self.whole.news = news
            if news.is_over:
                self._end(now)
            elif self.aggregation is not None:
                self.aggregation.whole_job_moved(now)
        elif isinstance(delegate, RegionDelegate) and self.is_over:
            delegate.tell_of_end()
        elif isinstance(news, LookAgain):
            if news.has_new_settings and isinstance(delegate, Participant):
                delegate.forget_failures()
            self._look(now, LOOK_AGAIN_S)
        elif isinstance(delegate, RegionDelegate):
            delegate.from_region(news, now)
            if was_passive and not self.is_passive:
                self._refresh(now)

    def _fetch_for_region(self, parameters: Digest, holders: tuple[SiteId, ...]) -> None:
        if self.value is not None and not self.is_over:  # a new delegate lacks the records with the small results
            self._follow_history(self.value)
        self._outbox.emit(FetchBlob(parameters, holders))

    def _prune(self) -> None:
        names, value = self.history.names, self.value
        if value is not None and len(names) >= value.round and not self.is_over:
            self._blob_pins.settled(names)

    def _on_settled(self, content: Contributions) -> None:
        self._results.committed(content)
        self.participant.settled()
        if self.aggregation is not None:
            self.aggregation.round_read(self._now)
        self._prune()
        self._outbox.emit(Progressed())

    # --- who aggregates --------------------------------------------------------------------------
    def _on_claimed(self, outcome: Outcome, now: float) -> None:
        if self.is_over:
            return
        if not isinstance(outcome, Committed) or outcome.value is None:
            self._look(now, QUIET_S + self._rng.uniform(0.0, QUIET_S))
            return
        value = outcome.value
        self._adopt(value, now)
        # Meanwhile a later epoch may be known, or a read may have told of this one.
        newest = self.value
        if newest is None or newest.epoch != value.epoch or newest.state in ENDED:
            return
        if self.job.is_paused:
            return
        if outcome.is_ours and value.aggregator == self._me:
            from agent.logic.federation.rounds.aggregator import Aggregator  # noqa: PLC0415 - few sites ever aggregate

            self._drop_aggregation()
            env = JobEnv(self.job, self._me, self._outbox, self._context)
            self.aggregation = Aggregator(env, self._shared_parts, newest, self._adopt)
            self._claims.stop()
            self._outbox.emit(Doubt(self._me))
            self.aggregation.begin(newest, now)
            if self._early_withdrawal is not None and self._early_withdrawal.epoch == newest.epoch:
                self._on_withdrawn(self._me, self._early_withdrawal, now)
            self._carry_on(newest, now)

    def _drop_aggregation(self) -> None:
        if self.aggregation is not None:
            self.aggregation.close()
            self.aggregation = None

    def _tell_if_resigned(self, now: float) -> None:
        if self.aggregation is not None and (reason := self.aggregation.resigned_because(now)):
            self._watchers.answer(mesh_calls.Declined(f"{RESIGNED}: {reason}"[:400]))

    def _collect(self, sender: SiteId, offer: mesh_calls.Offer, now: float) -> mesh_calls.OfferReply:
        if self.aggregation is None or offer.epoch != self.aggregation.epoch:
            return mesh_calls.OfferReply("elsewhere" if self.aggregation is None else "stale")
        return self.aggregation.collect(sender, offer, now)

    def _on_withdrawn(self, sender: SiteId, message: mesh_calls.Withdraw, now: float) -> None:
        if self.aggregation is None:
            self._early_withdrawal = message
        else:
            self.aggregation.withdrawn(sender, message, now)

    def _volunteer_here(self, now: float) -> None:
        if self.aggregation is not None:
            self.aggregation.volunteered(self._me, now)

    def _on_resigned(self, now: float) -> None:
        self._consider_claim(now, has_resigned=True)

    def _consider_claim(self, now: float, *, has_resigned: bool = False) -> None:
        """Consider claiming the next epoch, because the job seems to have no aggregator."""
        self._vacant_since = min(self._vacant_since, now)
        self._claims.consider(self.value, now, has_resigned=has_resigned)

    def vacant_s(self, now: float) -> float | None:
        """For how long this site has known no aggregator that can commit; None if it knows one, or none is needed."""
        value = self.value
        has_one = (
            value is not None
            and not self._schedule.failures
            and not self._watching.is_doubtful
            and (self.aggregation is not None or value.aggregator != self._me)
            and (self.aggregation is not None or value.aggregator in self._context.alive())
        )
        if has_one or self.is_over or self.job.is_paused:
            return None
        return max(0.0, now - self._vacant_since)

    def standing(self, now: float) -> mesh_calls.JobProgressReply:
        """How far the job is, and what keeps this site from electing an aggregator."""
        claims = self._claims
        declined = Counter(claims.nominations.declined.values())
        return mesh_calls.JobProgressReply(
            None if self.value is None else encode_value(self.value),
            self.vacant_s(now),
            self.register.barred_because,
            "" if claims.may else claims.why_not(now),
            claims.collisions,
            not self._schedule.failures and claims.failures == claims.collisions,
            tuple(declined.most_common(mesh_calls.DECLINES_TOLD_MAX)),
        )

    def _on_doubt(self, now: float, doubts: int) -> None:
        if self.whole is not None:
            self.whole.look_again()
        value = self.value
        # One broken connection may be an accident.
        if doubts > 1 or value is None or value.aggregator not in self._context.alive():
            self._consider_claim(now)

    def _view_changed(self, now: float) -> None:
        self._upkeep.look_soon(now)
        self._results.view_changed()
        if self.succession.is_needed:
            self._look(now, self._schedule.soon_s())
        if isinstance(self.participant, RegionDelegate):
            self.participant.tell()  # tell the region's machine of new sources
        if self.aggregation is not None:
            self.aggregation.view_changed(now)
            if self.value is not None:
                self.committee_change.consider(self.value, now, is_aggregator=True)
        value = self.value
        if self.is_passive:
            if self._following.sees_committee_again():  # it may have missed the end meanwhile
                self._look(now, self._schedule.soon_s())
        elif value is not None and value.aggregator != self._me:
            self._look_for(value, now)

    def _look_for(self, value: JobValue, now: float) -> None:
        """Claim if the aggregator was seen and is gone; a site that has just started has seen no site yet."""
        if value.aggregator in self._context.alive():
            self._seen = value.aggregator
        elif self._seen == value.aggregator or self._claims.is_nominated(now):
            self._consider_claim(now)

    # --- calls from other sites ------------------------------------------------------------------
    def _called(self, event: Called, now: float) -> None:  # noqa: C901, PLR0912, PLR0915 - one case a call
        call, sender, message = event.call, event.sender, event.message
        reply: mesh_calls.Reply | None = None  # None: the part that takes the call answers it
        match message:
            case mesh_calls.Prepare() | mesh_calls.Accept() | mesh_calls.Read():
                reply = self._vote(sender, message, now)
            case mesh_calls.Notice() if message.has_ended:
                reply = self._told_of_end(sender, now)
            case mesh_calls.Notice() if message.count_for:
                self._count_rows(call, sender, message.count_for, now)
            case mesh_calls.Notice() if message.result is not None:
                self._results.proposed(sender, message.result)
                reply = mesh_calls.Done()
            case mesh_calls.JobProgressRequest():
                reply = self.standing(now)
            case mesh_calls.Notice():
                self._noticed(call, sender, message, now)
            case mesh_calls.Offer():
                reply = self._collect(sender, message, now)
            case mesh_calls.TakeOver():
                reply = self._asked_to_take_over(sender, message, now)
            case mesh_calls.Nominate():
                reply = self._nominated(sender, now)
            case mesh_calls.CohortRequest() if self.aggregation is not None:
                reply = self.aggregation.report()
            case mesh_calls.Withdraw() if self.aggregation and self.aggregation.epoch == message.epoch:
                self.aggregation.withdrawn(sender, message, now)
                reply = mesh_calls.Done()
            case mesh_calls.Volunteer() if self.aggregation is not None:
                reply = self.aggregation.volunteered(sender, now)
            case mesh_calls.CohortRequest() | mesh_calls.Withdraw() | mesh_calls.Volunteer():
                reply = mesh_calls.Declined(NOT_THE_AGGREGATOR)
            case mesh_calls.Keep() if self.is_over:  # its aggregator has not heard of the end
                reply = mesh_calls.Declined(ENDED_HERE)
            case mesh_calls.Keep() if message.result and self._results.must_read_first(sender, message.result):
                self._refresh(now)
                reply = mesh_calls.Declined("this site has to read the job's state first")
            case mesh_calls.Keep():
                if message.result is not None:
                    self._results.proposed(sender, message.result)
                self._blob_pins.keep(call, sender, message)
            case mesh_calls.Watch():
                reply = self._watched(call, message, now)
            case mesh_calls.AllowFetch():
                reply = self._let_fetch(sender, message)
            case mesh_calls.SumRange():
                self.range_worker.called(call, sender, message, now)
            case MaskRequest() | SignatureRequest() | SharesRequest():
                self.sums.called(sender, message, lambda reply, _: self._outbox.emit(SendReply(call, reply)), now)
            case _:
                reply = mesh_calls.Declined("not a call about a job")
        if reply is not None:
            self._outbox.emit(SendReply(call, reply))

    def _vote(
        self, sender: SiteId, message: mesh_calls.Prepare | mesh_calls.Accept | mesh_calls.Read, now: float
    ) -> mesh_calls.Reply:
        if self.job.is_cancelled:
            # The caller does not know of the cancellation, or has a newer document that lacks it.
            return tombstone_of(self.value, is_cancelled=True).reply(self.job.id)
        reply = self.register.called(sender, message)
        if isinstance(message, mesh_calls.Read) and isinstance(reply, mesh_calls.ReadReply):
            lost = message.succeeds
            return self.succession.answer(sender, lost, reply) if lost else self.succession.introduce(sender, reply)
        is_rival = self.value is None or self.value.aggregator != sender
        if is_rival and isinstance(reply, mesh_calls.Promise | mesh_calls.Accepted):
            self._claims.voted(now)
            if isinstance(reply, mesh_calls.Accepted):
                self._look(now, self.register.round_trip_s + READ_PAUSE_S)
        return reply

    def _count_rows(self, call: int, sender: SiteId, cycle: int, now: float) -> None:
        def reply(found: mesh_calls.Reply | None, _now: float) -> None:
            self._outbox.emit(SendReply(call, found or mesh_calls.Declined(NOT_KNOWN)))

        is_next = self.is_resting and cycle == self.cycle.number + 1 and not (self.is_over or self.job.is_paused)
        if self.job.repeat and is_next and self.value is not None and self.value.aggregator == sender:
            self._evaluator.row_counter.asked(cycle, reply, now)
        else:
            self._look(now, self._schedule.soon_s())
            reply(None, now)

    def _rows_counted(self, event: RowsCounted, now: float) -> None:
        if event.text:
            self.participant.trouble, self.participant.trouble_summary = event.text, event.reason
        self._evaluator.row_counter.report_count(event, now)

    def _let_fetch(self, sender: SiteId, message: mesh_calls.AllowFetch) -> mesh_calls.Reply:
        if self.value is None or self.value.aggregator != sender:
            return mesh_calls.Declined("not the aggregator, as far as is known here")
        if isinstance(self.participant, Participant):
            self.participant.let_fetch(message.sites)
        return mesh_calls.Done()

    def _told_of_end(self, sender: SiteId, now: float) -> mesh_calls.Reply:
        if self.is_over:
            if self.value is not None and self.value.state in ENDED:
                self._announcement.pass_on(self.value)
        elif not self._announcement.is_awaited or self._reading_since is None:
            self._announcement.is_awaited, self._informant = True, sender
            self._refresh(now)
        return mesh_calls.Done()

    def _nominated(self, sender: SiteId, now: float) -> mesh_calls.Reply:
        if self.is_over or self.job.is_paused:
            return mesh_calls.Declined(ENDED_HERE if self.is_over else PAUSED)
        reply = self._claims.nominated(now)
        if isinstance(reply, mesh_calls.Done):
            self._informant = sender
            self._following.asked_to_aggregate(now)
            self._refresh(now)
        return reply

    def _refusal(self) -> str:
        """Why this site declines an invitation; empty if it does not."""
        if self.is_over:
            return ENDED_HERE
        return PAUSED if self.job.is_paused else self._context.refusal(self.job)

    def _gave_up_on(self) -> Digest | None:
        """See ``NoticeReply``."""
        own = self.participant.gave_up_on if isinstance(self.participant, Participant) else None
        return self._evaluator.gave_up_on or own

    def _with_progress(self, reply: mesh_calls.NoticeReply) -> mesh_calls.NoticeReply:
        """Add how far this site is with the open round."""
        if (progress := self.participant.progress) is not None:
            reply = replace(reply, samples=progress.samples, done=progress.done, is_queued=progress.is_queued)
        if isinstance(self.participant, Participant) and self.participant.is_downloading:
            reply = replace(reply, is_downloading=True)
        return reply

    def _exchange_leases(self, notice: mesh_calls.Notice, now: float) -> tuple[Lease, ...]:
        """Take the lease of an invitation, and return those that its aggregator may not know of."""
        is_invitation = notice.epoch >= (1 if self.value is None else self.value.epoch) and notice.evaluate is None
        if not (self.job.leases_samples and is_invitation and isinstance(self.participant, Participant)):
            return ()
        if notice.lease is not None:
            self.participant.leases.take(notice.lease, notice.epoch, now)
        return self.participant.leases_in_use(notice.epoch, notice.round + 1)

    def _noticed(self, call: int, sender: SiteId, notice: mesh_calls.Notice, now: float) -> None:
        reason = self._refusal()
        if notice.epoch and notice.evaluate is None:  # without an epoch, an operator only asks
            self._volunteering.answered(sender, notice.epoch, reason)
            self._peers, self._has_missed = notice.peers or self._peers, False
            if not reason:
                self.participant.invited(notice.round + 1, now)
        awaits_approval = bool(reason) and self._context.awaits_approval(self.job)
        reply = mesh_calls.NoticeReply(not reason, reason, awaits_approval=awaits_approval)
        if not reason:
            reply = replace(self._with_progress(reply), leases=self._exchange_leases(notice, now))
        if not notice.epoch and self.job.privacy.secure_sum:
            reply = replace(reply, gave_up_on=self._gave_up_on())
        if notice.evaluate is not None and not reason:
            is_known = self.value is not None and self.value.parameters == notice.evaluate
            if notice.model is not None and self.value is not None:
                is_known |= result_of(self.job, self.value.best, Digest(b"")) == notice.evaluate
                is_known &= self.value.aggregator == sender and self.value.state == "exporting"
            if self.job.privacy.secure_sum and self.value is not None:
                is_known &= self.value.state == "exporting"  # else it would replace the round's key
            # Evaluate nothing before the register names these parameters, and no file but the aggregator's.
            reply = (
                self._evaluator.asked(notice.evaluate, notice.model)
                if is_known
                else mesh_calls.NoticeReply(participates=True, is_evaluating=True)
            )
        self._outbox.emit(SendReply(call, reply))
        if notice.members:
            roster = CommitteeRoster(notice.generation, notice.members, notice.others)
            self.register.hear(sender, roster, now)
        self._informant = sender
        if notice.epoch:
            self._follow_notice(notice, now, takes_part=not reason)

    def _follow_notice(self, notice: mesh_calls.Notice, now: float, *, takes_part: bool) -> None:
        value, news = self.value, (notice.epoch, notice.round)
        known = (0, 0) if value is None else (value.epoch, value.round)
        # After the last round an aggregator of an older version asks all sites, and tells only some of the end.
        is_last = notice.evaluate is not None
        if takes_part or is_last:
            self._following.invited(notice.round + 1)
        if self.is_over or (self.is_passive and not is_last and not (takes_part and self.is_resting)):
            return
        if news > known or (news == known and (value is None or value.is_between_rounds)):
            self._refresh(now)
        elif value is not None and value.aggregator != self._me and not self.is_passive:
            self._watching.watch(value, now)  # it may have been a bystander until now

    def _watched(self, call: int, watch: mesh_calls.Watch, now: float) -> mesh_calls.Reply | None:
        resigned = None if self.aggregation is None else self.aggregation.resigned_because(now)
        reply = answer(watch, self.value, resigned, is_over=self.is_over)
        if reply is None:
            self._watchers.hold(call, now)
        return reply

    def _asked_to_take_over(self, sender: SiteId, message: mesh_calls.TakeOver, now: float) -> mesh_calls.Reply:
        """Claim the next epoch if this site reaches the aggregator, which the caller cannot reach though it lives.

        Also if the aggregator itself asks.
        """
        value = self.value
        if self.is_over:
            return mesh_calls.Declined(ENDED_HERE)
        if value is None or value.epoch < message.epoch:
            self._refresh(now)
            return mesh_calls.Declined(NOT_KNOWN)
        if value.epoch > message.epoch or value.aggregator == self._me:
            return mesh_calls.Done()  # a site has taken over already, and this one knows which
        is_it = sender == value.aggregator
        is_reached = not self._watching.is_doubtful and value.aggregator in self._context.alive()
        if not is_it and not is_reached:
            return mesh_calls.Declined(NOT_REACHED)
        if not is_it:
            self._claims.nominated(now)  # the caller has tried the sites before this one
        if not self._claims.consider(value, now, has_resigned=True, is_asked_by_it=is_it):
            return mesh_calls.Declined(self._claims.why_not(now))
        self._following.asked_to_aggregate(now)
        return mesh_calls.Done()

    @property
    def _blob_listeners(self) -> list[BlobListener]:
        more = [self.aggregation] if self.aggregation else []
        return [
            self._blob_pins,
            self.history,
            self._results,
            self.range_worker,
            self.committee_change,
            self.standby,
            self.participant,
            self._evaluator,
            self.sums,
            *self._submitted,
            *more,
        ]

    def _sources(self) -> tuple[SiteId, ...]:
        """Sites that may have the job's blobs: the aggregator, the committee, then others of the round, or any."""
        first = () if self.value is None else (self.value.aggregator,)
        if (self._peers or self.job.sites_per_round) and not self._has_missed:
            return living_sources((*first, *self.holders, *self._peers), self._context.alive(), self._me)
        return sources((*first, *self.holders), self._context.alive(), self._me)

    def _sources_of_submitted(self) -> tuple[SiteId, ...]:
        """As ``_sources``, but before there is an aggregator any site may be the only one with the files."""
        first = () if self.value is None else (self.value.aggregator, *self.holders)
        others = list(self._context.alive())
        self._rng.shuffle(others)
        return sources(first, dict.fromkeys(others, 1.0), self._me)
