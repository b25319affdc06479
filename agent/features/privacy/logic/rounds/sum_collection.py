"""The aggregator's part in a secure sum, from its cohort to its result.

Each step is committed before any site hears of it, because sites agree to one cohort and one set of survivors only:

    open     -- the committee keeps the cohort ------------------> the register names it
    masking  -- the committee keeps the masked sum and the tally -> the register names the survivors
    opening  -- the threshold has signed them, and released shares -> ``ended``

Rule: a step begins from the register alone (``begin``), at the first aggregator as at a successor. Once the survivors
are named, no masked vector is needed any more, and no particular site: any threshold of the cohort will do.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from agent.features.privacy.logic.rounds.participant_count import ParticipantCount
from agent.features.privacy.logic.rounds.sum_contribution import SumContribution, terms_of
from agent.features.privacy.logic.secure_sums.agreement import signers
from agent.foundation.backoff import Backoff
from agent.foundation.errors import Malformed
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.rounds.sampling import sample_round, sum_order
from agent.logic.federation.rounds.sharded_averaging import RangeCoordinator, RangesEnded, RangeWorker
from agent.logic.federation.rounds.sum_interfaces import SumCollector, SumListener
from agent.logic.federation.rounds.update_weighting import CountedUpdate
from agent.logic.federation.state.blob_pins import BlobPins
from agent.logic.federation.state.effect_queue import JobEnv, sources
from agent.logic.federation.state.events import (
    AddEnvelopes,
    Doubt,
    FetchBlob,
    JoinMasked,
    Label,
    Progressed,
    ReadBlob,
    StoreBytes,
    Unmask,
    Unmasked,
)
from agent.logic.federation.state.job_register import Register
from agent.logic.federation.state.job_register_transitions import (
    LEFT_OUT_MAX,
    JobValue,
    LeftOut,
    OpenSum,
    advance_sum,
    blob_digest,
)
from agent.logic.federation.state.sum_results import CohortRecord, Stall, SumOutcome
from agent.logic.training.update_ranges import parts_of
from agent.wire.catalog_documents import SUM_SITES_MAX
from agent.wire.data_report import DataCheck
from agent.wire.mesh_calls import Declined, Offer, Reply
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.secure_sum_messages import (
    MaskedVector,
    MaskRequest,
    SharesReleased,
    SharesRequest,
    SignatureRequest,
    SumCall,
    SumCohort,
    SumKey,
    SumRefused,
    SurvivorsSigned,
)

CALL_TIMEOUT_S = 20.0
"""A site that needs longer goes on, and the next call waits for the same work."""
RETRY = Backoff(first_s=0.1, max_s=8.0)
STEEP_RETRY = Backoff(RETRY.first_s, RETRY.max_s, factor=4.0)
FAILURES_WAITED = 7
"""Failed calls or fetches (over at least six seconds) after which a sum stops waiting for a site it can spare."""
PATIENCE_MIN_S = 60.0
"""Least time for which a step waits for its sites: a restarted site is back by then."""
WORK_FAILURES_MAX = 3
"""Failures of the aggregator's own work after which another site should try."""
DROPPED_OUT = "it dropped out of the secure aggregation"
REPEATED_BY_RECOVERY = (
    "the recovery of the committee has gone back to a secure aggregation that may have been opened, and a second one"
    " could be subtracted from it; submit the job again"
)


@dataclass(slots=True)
class _Site:
    """One site of the cohort in the present step."""

    state: Literal["due", "asked", "fetching", "signed", "done", "refused"] = "due"
    again_at: float = 0.0
    failures: int = 0
    is_silent: bool = False
    """Its last call got no answer."""
    reason: str = ""
    spent: int = 0
    """As in ``SumRefused``."""
    vector: MaskedVector | None = None
    signature: SurvivorsSigned | None = None
    shares: bytes = b""

    @property
    def fetched(self) -> tuple[Digest, ...]:
        """Its blobs that the aggregator fetches itself; other sites add the parts of a vector that is cut."""
        if self.vector is None:
            return ()
        parts = self.vector.parts
        return (self.vector.envelope, *(parts if len(parts) == 1 else ()))


class SumCollection(SumCollector):
    """Takes the sums of one epoch through their steps."""

    def __init__(
        self,
        env: JobEnv,
        register: Register,
        blob_pins: BlobPins,
        range_worker: RangeWorker,
        own: SumContribution,
        listener: SumListener,
    ) -> None:
        """``range_worker`` and ``own`` are this site's."""
        self._job, self._me, self._outbox, self._context = env
        self._register, self._blob_pins = register, blob_pins
        self._own, self._listener = own, listener
        self._ranges = RangeCoordinator(env, range_worker, blob_pins.borrow, self._ranges_ended)
        self._participants = ParticipantCount(env, own.gave_up_on, listener.participants_counted)
        self._value: JobValue | None = None
        """None unless a step is under way."""
        self._record: CohortRecord | None = None
        self._sites: dict[SiteId, _Site] = {}
        self._dropouts: dict[SiteId, str] = {}
        """Why this aggregator went on without each site that dropped out."""
        self._began_at = 0.0
        self._again_at = self._overdue_at = NEVER
        self._failures, self._trouble, self._is_alone = 0, "", False
        # The work on what the sites have sent.
        self._adding: tuple[SiteId, ...] = ()
        self._tokens: dict[int, Literal["tally", "masked", "unmask"]] = {}
        self._made: dict[str, Digest] = {}

    def survivors_min(self, sites: Collection[SiteId], round_: int, base: Digest, now: float) -> int | None:
        """See ``ParticipantCount``."""
        return self._participants.survivors_min(sites, round_, base, len(sites), now)

    def passed_over(self) -> list[SiteId]:
        """See ``ParticipantCount``."""
        return self._participants.passed_over()

    # --- the steps -------------------------------------------------------------------------------
    def open(
        self,
        value: JobValue,
        keys: Iterable[SumKey],
        now: float,
        left_out: tuple[LeftOut, ...] = (),
        data: DataCheck | None = None,
        *,
        is_personal: bool = False,
    ) -> None:
        """Commit the cohort of the sum that follows ``value``; the other arguments as in ``CohortRecord``."""
        assert value.parameters is not None, "a sum has parameters to start from"
        by_site = {key.site: key for key in keys}
        drawn = [by_site[site] for site in sum_order(self._job, sample_round(self._job, value), by_site)]
        cohort = terms_of(self._job).cohort(value.round + 1, value.parameters, drawn[:SUM_SITES_MAX])
        why = f"secure aggregation takes at most {SUM_SITES_MAX} sites"
        left_out += tuple(LeftOut(key.site, why) for key in drawn[SUM_SITES_MAX:])
        packed = pack(CohortRecord(cohort, left_out[:LEFT_OUT_MAX], data, is_personal))
        digest, self._dropouts = blob_digest(packed), {}
        self._outbox.emit(StoreBytes(digest, packed))
        self._advance(value, OpenSum(digest), now)

    def _advance(self, value: JobValue, step: OpenSum, now: float) -> None:
        self.stop()
        for blob in step.blobs:
            self._blob_pins.promise(blob)
            self._outbox.emit(Label(blob, self._job.residency))
        change = advance_sum(step, value.round, value.epoch, self._outbox.operation())
        self._listener.sum_advanced(step.blobs, change, now)

    def begin(self, value: JobValue, now: float) -> None:
        """Go on with the sum that ``value`` names."""
        self.stop()
        self._value, self._began_at = value, now
        self._overdue_at = now + max(self._job.round_timeout_s, PATIENCE_MIN_S)
        self._load(now)

    def stop(self) -> None:
        """Drop the step that is under way."""
        self._value, self._record, self._sites = None, None, {}
        self._again_at = self._overdue_at = NEVER
        self._failures, self._trouble, self._is_alone = 0, "", False
        self._stop_work()

    def _stop_work(self) -> None:
        self._ranges.stop()
        self._adding, self._tokens, self._made = (), {}, {}

    @property
    def _step(self) -> OpenSum:
        step = None if self._value is None else self._value.sum
        assert step is not None, "begun"
        return step

    @property
    def _cohort(self) -> SumCohort:
        assert self._record is not None, "loaded"
        return self._record.cohort

    @property
    def _survivors(self) -> tuple[SiteId, ...]:
        return tuple(site for at, site in enumerate(self._cohort.sites) if at in self._step.survivors)

    @property
    def _has_parts(self) -> bool:
        """Whether parameters are summed, and not only metrics."""
        is_running = self._value is not None and self._value.state == "running"
        return is_running and not self._job.evaluate_only

    # --- what the register names -----------------------------------------------------------------
    def _missing(self) -> list[Digest]:
        value = self._value
        assert value is not None, "begun"
        needed = (*self._step.blobs, value.parameters, value.carried)
        return [digest for digest in needed if digest is not None and not self._context.is_held(digest)]

    def _load(self, now: float) -> None:
        """Fetch what a successor lacks, then read the cohort."""
        self._again_at = now + CALL_TIMEOUT_S
        for blob in self._step.blobs:
            self._blob_pins.promise(blob)
        holders = sources(self._register.voters().everyone, self._context.alive(), self._me)
        missing = self._missing()
        self._outbox.emit(*(FetchBlob(digest, holders) for digest in missing))
        if not missing:
            self._outbox.emit(ReadBlob(self._step.cohort))

    def blob_read(self, digest: Digest, data: bytes, now: float) -> None:
        """Begin to ask the sites, once the cohort is known."""
        if self._value is None or self._record is not None or digest != self._step.cohort:
            return
        try:
            self._record = unpack(CohortRecord, data)
        except Malformed as error:
            self._failed(f"the cohort cannot be read: {error.what}", now)
            return
        self._again_at = NEVER
        self._sites = {site: _Site() for site in self._cohort.sites}
        self._go_on(now)

    # --- asking ----------------------------------------------------------------------------------
    def _go_on(self, now: float) -> None:
        """Ask the sites that are due, and do what their answers allow."""
        sites = self._sites
        for site, member in sites.items():
            # This site's own answer comes at once, and may end the step.
            if self._sites is sites and member.state == "due" and now >= member.again_at:
                self._ask(site, member, now)
        if self._sites is sites and sites:
            self._consider(now)

    def _signatures(self) -> tuple[SurvivorsSigned, ...]:
        return tuple(member.signature for member in self._sites.values() if member.signature is not None)

    def _ask(self, site: SiteId, one: _Site, now: float) -> None:
        job, cohort, tally = self._job.id, self._cohort, self._step.tally
        call: SumCall
        if tally is None:
            call = MaskRequest(job, cohort)
        elif len(signatures := self._signatures()) < cohort.threshold or (
            # If a signer was revoked meanwhile, the others need one more.
            one.signature is None and one.failures
        ):
            call = SignatureRequest(job, cohort, self._survivors, tally)
        else:
            call = SharesRequest(job, cohort, self._survivors, tally, signatures)
        one.state = "asked"

        def answered(reply: Reply | None, at: float) -> None:
            if self._sites.get(site) is one:
                self._answered(site, one, reply, at)
                self._go_on(at)

        if site == self._me:
            self._own.called(site, call, answered, now)
        else:
            self._outbox.ask(site, call, CALL_TIMEOUT_S, answered)

    def _answered(self, site: SiteId, one: _Site, reply: Reply | None, now: float) -> None:
        one.is_silent, is_masking = reply is None, self._step.tally is None
        match reply:
            case MaskedVector() if is_masking:
                self._take(site, one, reply)
            case SurvivorsSigned() if (
                not is_masking
                and one.signature is None
                and signers(self._context, self._cohort, self._survivors, (reply,)) == {site}
            ):
                one.state, one.signature = "signed", reply
                if len(self._signatures()) >= self._cohort.threshold:
                    for other in self._sites.values():
                        other.state = "due" if other.state == "signed" else other.state
            case SharesReleased(shares) if not is_masking:
                one.state, one.shares = "done", shares
            case SumRefused(reason, spent):
                one.state, one.reason, one.spent = "refused", reason, spent
            case _:
                if reply is None and not one.failures:
                    self._outbox.emit(Doubt(site))
                self._put_off(one, reply.reason if isinstance(reply, Declined) else "no answer", now)

    def _take(self, site: SiteId, one: _Site, vector: MaskedVector) -> None:
        if bool(vector.parts) != self._has_parts or len(vector.parts) > parts_of(self._job):
            one.state, one.reason = "refused", "its masked update has a wrong number of parts"
            return
        one.vector = vector
        for blob in one.fetched:
            self._blob_pins.borrow(blob)
        missing = [blob for blob in one.fetched if not self._context.is_held(blob)]
        self._outbox.emit(*(FetchBlob(blob, (site,)) for blob in missing))
        one.state = "fetching" if missing else "done"

    def _put_off(self, one: _Site, reason: str, now: float) -> None:
        one.state, one.reason = "due", reason
        one.again_at = now + RETRY.pause_s(one.failures)
        one.failures += 1

    # --- deciding --------------------------------------------------------------------------------
    def _done(self) -> tuple[SiteId, ...]:
        return tuple(site for site, member in self._sites.items() if member.state == "done")

    def _needed(self) -> int:
        if self._step.survivors:
            return self._cohort.threshold
        vectors = (self._sites[site].vector for site in self._done())
        return max([self._cohort.survivors_min, *(vector.survivors_min for vector in vectors if vector)])

    def _is_repeated(self) -> bool:
        """Whether the sum may have been opened before.

        One site's word is enough, because the other sites of the first sum may be the sites that were lost.
        """
        is_recovered = self._value is not None and self._value.all_recoveries > 0
        return is_recovered and any(member.spent for member in self._sites.values())

    def _pending(self) -> dict[SiteId, _Site]:
        """Sites that may still do their part."""
        return {
            site: member
            for site, member in self._sites.items()
            if member.state not in ("done", "refused") and not self._context.is_gone(site)
        }

    def _at_work(self) -> list[SiteId]:
        alive = self._context.alive()
        pending = self._pending().items()
        return [site for site, member in pending if site in alive and member.failures < FAILURES_WAITED]

    def _consider(self, now: float) -> None:
        if self._adding or self._tokens or self._again_at != NEVER:
            return
        done, needed, is_overdue = self._done(), self._needed(), self._overdue_at == NEVER
        if self._is_repeated():
            self._stalled(now, is_hopeless=True)
        elif len(done) < needed:
            is_hopeless = len(done) + len(self._pending()) < needed or (is_overdue and self._lacks_signers())
            if is_hopeless or (is_overdue and len(done) + len(self._at_work()) < needed):
                self._stalled(now, is_hopeless=is_hopeless)
        elif self._step.survivors:
            self._unmask(done)
        elif is_overdue or not self._at_work():
            self._add(done, now)

    def _lacks_signers(self) -> bool:
        """Whether no site can be shown the threshold of signatures any more: those of revoked sites do not count."""
        able = sum(
            not self._context.is_gone(site) and (member.state != "refused" or bool(member.signature))
            for site, member in self._sites.items()
        )
        return bool(self._step.survivors) and able < self._cohort.threshold

    def _stalled(self, now: float, *, is_hopeless: bool) -> None:
        assert self._record is not None, "loaded"
        reasons = Counter(member.reason for member in self._sites.values() if member.state != "done")
        why = next((reason for reason, _ in reasons.most_common() if reason), "they are gone")
        what = "shares" if self._step.survivors else "masked updates"
        reason = (
            f"the secure aggregation has {len(self._done())} of the {self._needed()} {what} that it needs; "
            f"of the other sites: {why}"
        )
        too_few = "too few sites stayed in the secure aggregation"
        dropouts = tuple(
            LeftOut(site, _dropped_out(member.reason) if member.reason and member.state != "done" else too_few)
            for site, member in self._sites.items()
        )
        given_up = SumOutcome(self._record, dropouts=dropouts)
        is_repeated = self._is_repeated()
        reason = REPEATED_BY_RECOVERY if is_repeated else reason
        self._listener.sum_stalled(Stall(reason, is_hopeless, given_up, not self._step.survivors, is_repeated), now)

    @property
    def waiting_for(self) -> str:
        """What is missing, for people; empty if the aggregator is at work itself."""
        if self._value is None or self._adding or self._tokens:
            return self._ranges.waiting_for
        if self._record is None:
            return "the files of the secure aggregation"
        what = "shares" if self._step.survivors else "masked updates"
        names = ", ".join(self._context.name(site) for site in self._pending())
        return (
            f"{what} of the secure aggregation, {len(self._done())} of at least {self._needed()} here; missing: {names}"
        )

    def resigned_because(self, now: float, out_of_reach_s: float) -> str:
        """Why another site should take over; it should if sites are out of reach for ``out_of_reach_s``."""
        if self._failures >= WORK_FAILURES_MAX:
            return f"it could not complete the secure aggregation: {self._trouble}"
        if not self._sites or now - self._began_at <= out_of_reach_s:
            return ""
        alive, pending = self._context.alive(), self._pending().items()
        living = [member for site, member in pending if site in alive]
        beyond = sum(member.is_silent and member.failures >= FAILURES_WAITED for member in living)
        spare = len(self._done()) + len(living) - self._needed()
        if 0 <= spare < beyond:
            return f"the secure aggregation needs {beyond} living sites that are out of reach"
        return ""

    # --- adding ----------------------------------------------------------------------------------
    def _add(self, done: tuple[SiteId, ...], now: float) -> None:
        vectors = {site: vector for site in done if (vector := self._sites[site].vector)}
        parts = Counter(len(masked.parts) for masked in vectors.values()).most_common()[0][0]
        if odd := {masked.envelope for masked in vectors.values() if len(masked.parts) != parts}:
            self._refuse(odd, "it is cut into another number of parts")
            self._consider(now)
            return
        self._adding = done
        envelopes = tuple((site, masked.envelope) for site, masked in vectors.items())
        self._outbox.emit(AddEnvelopes(self._token("tally"), self._job, self._cohort, envelopes), Progressed())
        if parts:
            self._add_parts(vectors, now, is_alone=self._is_alone or parts == 1)

    def _add_parts(self, vectors: Mapping[SiteId, MaskedVector], now: float, *, is_alone: bool) -> None:
        assert self._value is not None, "begun"
        epoch, round_, base = self._value.epoch, self._cohort.round, self._cohort.base
        counted = [
            CountedUpdate(Offer(self._job.id, epoch, round_, base, vector.envelope, 1, (), parts=vector.parts), site)
            for site, vector in vectors.items()
        ]
        self._ranges.begin(round_, epoch, base, counted, now, is_alone=is_alone)

    def _token(self, work: Literal["tally", "masked", "unmask"]) -> int:
        token = self._outbox.number()
        self._tokens[token] = work
        return token

    def _ranges_ended(self, ended: RangesEnded, now: float) -> None:
        if len(ended.ranges) == 1:
            self._added("masked", ended.ranges[0], now)
        elif ended.ranges:
            token = self._token("masked")
            self._outbox.emit(JoinMasked(token, self._job, self._cohort.round, ended.ranges))
        elif ended.missing or ended.spoiled:
            self._stop_work()
            self._refuse(ended.spoiled, ended.reason)
            for member in self._sites.values():
                if member.state == "done" and member.vector and member.vector.envelope in ended.missing:
                    self._put_off(member, "its masked update could not be fetched", now)
            self._again_at = now + RETRY.first_s
        else:
            self._failed(ended.reason, now)

    def _refuse(self, blobs: Iterable[Digest], reason: str) -> bool:
        """Leave out the sites whose vectors have these blobs; return whether there are any."""
        bad = set(blobs)
        found = [
            member
            for member in self._sites.values()
            if member.vector and not bad.isdisjoint((member.vector.envelope, *member.vector.parts))
        ]
        for member in found:
            member.state, member.reason = "refused", f"update refused: {reason}"
        return bool(found)

    def _added(self, what: str, digest: Digest, now: float) -> None:
        self._made[what] = digest
        tally, masked = self._made.get("tally"), self._made.get("masked")
        if tally is None or (masked is None and self._has_parts):
            return
        assert self._value is not None, "begun"
        self._dropouts = {site: member.reason for site, member in self._sites.items()}
        places = bytes(at for at, site in enumerate(self._cohort.sites) if site in self._adding)
        self._advance(self._value, replace(self._step, survivors=places, tally=tally, masked=masked), now)

    def work_done(self, token: int, digest: Digest, now: float) -> bool:
        """Commit the survivors once their masked sum and tally are made; return False if the result is not wanted."""
        if (what := self._tokens.pop(token, None)) is None:
            return False
        self._blob_pins.made(digest)
        self._added(what, digest, now)
        return True

    def work_failed(self, token: int, reason: str, culprits: tuple[Digest, ...], now: float) -> None:
        """Add again without the vectors that made the work fail; if none did, try again after a pause."""
        if token not in self._tokens:
            return
        if self._refuse(culprits, reason):
            self._stop_work()
            self._consider(now)
        else:
            self._failed(reason, now)

    def _failed(self, reason: str, now: float) -> None:
        self._stop_work()
        self._failures, self._trouble, self._is_alone = self._failures + 1, reason, True
        self._again_at = now + STEEP_RETRY.pause_s(self._failures)

    # --- opening ---------------------------------------------------------------------------------
    def _unmask(self, done: tuple[SiteId, ...]) -> None:
        step, value = self._step, self._value
        assert value is not None, "begun"
        assert step.tally is not None, "the survivors are named"
        shares = tuple((site, self._sites[site].shares) for site in done)
        unmask = Unmask(
            self._token("unmask"),
            self._job,
            self._cohort,
            self._survivors,
            step.masked,
            step.tally,
            shares,
            value.carried,
        )
        self._outbox.emit(unmask, Progressed())

    def unmasked(self, event: Unmasked, now: float) -> bool:
        """End the sum; return False if the result is not wanted."""
        if event.token not in self._tokens:
            return False
        assert self._record is not None, "loaded"
        survivors = self._survivors
        dropouts = tuple(
            LeftOut(site, _dropped_out(self._dropouts.get(site, "")))
            for site in self._cohort.sites
            if site not in survivors
        )
        outcome = SumOutcome(self._record, survivors, event, dropouts)
        self.stop()
        self._listener.sum_ended(outcome, now)
        return True

    # --- news and time ---------------------------------------------------------------------------
    def blob_arrived(self, digest: Digest, now: float) -> None:
        """Go on with what waited for the blob."""
        self._ranges.blob_arrived(digest, now)
        if self._value is None:
            return
        if self._record is None:
            if digest in self._value.blobs and not self._missing():
                self._outbox.emit(ReadBlob(self._step.cohort))
            return
        for member in self._sites.values():
            if member.state == "fetching" and all(map(self._context.is_held, member.fetched)):
                member.state = "done"
        self._consider(now)

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Ask for the blob again after a pause."""
        self._ranges.blob_missing(digest, now)
        if self._value is not None and self._record is None and digest in self._value.blobs:
            self._again_at = min(self._again_at, now + 5 * RETRY.first_s)
        for member in self._sites.values():
            if member.state == "fetching" and digest in member.fetched:
                self._put_off(member, "its masked update could not be fetched", now)
        self._go_on(now)

    def view_changed(self, now: float) -> None:
        """Wait for no site that has gone."""
        self._ranges.view_changed(now)
        self._go_on(now)

    def woke(self, now: float) -> None:
        """Do what is due."""
        self._ranges.woke(now)
        if now >= self._overdue_at:
            self._overdue_at = NEVER
        if now >= self._again_at:
            self._again_at = NEVER
            if self._record is None:
                self._load(now)
        self._go_on(now)

    def wake_at(self) -> float:
        """When something is due next."""
        due = (member.again_at for member in self._sites.values() if member.state == "due")
        return min(self._ranges.wake_at(), self._again_at, self._overdue_at, *due)


def _dropped_out(reason: str) -> str:
    return f"{DROPPED_OUT}: {reason}"[:200] if reason else DROPPED_OUT
