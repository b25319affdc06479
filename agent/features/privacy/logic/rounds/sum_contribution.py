"""A site's part in the secure sums of a job: it answers the aggregator's calls as far as ``SumMember`` agrees.

Rule: what the site has agreed to is on disk before any answer leaves. Nothing else is stored here: after a restart the
driver makes the same masked vector and the same shares again.

The site does not read the register at each step. An honest aggregator asks only for what it has committed, and a lying
one could write anything there.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from agent.features.privacy.logic.rounds.participant_count import ParticipantCount
from agent.features.privacy.logic.secure_sums.agreement import CohortRequirements, SumMember, is_signed_key
from agent.foundation.database_write_requests import Put
from agent.foundation.ids import BOOT_EPOCH_JUMP, Digest, SiteId
from agent.logic.federation.rounds.sampling import sample_round
from agent.logic.federation.rounds.sum_interfaces import SiteSums, Then
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import (
    FetchBlob,
    ForgetBlob,
    ForgetSecrets,
    Label,
    Mask,
    Masked,
    OpenShares,
    Persist,
    SharesOpened,
    WorkFailed,
)
from agent.logic.federation.state.job_register_transitions import JobValue
from agent.logic.federation.state.sum_memory import SUM_KEY, OwnVector, StoredSums, SumMemory
from agent.logic.training.job_spec_fields import sum_terms_digest
from agent.wire.catalog_documents import Job
from agent.wire.mesh_calls import Declined, Reply
from agent.wire.messagepack_codec import pack
from agent.wire.secure_sum_messages import (
    MaskedVector,
    MaskRequest,
    SharesReleased,
    SharesRequest,
    SignatureRequest,
    SumCall,
    SumKey,
    SumRefused,
    SurvivorsSigned,
)

UNWANTED_MAX = 8
"""Tallies that are remembered while their fetch may outlast their round."""
MOVED_ON = Declined("not the sum that is open, as far as is known here")


def terms_of(job: Job) -> CohortRequirements:
    """What every sum of the job has to meet. With regions, the whole job's only sum is that of the final metrics."""
    privacy = job.privacy
    return CohortRequirements(
        job.id,
        privacy.colluders,
        job.region_sites_min if job.regions else job.sites_min,
        has_equal_weights=bool(privacy.epsilon) and privacy.unit != "record",
        digest=sum_terms_digest(job) if privacy.secure_sum else b"",
    )


@dataclass(slots=True)
class _Work:
    """Work of the driver, and the calls that wait for it."""

    token: int = -1
    reply: Reply | None = None
    asking: list[Then] = field(default_factory=list)

    def wait(self, then: Then) -> None:
        # A site that asks again has given up its earlier call; at most two aggregators ask at a time.
        self.asking = [*self.asking[-1:], then]

    def answer(self, reply: Reply, now: float) -> None:
        asking, self.asking, self.token = self.asking, [], -1
        self.reply = None if isinstance(reply, Declined) else reply
        for then in asking:
            then(reply, now)


class SumContribution(SiteSums):
    """The sums of one job at one site."""

    def __init__(
        self,
        env: JobEnv,
        boot_epoch: int,
        sources: Callable[[], tuple[SiteId, ...]],
        look: Callable[[float], None],
        gave_up_on: Callable[[], Digest | None],
    ) -> None:
        """``sources`` returns the sites that may have a tally; ``look`` reads the register.

        ``gave_up_on``: see ``NoticeReply``.
        """
        self.gave_up_on = gave_up_on
        self._count = ParticipantCount(env, gave_up_on, self._resume_waiting_calls)
        self._uncounted: list[tuple[SiteId, MaskRequest, Then]] = []
        """Calls that wait for the count."""
        self._job, self._me, self._outbox, self._context = env
        self._boot_epoch, self._sources, self._look = boot_epoch, sources, look
        self._saved = SumMemory()
        self._terms = terms_of(env.job)
        self._member = SumMember(env.me, env.context, self._terms, self._saved)
        self._value: JobValue | None = None
        self._is_over = self._is_barred = False
        self._masking, self._opening = _Work(), _Work()
        self._wanted: SharesRequest | None = None
        """What ``_opening`` is for."""
        self._tally: Digest | None = None
        self._is_fetching = False
        self._unwanted: deque[Digest] = deque(maxlen=UNWANTED_MAX)

    def restore(self, stored: StoredSums | None, *, is_barred: bool) -> None:
        """Go on from the database. ``is_barred``: it may be a backup or a copy, which has missed later promises."""
        self._is_barred = is_barred
        if stored is None:
            return
        self._member.memory = self._saved = stored.memory
        # A site stays barred for good, but what it has written since its last loss is complete.
        is_older = not stored.was_barred or self._boot_epoch - stored.boot_epoch >= BOOT_EPOCH_JUMP
        if is_barred and is_older:
            self.leave()

    def leave(self) -> None:
        """Drop out of the open sum: this site has turned out to be a backup or a copy."""
        self._is_barred = True
        self._member.leave()

    def _save(self) -> None:
        if self._member.memory != self._saved:
            self._saved = self._member.memory
            row = pack(StoredSums(self._saved, self._boot_epoch, self._is_barred))
            self._outbox.emit(Persist((Put("meta", {"key": SUM_KEY + self._job.id, "value": row}),)))

    # --- the keys of other sites -----------------------------------------------------------------
    @property
    def cohort_min(self) -> int:
        """See ``SiteSums``."""
        return self._terms.cohort_min

    def is_signed(self, round_: int, base: Digest, key: SumKey) -> bool:
        """See ``SiteSums``."""
        return is_signed_key(self._context, self._job.id, round_, base, key)

    def has_same_terms(self, key: SumKey) -> bool:
        """See ``SiteSums``."""
        return self._terms.are_those_of(key)

    # --- the vector ------------------------------------------------------------------------------
    @property
    def open_round(self) -> int:
        """The round of the next sum; after the last round, that of the final metrics."""
        return 1 if self._value is None else self._value.round + 1

    def keep(self, vector: OwnVector) -> None:
        """The driver keeps this vector; it is deleted at once if its round is over."""
        if self._is_over or vector.round < self.open_round:
            self._outbox.emit(ForgetSecrets(self._job, vector.round))
        else:
            self._member.keep(vector)
            self._count.ignore_latecomers()
            self._save()

    def keeps(self, round_: int, base: Digest) -> bool:
        """Whether a vector is kept for that sum."""
        vector = self._member.memory.vector
        return vector is not None and (vector.round, vector.base) == (round_, base)

    def offer(self) -> SumKey:
        """The signed key of the vector that is kept."""
        return self._member.offer()

    @property
    def kept(self) -> set[Digest]:
        """Blobs that the open sum needs here."""
        return {*self.masked, *(() if self._tally is None else (self._tally,))}

    @property
    def masked(self) -> tuple[Digest, ...]:
        """The blobs of this site's masked update in the open sum."""
        vector = self._masking.reply
        return (vector.envelope, *vector.parts) if isinstance(vector, MaskedVector) else ()

    def moved(self, value: JobValue, now: float) -> None:
        """The register holds ``value``: forget the sums of committed rounds."""
        before, self._value = self._value, value
        self._member.recoveries = value.all_recoveries
        if before is None or (before.recoveries, before.round) != (value.recoveries, value.round):
            self._close(value.round, now)

    def end(self, now: float) -> None:
        """The job is over."""
        self._is_over, vector = True, self._member.memory.vector
        self._close(max(self.open_round, 0 if vector is None else vector.round), now)

    def _close(self, until: int, now: float) -> None:
        if self._member.memory.vector is None and self._member.memory.pledge is None:
            return
        works, gone = (self._masking, self._opening), self.kept
        self._masking, self._opening, self._wanted = _Work(), _Work(), None
        self._drop_tally()
        self._outbox.emit(*(ForgetBlob(digest) for digest in sorted(gone) if self._context.is_held(digest)))
        self._outbox.emit(ForgetSecrets(self._job, until))
        for work in works:
            work.answer(MOVED_ON, now)

    # --- calls -----------------------------------------------------------------------------------
    def called(self, sender: SiteId, call: SumCall, then: Then, now: float) -> None:
        """Answer a call through ``then``, at once or when the driver is done."""
        value = self._value
        is_open = not self._is_over and call.cohort.round == self.open_round
        if value is None or sender != value.aggregator or not is_open:
            self._look(now)
            then(MOVED_ON, now)
        elif isinstance(call, MaskRequest):
            self._mask(sender, call, then, now)
        elif isinstance(call, SignatureRequest):
            reply = self._member.sign(call.cohort, call.survivors)
            self._save()
            if isinstance(reply, SurvivorsSigned) and self._wanted is None:
                self._fetch(call.tally)  # while the aggregator collects the other signatures
            then(reply, now)
        else:
            self._release(call, then, now)

    def _resume_waiting_calls(self, now: float) -> None:
        calls, self._uncounted = self._uncounted, []
        for sender, call, then in calls:
            self.called(sender, call, then, now)

    def _mask(self, sender: SiteId, call: MaskRequest, then: Then, now: float) -> None:
        work, cohort = self._masking, call.cohort
        if reason := self._context.refusal(self._job):
            then(Declined(reason[:400]), now)
            return
        least: int | None = 0
        if not self._member.has_joined(cohort):
            assert self._value is not None, "the sum is open"
            round_ = sample_round(self._job, self._value)
            least = self._count.survivors_min(cohort.sites, round_, Digest(cohort.base), cohort.survivors_min, now)
        if least is None:
            self._uncounted = [*self._uncounted[-1:], (sender, call, then)]  # as ``_Work.wait``
            return
        reply = self._member.join(cohort, self._context.is_gone, least)
        self._save()
        if reply is not None:
            then(reply, now)
            return
        is_lost = not all(map(self._context.is_held, self.kept - {self._tally}))
        if work.reply is not None and not is_lost:
            then(work.reply, now)
            return
        work.wait(then)
        if work.token < 0:
            work.token = self._outbox.number()
            self._outbox.emit(Mask(work.token, self._job, call.cohort, self._member.key))

    def _release(self, call: SharesRequest, then: Then, now: float) -> None:
        objection = self._member.release(call.cohort, call.survivors, call.signatures)
        self._save()
        if (reply := objection or self._opening.reply) is not None:
            then(reply, now)
            return
        self._opening.wait(then)
        if self._opening.token < 0:
            self._wanted = call
            self._fetch(call.tally)
            self._open_if_here()

    def _fetch(self, tally: Digest) -> None:
        if tally != self._tally:
            self._drop_tally()
            self._tally = tally
        if not self._context.is_held(tally) and not self._is_fetching:
            self._is_fetching = True
            self._outbox.emit(Label(tally, self._job.residency), FetchBlob(tally, self._sources()))

    def _drop_tally(self) -> None:
        if self._tally is not None and self._is_fetching:
            self._unwanted.append(self._tally)
        elif self._tally is not None and self._context.is_held(self._tally):
            self._outbox.emit(ForgetBlob(self._tally))
        self._tally, self._is_fetching = None, False

    def _open_if_here(self) -> None:
        call, work = self._wanted, self._opening
        if call is not None and work.asking and work.token < 0 and self._context.is_held(call.tally):
            work.token = self._outbox.number()
            self._outbox.emit(
                OpenShares(work.token, self._job, call.cohort, self._member.key, call.survivors, call.tally)
            )

    # --- blobs and work --------------------------------------------------------------------------
    def blob_arrived(self, digest: Digest, _now: float) -> None:
        """Open the shares as soon as the tally is here."""
        if digest == self._tally:
            self._is_fetching = False
            self._open_if_here()
        elif digest in self._unwanted:
            self._unwanted.remove(digest)
            self._outbox.emit(ForgetBlob(digest))

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Decline; the tally is fetched again when the aggregator asks again."""
        if digest == self._tally and self._is_fetching:
            self._is_fetching = False
            self._opening.answer(Declined("it could not fetch the tally"), now)

    def done(self, event: Masked | SharesOpened, now: float) -> None:
        """Answer with what the driver has made."""
        if isinstance(event, SharesOpened):
            if event.token == self._opening.token:
                self._opening.answer(SharesReleased(event.shares), now)
            return
        blobs = (event.vector.envelope, *event.vector.parts)
        if event.token == self._masking.token:
            self._outbox.emit(*(Label(blob, self._job.residency) for blob in blobs))
            pledge = self._member.memory.pledge
            least = 0 if pledge is None else pledge.survivors_min
            self._masking.answer(replace(event.vector, survivors_min=least), now)
        else:
            self._outbox.emit(*(ForgetBlob(blob) for blob in blobs))

    def work_failed(self, event: WorkFailed, now: float) -> None:
        """Pass the reason on to the aggregator."""
        for work in (self._masking, self._opening):
            if event.token == work.token:
                kind = SumRefused if event.cause else Declined
                work.answer(kind(event.reason[:200]), now)
