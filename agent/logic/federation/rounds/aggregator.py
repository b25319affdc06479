"""The aggregator of one epoch: it collects updates, has them averaged, replicates the result and commits the round.

Phases, and what leads from one to the next:

    waiting      -- new parameters of the whole job, or it is cut off --> securing | committing
    resting      -- a standing job has enough new rows, or no budget ---> securing | committing
    initialising -- the first parameters are made ----------------------> securing
    collecting   -- enough updates are here ----------------------------> averaging
    collecting   -- the same, in a job that only evaluates -------------> securing
    collecting   -- no more updates can come ---------------------------> securing | committing
    collecting, exporting -- enough keys of a secure sum are here ------> securing
    summing      -- a step of the sum is done (``sum_collection``) -----> securing | exporting
    summing      -- the sum can never be completed ---------------------> securing | committing
    averaging    -- an update cannot be fetched or counted -------------> collecting
    averaging    -- the mean is made, and a small result is applied ----> securing
    exporting    -- the result is evaluated, exported and checked -----> securing | committing
    securing     -- a majority of the committee keeps the blobs --------> committing
    committing   -- the committee has changed meanwhile ----------------> securing
    committing   -- the register has moved (``begin``) -----------------> the phase that its value calls for
    initialising, averaging -- the work has failed three times ---------> resigned
    initialising -- this site cannot do it -----------------------------> resigned
    resigned     -- no other site can make the first parameters --------> committing
    resigned     -- no other site took over for a minute ---------------> the phase that had failed
    any but securing, committing -- the job's end date has passed ------> committing

Only regions wait. An aggregation keeps nothing on disk itself: every site keeps its update until a round is
committed, so a successor collects the same bytes again, and the result of a committed round is on the disks of a
majority of the committee.

Two aggregators may run at once, for example after a network cut: both compute, and the register takes one commit.

Rule: a round counts exactly the updates that were averaged. The list is fixed when the averaging starts; sites that
arrive, withdraw or fail after that do not change it.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Literal

from agent.foundation.backoff import Backoff
from agent.foundation.check_result import CheckResult
from agent.foundation.ids import Digest, JobId, SiteId
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, TRANSFER_ROUND_TRIPS, link_limit_s
from agent.foundation.state_machine_interface import NEVER
from agent.logic.bundles.answer_checks import TENSORS
from agent.logic.bundles.error_summary import PASSING, Cause
from agent.logic.distribution.fetch_schedule import SHARED_CHUNKS_MIN
from agent.logic.election.committee_reconfiguration import CommitteeRoster
from agent.logic.federation.rounds.aggregator_takeover import SuccessorSearch
from agent.logic.federation.rounds.deadline import ASK_BEFORE_S, ASK_EVERY_S, head_start_s
from agent.logic.federation.rounds.early_stopping import has_stalled, result_of
from agent.logic.federation.rounds.evaluation import (
    EvaluationRequests,
    SiteEvaluation,
    SiteEvaluations,
    fallback_of,
    judged,
    of_only_round,
)
from agent.logic.federation.rounds.job_failure_conditions import StalledRound, ends_at_s, is_only_held_up, over_because
from agent.logic.federation.rounds.new_rows import RowPoll
from agent.logic.federation.rounds.publication_check import (
    Measurement,
    check_learning,
    check_served,
    check_start,
    explain_hold,
    explain_untrained,
    find_restart,
    has_trained_start,
    ignores_input,
    is_only_noise,
    measure_base,
    refuses_more_rows,
)
from agent.logic.federation.rounds.region_job_bridge import Plan
from agent.logic.federation.rounds.sample_leasing import CountedSamples, SampleLeasing
from agent.logic.federation.rounds.sampling import sum_order
from agent.logic.federation.rounds.sharded_averaging import RangeCoordinator, RangesEnded, makes_result_ranges
from agent.logic.federation.rounds.shared_parts import SharedParts
from agent.logic.federation.rounds.update_collection import (
    FETCH_TIMEOUT_S,
    INVITE_TIMEOUT_S,
    LEFT_LOOKED_AT,
    RETRY_MAX_S,
    Cohort,
    CohortMember,
    CohortStatus,
)
from agent.logic.federation.rounds.update_weighting import CountedUpdate, summed_work, totals_after
from agent.logic.federation.state.blob_pins import Replication
from agent.logic.federation.state.effect_queue import JobEnv, sources
from agent.logic.federation.state.events import (
    Advanced,
    Aggregate,
    ApplyResult,
    Export,
    FetchBlob,
    Initialise,
    Join,
    Label,
    Progressed,
    ShardSizesRead,
    StoreBytes,
)
from agent.logic.federation.state.job_register import Committed, Outcome
from agent.logic.federation.state.job_register_transitions import (
    NO_FINDINGS,
    UNPUBLISHED,
    Change,
    Contributions,
    Evaluation,
    Findings,
    JobValue,
    LeftOut,
    Metrics,
    ModelCheck,
    ParentRound,
    ServedVersion,
    adopt_above,
    begin_cycle,
    better,
    blob_digest,
    commit_round,
    end_cycle,
    evaluation,
    fail,
    fail_cycle,
    finish,
    go_on_alone,
    initialise,
    length_of,
    together,
    under,
    unless_extended,
)
from agent.logic.federation.state.metric_averaging import metrics_of_round, pooled_counts
from agent.logic.federation.state.sum_results import Stall, SumOutcome
from agent.logic.training.built_in_metrics import metrics_from
from agent.logic.training.code_report_filter import NO_EXAMPLE_HERE
from agent.wire import mesh_calls
from agent.wire.catalog_documents import SUM_SITES_MAX, JobLength
from agent.wire.limits import CHUNK_BYTES, MESH_BODY_BYTES_MAX
from agent.wire.mesh_calls import Notice, NoticeReply, Offer, OfferReply, Reply
from agent.wire.messagepack_codec import pack
from agent.wire.round_results import ResultRange, RoundResult

RETRY_S = 0.5
FAILURES_MAX = 3
REASON_CHARS_MAX = 150
"""Longest reason of a failed export; the remedy has to fit into the same text."""
RESIGNED_S = 60.0
"""Time for another site to take over; then this one tries again."""
STUCK_S = 30.0
"""If no majority has answered or received data for this long, this site resigns: another may reach the committee."""
OUT_OF_REACH_S = 10.0
"""This site resigns after this time if the missing updates are at living sites that it cannot call."""
BEST_SOUGHT_S = 600.0
"""How long the best round's parameters are looked for: unlike the last ones, a new committee need not have them."""
OPENING_SOUGHT_S = 120.0
"""How long a new aggregator waits for the first round's metrics, which come last of the whole history."""
TRANSFERS_LOOK_S = 1.0
"""How often a round that is overdue checks whether the transfers that it waits for still run."""
DATE_LOOK_S = 3600.0
LOOK_PER_SITE_S = 0.0002
"""Time per site between two checks of a large round.

A check goes through all of the round's sites. Checking at this interval, and not after each event, keeps the work at
about a hundredth of a core.
"""
FAILED_EPOCHS_MAX = 8
"""After this many aggregators in a row have failed to make the first parameters, the job fails: its recipe is at
fault."""
Phase = Literal[
    "waiting",
    "initialising",
    "collecting",
    "averaging",
    "exporting",
    "securing",
    "committing",
    "resigned",
    "summing",
    "resting",
]
Work = Literal["initialise", "aggregate", "sum ranges", "join ranges", "apply", "export"]
EMPTY_SAMPLED_ROUNDS_MAX = 3
"""Secure sums of a sampled job that may fail in a row: while sites come and go, they disagree about the sample."""
FETCH_EARLY_AFTER_S = 1.0
"""The owners of ranges are told of new updates this long after the first of them, so that one call names many."""
Timer = Literal[
    "invite", "consider", "parts", "base", "adopt", "alone", "work", "begin", "commit", "date", "view", "finish"
]
_WORST_FIRST = ("withdrawn", "training", "offered", "invited", "fetched", "out")
"""States of participants; those that a person has to look at come first."""


class Aggregator:
    """One epoch as the aggregator."""

    def __init__(  # noqa: PLR0915 - one statement a part
        self, env: JobEnv, parts: SharedParts, value: JobValue, adopt: Callable[[JobValue, float], None]
    ) -> None:
        """Nothing happens before ``begin``.

        ``value``: the one that the claim was decided with. ``adopt`` takes every newer value that is seen here.
        """
        self._job, self._me, self._outbox, self._context = env
        self._register, self._blob_pins = parts.register, parts.blob_pins
        self._adopt, self._history, self._whole_job = adopt, parts.history, parts.whole_job
        self._sampled, self._protections = parts.sampled, parts.protections
        self._proposed, self._cohort_min = parts.proposed, parts.sums.cohort_min
        self._cohort = Cohort(env, parts.blob_pins, parts.history.content, parts.sums)
        self._leasing = SampleLeasing(env, self._cohort, parts.history, value) if env.job.leases_samples else None
        self._leased, self._leases_in_use = parts.leased, parts.leases_in_use
        self._range_coordinator = RangeCoordinator(env, parts.range_worker, parts.blob_pins.borrow, self._ranges_ended)
        self._replication = Replication(env, parts.register, self._secured)
        self._evaluation = EvaluationRequests(env, parts.evaluator, self._evaluated)
        self.sum = parts.protections.make_collector(
            env, parts.register, parts.blob_pins, parts.range_worker, parts.sums, self
        )
        self._export_check = EvaluationRequests(env, parts.evaluator, self._finish)
        self._row_poll = RowPoll(
            env, parts.evaluator.row_counter, parts.history.content, self._rested, self._cohort_min
        )
        self.epoch = value.epoch
        self._inherited_round = value.round + 1 if value.epoch > 1 and not value.is_between_rounds else 0
        self.phase: Phase = "collecting"
        self._waiting_for = ""
        self.left_out: tuple[LeftOut, ...] = ()
        """Participants whose updates are not in the mean that is being computed."""
        self._value = value
        self._begun = 0
        """Number of calls of ``begin``: replies to requests from before the last call are ignored."""
        self._timers: dict[Timer, float] = {}
        # The work of this phase, and how often it has failed.
        self._work: Work | None = None
        self._first_work: Work = "aggregate"
        """The work with which the round's averaging has begun."""
        self._token = -1
        self._failures = self._resignations = 0
        # The updates of this round's mean.
        self._counted: tuple[CountedUpdate, ...] = ()
        self._all_counted: tuple[CountedUpdate, ...] = ()
        """All updates of the round; ``_counted`` lacks one of them if the mean keeps failing."""
        self._summed = RangesEnded(())
        self._small_result: RoundResult | None = None
        self._is_alone = False
        """This site makes every range itself."""
        self._made: tuple[Digest, Contributions] | None = None
        self._completed_at: dict[int, float] = {}
        """When this aggregator completed the last two rounds; round 0 makes the first parameters."""
        # The result of the job.
        self._result: Digest | None = None
        """The parameters to export; None until they are chosen, which with ``patience`` waits for the evaluation."""
        self._chosen_at = self._restart_sought_at = NEVER
        self._exported: tuple[Digest, int] | None = None
        self._not_exported_because = ""
        self._fallback, self._of_export, self._reaction = "", NO_FINDINGS, ""
        """What the sites have limited the export to, and what it says of itself."""
        # What is to be committed.
        self._change: Change | None = None
        self._if_extended: tuple[JobLength, Callable[[bytes, float], None]] | None = None
        """For a round's commit: the extension that it knows, and what makes it anew from an operation and the time."""
        self._keepers: int | None = None
        """Generation of the committee that stores the blobs named by ``_change``; None if it names none."""
        self._stuck_since = NEVER
        self._is_reading = False
        self._is_worth_sharing = True
        """Whether the parameters may be so large that sites should fetch them from each other."""
        self._stalled_round, self._drawn = StalledRound(self._context.name), 0
        self.gave_up_because = ""
        """Why a region's round cannot succeed. A region never fails: the whole job may do without it."""
        self._successor_search = SuccessorSearch(env, self._no_successor)

    @property
    def waiting_for(self) -> str:
        """What the round waits for, shown to the operator; empty if the aggregator is at work itself."""
        if self.phase == "resting":
            return self._row_poll.waiting_for
        if self.phase == "collecting" and (training := self._describe_training()):
            return training
        return self.sum.waiting_for if self.phase == "summing" else self._waiting_for

    def _describe_training(self) -> str:
        """Name the sites that train, if the round lacks updates and theirs will be enough; otherwise nothing."""
        states = [entry.state for entry in self.entries.values()]
        at_work, here = sum(state in ("invited", "training", "offered") for state in states), states.count("fetched")
        is_held_up = self._leasing is not None and bool(self._leasing.waiting_for)
        if is_held_up or not here < self._updates_needed() <= here + at_work:
            return ""
        return f"{at_work} site{'s' * (at_work != 1)} to finish training"

    @property
    def entries(self) -> Mapping[SiteId, CohortMember]:
        """Each site and region of this round."""
        return self._cohort.entries

    @property
    def _metrics_noise(self) -> float:
        return self._protections.metrics_noise(self._job)

    @property
    def _is_fresh(self) -> bool:
        """``Contributions.is_fresh`` of the open round."""
        value = self._value
        if not 0 < value.round == value.cycle.after:
            return False
        last = self._history.content(value.round)
        return self._job.trees is not None or last is None or last.parameters != value.parameters

    # --- start of a phase ------------------------------------------------------------------------
    def begin(self, value: JobValue, now: float) -> None:
        """Go on from ``value``: initialise, collect the next round, or export."""
        self._value, self.gave_up_because = value, ""
        self.close()
        self._result, self._exported, self._not_exported_because = None, None, ""
        self._fallback = ""
        self._is_alone, self._small_result = False, None
        self._waiting_for, self._token, self._work = "", -1, None
        self._failures = self._resignations = 0
        self._stuck_since = NEVER
        self._made, self._change, self._counted, self._if_extended = None, None, (), None
        plan = "collect" if self._whole_job is None else self._whole_job.plan(value, now)
        if value.sum is not None:  # a region ends it, too: its sites join no other cohort in this round
            self.phase = "summing"
            self.sum.begin(value, now)
        elif plan != "collect":
            self._between_rounds(plan, now)
        elif value.state == "resting":
            self.phase = "resting"
            self._completed_at = {}
            self._cohort.open(now)
            self._row_poll.begin(value, now)
        elif value.parameters is None:
            self._start("initialise", now)
        elif value.state == "exporting":
            self._end_job(value.parameters, now)
        elif value.state == "running":
            self._collect_round(now)
        if self._whole_job is None:
            self._check_dates(now)
        self._outbox.emit(Progressed())

    def close(self) -> None:
        """Stop everything that is under way: the epoch or the job is over, or the next phase begins."""
        self._begun += 1
        self._blob_pins.give_back()
        self._timers.clear()
        self._cohort.close()
        self.sum.stop()
        self._range_coordinator.stop()
        self._replication.stop()
        self._evaluation.stop()
        self._export_check.stop()
        self._successor_search.stop()
        self._row_poll.stop()

    def _rested(self, ends_because: str, now: float) -> None:
        if self.phase != "resting":
            return
        if ends_because:
            self._fail_job(ends_because, now)
        elif restart := find_restart(self._job, self._value, self._metrics_noise):
            self._restart_from(restart, now)
        else:
            number, is_fresh = self._value.cycle.number + 1, self._job.trees is not None
            self._commit(begin_cycle(number, self.epoch, self._outbox.operation(), is_fresh=is_fresh), now)

    def _restart_from(self, parameters: Digest, now: float) -> None:
        """Begin the next cycle from earlier parameters, which a new aggregator may have to fetch."""
        self._restart_sought_at = min(self._restart_sought_at, now)
        self._outbox.emit(Label(parameters, self._job.residency))
        if self._context.is_held(parameters):
            self._restart_sought_at = NEVER
            change = begin_cycle(self._value.cycle.number + 1, self.epoch, self._outbox.operation(), restart=parameters)
            self._secure((parameters,), change, now)
        elif now - self._restart_sought_at > BEST_SOUGHT_S and not self._context.is_anyone_away():
            self._fail_job("no site has the parameters of its last good model any more; submit it again", now)
        else:
            holders = sources(self._register.voters().everyone, self._context.alive(), self._me)
            self._outbox.emit(FetchBlob(parameters, holders))
            self._later("begin", now + FETCH_TIMEOUT_S)

    def _check_dates(self, now: float) -> None:
        """Fail the job if its end date has passed, or if it has not begun in time."""
        unix_s = self._context.unix_s(now)
        if not (why := over_because(self._job, self._value, unix_s)):
            left_s = ends_at_s(self._job, self._value) - unix_s
            if left_s < NEVER:  # the clock may be adjusted, so check again now and then
                self._later("date", now + min(left_s, DATE_LOOK_S))
        elif self.phase in ("securing", "committing"):
            self._later("date", now + RETRY_MAX_S)
        else:
            self._fail_job(why, now)

    def _collect_round(self, now: float) -> None:
        self.phase = "collecting"
        self._stalled_round.reset()
        round_ = self._value.round + 1
        self._cohort.open(now, round_, is_inherited=round_ == self._inherited_round)
        if self._leasing is not None:
            self._leasing.open(self._value, now)
            self._leasing.reported(self._me, self._leases_in_use(self.epoch, self._value.round + 1))
        self._has_base(now)
        self.invite(now)
        self._consider(now)

    def _end_job(self, parameters: Digest, now: float) -> None:
        """After the last round, have the sites evaluate the result while this one exports it."""
        self.phase = "exporting"
        # Each step of a secure sum begins the phase anew, and would repeat the export.
        if not self._job.patience and not self._job.privacy.secure_sum:
            self._export(parameters, now)
        notice = replace(self._notice(self._value), evaluate=parameters)
        self._evaluation.begin(self._cohort.evaluators(self._value.round), notice, now)

    def _export(self, result: Digest, now: float) -> None:
        """Export these parameters as soon as they are here, if the job publishes a model."""
        self._result, self._chosen_at = result, now
        if self._job.publish and self._has_base(now):
            self._start("export", now)

    def _evaluated(self, now: float) -> None:
        """Handle the end of the evaluation.

        With secure sums, the sites have sent keys instead of metrics. If the keys are too few, the result has no
        metrics.
        """
        keys = self._evaluation.keys() if self._job.privacy.secure_sum else []
        if self.phase == "exporting" and keys and len(keys) >= self._cohort_min:
            _, findings = self._evaluation.combined()
            self.sum.open(self._value, keys, now, is_personal=findings.is_personal)
        else:
            self._finish(now)

    def _finish(self, now: float) -> None:
        """End the job once its result is evaluated and, if it is to be published, exported and checked."""
        final, check = self._evaluation, self._export_check
        if self.phase == "exporting" and final.is_done and self._result is None:
            assert self._value.parameters is not None, "a round was committed"
            self._export(result_of(self._job, self._find_best(), self._value.parameters), now)
        digest, _ = self._exported or (None, 0)
        is_exported = not self._job.publish or digest or self._not_exported_because
        self._waiting_for = final.waiting_for or check.waiting_for
        if self.phase != "exporting" or not final.is_done or not is_exported:
            return
        if digest is not None and not check.is_done:
            if not check.has_begun:
                notice = replace(self._notice(self._value), evaluate=self._result, model=digest)
                check.begin(tuple(final.replies), notice, now)
                self._waiting_for = check.waiting_for
            return
        if self._result is not None and (fallback := fallback_of(check.replies.values(), self._fallback)):
            self._fallback, self._exported = fallback, None
            check.stop()
            self._export(self._result, now)
            return
        is_compared = self._job.publish and has_trained_start(self._job, self._value.cycle.number)
        if is_compared and self._history.opening is None and now < self._chosen_at + OPENING_SOUGHT_S:
            self._waiting_for = "the metrics of the first round"
            self._later("finish", now + RETRY_S)
            return
        served = self._find_served() if digest is not None else None
        if served is not None and served.is_unread and now < self._chosen_at + OPENING_SOUGHT_S:
            self._waiting_for = "the metrics of the served version"
            self._later("finish", now + RETRY_S)
            return
        self._commit_result(self._check_start() if is_compared else None, served, now)

    def _find_served(self) -> ServedVersion | None:
        """Return the version that the model would replace; None if there is none, or the cycle has started from it."""
        job, cycle = self._job, self._value.cycle
        served = self._context.find_served(job)
        if not cycle.versions:
            return served
        starts_elsewhere = job.privacy.secure_sum or job.trees  # see ``find_restart``
        if not (starts_elsewhere and cycle.served_metrics):
            return None
        return replace(served or ServedVersion(), job=job, metrics=cycle.served_metrics, is_unread=False)

    def _find_best(self) -> Evaluation | None:
        """Return the best round, now that the last one is evaluated too."""
        job = self._job
        value = self._value
        assert value.parameters is not None, "a round was committed"
        metrics, _ = self._evaluation.combined()
        return better(value.best, value.round, value.parameters, metrics, job.best, coverage_by=job.coverage_by)

    def _check_start(self) -> ModelCheck:
        job = self._job
        result = Measurement(self._evaluation.combined()[0], self._evaluation.by_site)
        best = self._find_best()
        if job.patience and best is not None and best.round != self._value.round:
            result = replace(measure_base(self._history.content(best.round + 1)), metrics=best.all_metrics)
        if self._value.cycle.versions:  # the cycle has started from a model of this job
            job = replace(job, is_start_altered=False)
        earlier = self._context.metrics_of_start(job) if job.is_start_altered else ()
        return check_start(job, measure_base(self._history.opening), result, earlier, self._metrics_noise)

    def _judge(
        self, result: Evaluation, findings: Findings, start_check: ModelCheck | None, served: ServedVersion | None
    ) -> tuple[str, ModelCheck | None]:
        """Return why the exported model is held back, and its comparison with the served version."""
        job, value, noise = self._job, self._value, self._metrics_noise
        rounds = [
            known.round_metrics
            for known in self._history.rounds.values()
            if known.round > value.cycle.after and known.round_metrics
        ]
        last = Measurement(self._evaluation.combined()[0], self._evaluation.by_site)
        served_check = None if served is None else self._check_served(served, result.all_metrics, start_check)
        held_because = explain_hold(
            job,
            start_check,
            served=served_check,
            learning=check_learning(job, result, noise),
            is_noise=is_only_noise(job, last, rounds, noise),
            loses_names=findings.answers == TENSORS and self._context.serves_named_rows(job),
            loses_rows=not value.cycle.versions and refuses_more_rows(findings.rows, served),
            untrained=explain_untrained(job, value.totals, result.all_metrics),
            is_constant=ignores_input(job, self._reaction, result.all_metrics, noise),
        )
        return held_because, served_check

    def _check_served(self, served: ServedVersion, metrics: Metrics, start: ModelCheck | None) -> ModelCheck | None:
        """None if the check ``start`` has measured that version, and on today's rows."""
        job, earlier = self._job, served.job
        is_start_measured = start is not None and start.result != CheckResult.NOT_MEASURED
        if is_start_measured and earlier is not None and earlier.id == job.start_job:
            return None
        noise = max(self._metrics_noise, self._protections.metrics_noise(earlier or job))
        return check_served(job, served, metrics, noise)

    def _commit_result(self, start_check: ModelCheck | None, served: ServedVersion | None, now: float) -> None:
        """End the job or its cycle, with the exported model unless a check speaks against it."""
        digest, size = self._exported or (None, 0)
        metrics, findings = self._evaluation.combined()
        assert self._value.parameters is not None, "a round was committed"
        last = evaluation(self._value.round, self._value.parameters, metrics)
        result = (self._find_best() if self._job.patience else None) or last
        reason, served_check = self._not_exported_because, None
        if digest is not None:
            findings = replace(findings, answers=self._of_export.answers, rows=self._of_export.rows)
            findings, why = judged(self._export_check.replies.values(), findings)
            held_because, served_check = self._judge(result, findings, start_check, served)
            reason = UNPUBLISHED + why if why else held_because
            if reason:
                digest = None
                size = 0
        by_site = self._evaluations_stored(self._evaluation.by_site)
        change = finish(
            digest,
            size,
            self.epoch,
            self._outbox.operation(),
            metrics,
            reason,
            self._job.best,
            by_site,
            findings,
            coverage_by=self._job.coverage_by,
            start_check=start_check,
            served_check=served_check,
        )
        if self._job.repeat:
            unix_ms = max(0, int(1000 * self._context.unix_s(now)))
            rest = end_cycle(self._job, result.all_metrics, unix_ms, self.epoch, self._outbox.operation())
            change = together(change, rest)
        if named := tuple(blob for blob in (digest, by_site) if blob is not None):
            self._secure(named, change, now)
        else:
            self._commit(change, now)

    def _evaluations_stored(self, found: Mapping[SiteId, Metrics]) -> Digest | None:
        """Store each site's evaluation of the result; None if there is none, or it is too large to read."""
        by_site = sorted(found.items())
        data = pack(SiteEvaluations(self._job.id, tuple(SiteEvaluation(*row) for row in by_site)))
        return self._store(data) if by_site and len(data) <= MESH_BODY_BYTES_MAX else None

    def _store(self, data: bytes) -> Digest:
        """Store a small blob that the next commit names."""
        digest = blob_digest(data)
        self._blob_pins.promise(digest)
        self._outbox.emit(StoreBytes(digest, data), Label(digest, self._job.residency))
        return digest

    def _between_rounds(self, plan: Plan, now: float) -> None:
        """In a region: adopt the newest parameters of the whole job, go on alone, or wait."""
        value, whole = self._value, self._whole_job
        assert whole is not None, "only a region waits between rounds"
        self.phase = "waiting"
        self._cohort.open(now)
        above = None if whole.news is None else whole.news.value
        if plan == "adopt" and whole.news is not None and above is not None and above.parameters:
            self._waiting_for = "the parameters of the whole job"
            if not self._context.is_held(above.parameters):
                whole.fetch(above.parameters, whole.news.sources)
                self._later("adopt", now + FETCH_TIMEOUT_S)
                return
            taken = ParentRound(above.recoveries, above.round, above.parameters, value.round)
            change = adopt_above(taken, self.epoch, self._outbox.operation(), above.totals)
            self._blob_pins.promise(above.parameters)
            self._secure((above.parameters,), change, now)
        elif plan == "alone":
            self._commit(go_on_alone(value.round, self.epoch, self._outbox.operation()), now)
        else:
            self._waiting_for = "the next round of the whole job"
            if value.parameters is not None:
                self._has_base(now)  # the whole job fetches from here what this region has made
            if (at := whole.alone_at(value)) != NEVER:
                self._later("alone", at)

    def whole_job_moved(self, now: float) -> None:
        """Handle news of the whole job; only for a region's aggregator."""
        if self._whole_job is None or self.phase not in ("waiting", "collecting"):
            return
        is_collecting = self.phase == "collecting"
        plan = self._whole_job.plan(self._value, now, is_collecting=is_collecting)
        if not is_collecting or plan == "adopt":
            self.begin(self._value, now)

    def holders_changed(self, value: JobValue, now: float) -> None:
        """Handle a change of the committee, or an extension of the job; the round goes on."""
        self._value = value
        self._replication.look_again(now)

    # --- the parameters that a round starts from -------------------------------------------------
    def _has_base(self, now: float) -> bool:
        """Whether the blobs that the round starts from are here. If not, fetch them: this site may not train."""
        assert self._value.parameters is not None, "a round has parameters to start from"
        missing = [digest for digest in self._base() if not self._context.is_held(digest)]
        if missing and "base" not in self._timers:
            holders = sources(self._register.voters().everyone, self._context.alive(), self._me)
            self._outbox.emit(*(FetchBlob(digest, holders) for digest in missing))
            # ``blob_missing`` brings the next try forward.
            self._timers["base"] = now + FETCH_TIMEOUT_S
        return not missing

    def _base(self) -> tuple[Digest, ...]:
        value, up = self._value, self._value.above
        started = [value.parameters, value.carried]
        if self._result not in started:
            started.append(self._result)
        if up is not None and value.is_waiting:
            started += [up.parameters, up.told]
        return tuple(blob for blob in started if blob is not None)

    def _base_arrived(self, now: float) -> None:
        if not all(self._context.is_held(digest) for digest in self._base()):
            return
        self._timers.pop("base", None)
        if self.phase == "collecting":
            self._consider(now)
        elif self.phase == "exporting" and self._result is not None and self._work is None:
            self._export(self._result, now)

    # --- collecting ------------------------------------------------------------------------------
    def invite(self, now: float) -> None:
        """Invite every living site that may take part and was not invited yet, or a sample of them."""
        if self.phase == "collecting":
            self._cohort.invite(now, partial(self._notify, now))

    def _invite_again(self, now: float) -> None:
        if self.phase == "collecting":
            self._cohort.remind(now, partial(self._notify, now))
            self._look_around(now)

    def volunteered(self, sender: SiteId, now: float) -> Reply:
        """Let a site take part again that has declined."""
        if not self._cohort.volunteered(sender, now, partial(self._notify, now)):
            return mesh_calls.Declined("an invitation is under way; call again")
        if self._leasing is not None and self.phase == "collecting":
            self._leasing.asked(sender)
        self._soon("view", now)
        return mesh_calls.Done()

    def _notify(self, now: float, site: SiteId) -> None:
        begun, value = self._begun, self._value
        lease = None if self._leasing is None else self._leasing.lease_of(site, now)
        if lease is not None:
            lease = replace(lease, late_s=lease.late_s + head_start_s(self._job, site, self._history.last(value)))
        if site == self._me:
            self._sampled(value.round + 1, now)
            if lease is not None:
                self._leased(lease, self.epoch, now)
            return

        def answered(reply: Reply | None, now: float) -> None:
            if begun == self._begun:
                if self._leasing is not None and isinstance(reply, NoticeReply) and site in self.entries:
                    self._leasing.reported(site, reply.leases)
                self._cohort.answered(site, reply)
                self._soon("consider", now)

        peers = self._cohort.peers(site) if self._is_worth_sharing else (self._me,)
        notice = replace(self._notice(value), peers=peers, lease=lease)
        self._outbox.ask(site, notice, INVITE_TIMEOUT_S, answered)

    def _notice(self, value: JobValue) -> Notice:
        roster = value.roster or CommitteeRoster(0, (), ())
        return Notice(
            self._job.id, value.epoch, value.round, self._me, roster.generation, roster.members, roster.others
        )

    def collect(self, sender: SiteId, offer: Offer, now: float) -> OfferReply:
        """Note an update and fetch it; the reply ``collected`` promises nothing."""
        is_open = self.phase == "collecting"
        reply = self._cohort.collect(sender, offer, self._value, now, is_open=is_open)
        if is_open and offer.parts and self._job.is_split:
            self._later("parts", now + FETCH_EARLY_AFTER_S)
        self._soon("consider", now)
        return reply

    def _fetch_parts_early(self, now: float) -> None:
        status, value = self._cohort.status(), self._value
        if self.phase == "collecting" and status.fetched and value.parameters is not None:
            offered, expected = self._cohort.list_updates(status.fetched), len(status.fetched) + len(status.open)
            self._range_coordinator.fetch_early(value.round + 1, self.epoch, value.parameters, offered, expected, now)

    def withdrawn(self, sender: SiteId, message: mesh_calls.Withdraw, now: float) -> None:
        """Note that the site will have no update for this round."""
        is_counted = any(update.site == sender for update in self._counted)
        if message.round != self._value.round + 1 or is_counted:
            return
        if message.is_of_region:
            self._cohort.region_withdrawn(sender, message.reason)
        else:
            self._cohort.withdrawn(sender, message.reason, is_final=message.is_final, data=message.data)
        self._soon("consider", now)

    def shard_sizes_read(self, event: ShardSizesRead, now: float) -> None:
        """Begin to lease the samples of the job's shared dataset."""
        if self._leasing is not None:
            self._leasing.sizes_read(event, now)
            self._consider(now)

    def round_read(self, now: float) -> None:
        """Go on if the leases have waited for the record of the last round."""
        if self._leasing is not None and self._leasing.waiting_for and self.phase == "collecting":
            self._later("consider", now)

    def blob_arrived(self, digest: Digest, now: float) -> None:
        """Handle the arrival of an update or of the parameters."""
        self._range_coordinator.blob_arrived(digest, now)
        self.sum.blob_arrived(digest, now)
        if self.phase == "waiting":
            self.whole_job_moved(now)
            return
        self._cohort.blob_arrived(digest, now)
        if digest in self._base():
            self._base_arrived(now)
        else:
            self._soon("consider", now)

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Fetch the blob again after a growing pause."""
        self._range_coordinator.blob_missing(digest, now)
        self.sum.blob_missing(digest, now)
        if digest in self._base() or self.phase == "waiting":
            for timer in self._timers.keys() & {"base", "adopt"}:
                self._timers[timer] = now + RETRY_S
        is_best = digest == self._result and digest != self._value.parameters
        if is_best and self.phase == "exporting" and now - self._chosen_at > BEST_SOUGHT_S:
            why = "no living site has the parameters of the best round"
            self._not_exported_because = not_published(self._job.id, why)
            self._finish(now)
        self._cohort.blob_missing(digest, now)
        self._consider(now)

    def view_changed(self, now: float) -> None:
        """Handle a change of the set of living sites."""
        self._range_coordinator.view_changed(now)
        self._range_coordinator.drop_offline(now)
        self.sum.view_changed(now)
        self._soon("view", now)
        self._replication.look_again(now)

    def _look_around(self, now: float) -> None:
        """Invite the sites that have appeared, and stop waiting for the sites that have gone."""
        if self.phase == "collecting":
            self._cohort.drop_offline(now)
            self.invite(now)
            self._consider(now)

    def _soon(self, timer: Timer, now: float) -> None:
        """Do the timer's work for an open round: at once, or for a large one together with that of other events."""
        if self.phase != "collecting":
            return
        if len(self.entries) <= LEFT_LOOKED_AT:
            self._on_timer(timer, now)
        else:
            self._later(timer, now + LOOK_PER_SITE_S * len(self.entries))

    def _consider(self, now: float) -> None:
        """Start to average once the round waits for no more updates."""
        if self.phase != "collecting":
            return
        self._cohort.compare_data(self._value.round + 1)
        self._cohort.drop_unusable_keys()
        self._cohort.fill_seats(now, partial(self._notify, now))
        self._timers.pop("consider", None)
        self._timers.pop("invite", None)
        if self._lease_samples(now):
            self._close_if_ready(now)

    def _close_if_ready(self, now: float) -> None:
        status = self._cohort.status()
        if (here := len(status.fetched)) < (least := self._updates_needed()):
            have = f"{here} of at least {least} updates"
            self._waiting_for = f"at least {least} updates (sites_min), {here} here so far"
            if all(entry.state == "out" for entry in self.entries.values()):
                self._waiting_for += "; no site takes part yet: atoll job show says why"
            self._timers["invite"] = now + INVITE_TIMEOUT_S
            self._fail_if_hopeless(have, least, now)
            return
        self.gave_up_because = ""
        is_waiting = status.open and self._is_worth_waiting(status, now)
        if is_waiting or (self._job.is_masked and self._lacks_sites_for_sum(status.fetched, now)):
            return
        if not self._has_base(now):
            self._waiting_for = "the parameters of the round"
            return
        if not self._register.lease.is_held(now):
            self._waiting_for = "the committee, which must confirm that this site still aggregates"
            self._read_again(now)
            return
        if self._cohort.refuse(self._cohort.differently_cut(status.fetched), "it is cut into another number of parts"):
            self._consider(now)
            return
        self._cohort.closed(status, now)
        self.left_out = self._cohort.left_out(status.fetched, now)
        self._average(status.fetched, now)

    def _lease_samples(self, now: float) -> bool:
        """Give samples of a shared dataset to the sites that lack some; False while no update can be checked."""
        if self._leasing is None:
            return True
        self._leasing.hand_out(now)
        self._leasing.tell(now, partial(self._notify, now))
        self._waiting_for = self._leasing.waiting_for
        return not self._waiting_for

    def _updates_needed(self) -> int:
        return self._job.sites_min if self._leasing is None else self._leasing.updates_needed()

    def _lacks_sites_for_sum(self, sites: tuple[SiteId, ...], now: float) -> bool:
        """Whether the sites would refuse this cohort, because it leaves out too many sites that take part."""
        base, round_ = self._value.parameters, self._value.round + 1
        cohort = sum_order(self._job, round_, sites)[:SUM_SITES_MAX]
        here = len(cohort)
        assert base is not None, "a round has parameters to start from"
        least = self.sum.survivors_min(cohort, round_, base, now)
        if least is not None and least > here:
            self._cohort.give_seats_back(self.sum.passed_over(), now, partial(self._notify, now))
            why = "a secure aggregation holds most of the sites that take part"
            self._waiting_for = f"at least {least} updates ({why}), {here} here so far"
            self._timers["invite"] = now + INVITE_TIMEOUT_S
            self._fail_if_hopeless(f"{here} of at least {least} updates ({why})", least, now)
        return least is None or least > here

    def _is_worth_waiting(self, status: CohortStatus, now: float) -> bool:
        """Whether to wait for more updates; sites that train on most of the data get all the time they need."""
        self._waiting_for = f"{len(status.open)} more site{'s' * (len(status.open) != 1)}"
        again_at = status.close_at
        if not self._job.staleness_max:  # otherwise late updates count in a later round
            ask_at = status.close_at - link_limit_s(ASK_BEFORE_S, status.link_s, DIRECT_ROUND_TRIPS)
            if now < ask_at:
                again_at = ask_at
            else:
                for site in self._cohort.training_progress.to_ask(status.open, now):
                    self._ask_for_progress(site)
            if now >= status.close_at and self._cohort.awaits_transfers(status, now):
                self._waiting_for += ", whose files are still on their way"
                again_at = now + TRANSFERS_LOOK_S
            elif now >= status.close_at and self._cohort.have_most_data(status, now):
                self._waiting_for += ", which still train on most of the data"
                again_at = now + ASK_EVERY_S
            elif now >= status.close_at and self._cohort.awaits_slower_sites(status, now):
                self._waiting_for += ", which still train"
                again_at = now + ASK_EVERY_S
        again_at = min(again_at, self._cohort.waits_until(status, self._history.last(self._value)))
        if now < again_at:
            self._timers["consider"] = again_at
        return now < again_at

    def advanced(self, event: Advanced, now: float) -> None:
        """Note the progress of this site's own trainer."""
        if event.round == self._value.round + 1:
            self._cohort.training_progress.reported(self._me, event.samples, event.done, now)

    def report(self) -> mesh_calls.CohortReport:
        """The participants of the open round, for operators at other sites; those with trouble come first."""
        entries = sorted(self.entries.values(), key=lambda member: _WORST_FIRST.index(member.state))
        return mesh_calls.CohortReport(
            tuple(
                mesh_calls.CohortReportEntry(entry.site, entry.state, entry.reason[:400], entry.region)
                for entry in entries[: mesh_calls.COHORT_TOLD_MAX]
            ),
            self.waiting_for[:400],
        )

    def _ask_for_progress(self, site: SiteId) -> None:
        begun = self._begun

        def answered(reply: Reply | None, now: float) -> None:
            if begun != self._begun or not isinstance(reply, NoticeReply):
                return
            if reply.is_downloading:
                self._cohort.downloads(site, now)
            if reply.samples:
                self._cohort.training_progress.reported(site, reply.samples, reply.done, now)

        if site != self._me and site in self._context.alive():  # regions answer otherwise
            self._outbox.ask(site, self._notice(self._value), INVITE_TIMEOUT_S, answered)

    def _fail_if_hopeless(self, have: str, least: int, now: float) -> None:
        context, entries = self._context, self.entries.values()
        if is_only_held_up(entries, least):
            self._stalled_round.reset()
            self.gave_up_because = ""
            return
        if self._drawn != self._cohort.drawn:  # the next sites may do better
            self._drawn = self._cohort.drawn
            self._stalled_round.reset()
        # Looking for members that are away goes through all, and matters only once a site has given up.
        is_away = any(entry.has_given_up for entry in entries) and context.is_anyone_away()
        is_held_up = any(entry.is_held_up for entry in entries)
        is_away = is_away or is_held_up  # that site may come back too
        # Updates that have cost budget are worth a wait.
        outlasts = self._job.repeat and (is_held_up or (is_away and self._job.privacy.epsilon))
        why = self._stalled_round.hopeless_because(entries, context.alive(), now, is_anyone_away=is_away)
        if self._whole_job is not None:
            self.gave_up_because = why
        elif why and not outlasts:
            self._fail_cycle(f"round {self._value.round + 1} has {have}: {why}", now)

    def _read_again(self, now: float) -> None:
        """Read the register: this process may have stood still while another site claimed the next epoch."""
        if self._is_reading:
            return
        self._is_reading, begun = True, self._begun

        def read(outcome: Outcome, at: float) -> None:
            self._is_reading = False
            if isinstance(outcome, Committed) and outcome.value is not None:
                self._adopt(outcome.value, at)
            if begun == self._begun:
                self._later("consider", at + RETRY_S)

        self._register.read(now, read)

    # --- work ------------------------------------------------------------------------------------
    def _average(self, sites: tuple[SiteId, ...], now: float) -> None:
        self._waiting_for = ""
        if self._job.is_masked:
            offered = self._cohort.list_updates(sites)
            keys = [update.offer.key for update in offered if update.offer.key is not None]
            data = self._cohort.data_check(self._value.round + 1, offered)
            self.sum.open(self._value, keys, now, self.left_out, data)
            return
        self._counted = self._all_counted = self._cohort.list_updates(sites)
        if self._job.evaluate_only:
            assert self._value.parameters is not None, "a round has parameters to start from"
            self._secure_round(self._value.parameters, None, self._outbox.operation(), now)
            return
        is_remote = any(self.entries[site].is_remote for site in sites)
        self._first_work = "sum ranges" if is_remote else "aggregate"
        self._start(self._first_work, now)

    def _start(self, work: Work, now: float) -> None:
        """Start a piece of work, for the first time or again."""
        self._work = work
        value, round_ = self._value, self._value.round + 1
        if work == "sum ranges":  # ``_ranges_ended`` goes on
            self.phase, self._token = "averaging", -1
            assert value.parameters is not None, "a round has parameters to start from"
            self._range_coordinator.begin(
                round_, self.epoch, value.parameters, self._counted, now, is_alone=self._is_alone
            )
            self._waiting_for = self._range_coordinator.waiting_for
            self._outbox.emit(Progressed())
            return
        self._token = token = self._outbox.number()
        effect: Initialise | Aggregate | Join | ApplyResult | Export
        if work == "initialise":
            self.phase, effect = "initialising", Initialise(token, self._job)
        else:
            assert value.parameters is not None, "only the first work has none"
            match work:
                case "aggregate":
                    self.phase = "averaging"
                    summands = tuple(update.summand() for update in self._counted)
                    effect = Aggregate(token, self._job, round_, value.parameters, summands, value.carried)
                case "join ranges" if groups := self._summed.groups:
                    self.phase = "averaging"
                    effect = Aggregate(token, self._job, round_, value.parameters, groups, value.carried)
                case "join ranges":
                    self.phase = "averaging"
                    effect = Join(token, self._job, round_, value.parameters, self._summed.ranges, value.carried)
                case "apply":
                    assert self._small_result is not None, "made by ``_apply``"
                    self.phase, ranges = "averaging", tuple(part.digest for part in self._small_result.ranges)
                    effect = ApplyResult(token, self._job, round_, value.parameters, ranges, value.carried)
                case "export":
                    assert self._result is not None, "chosen by ``_export``"
                    self.phase, columns = "exporting", self._cohort.columns(value.round)
                    effect = Export(token, self._job, self._result, columns, self._fallback)
        self._outbox.emit(effect, Progressed())

    def _ranges_ended(self, ended: RangesEnded, now: float) -> None:
        """Join the ranges of the mean, or make them again."""
        self._waiting_for = ""
        if ended.ranges and makes_result_ranges(self._job):
            self._apply(tuple(map(ResultRange, ended.ranges, ended.owners)), now)
        elif ended.ranges:
            self._summed = ended
            self._start("join ranges", now)
        elif ended.missing or ended.spoiled:
            self._cohort.unreachable(ended.missing, now)
            self._cohort.refuse(ended.spoiled, ended.reason)
            self.phase, self._counted = "collecting", ()
            self._later("consider", now + RETRY_S)
        else:
            self._failed(ended.reason, now)

    def _apply(self, ranges: tuple[ResultRange, ...], now: float) -> None:
        """Compute the parameters from a small result. The round's sites and the committee do so at the same time."""
        value, alive = self._value, self._context.alive()
        assert value.parameters is not None, "a round has parameters to start from"
        self._small_result = RoundResult(value.round + 1, value.parameters, value.carried, ranges)
        self._outbox.emit(*(Label(part.digest, self._job.residency) for part in ranges))
        notice = replace(self._notice(value), result=self._small_result)
        taking_part = {entry.site for entry in self.entries.values() if entry.state != "out"}
        for site in sorted(taking_part.union(self._register.voters().everyone) - {self._me}):
            if site in alive:
                self._outbox.ask(site, notice, INVITE_TIMEOUT_S, lambda _reply, _now: None)
        self._start("apply", now)

    def work_done(
        self,
        token: int,
        digest: Digest,
        size: int,
        now: float,
        carried: Digest | None = None,
        outliers: tuple[Digest, ...] = (),
        of_export: Findings = NO_FINDINGS,
        reaction: str = "",
    ) -> bool:
        """Replicate a result, then commit it; return False if it is not wanted."""
        if token != self._token:
            return self.sum.work_done(token, digest, now)
        is_small_result = self._job.has_small_results and self._work in ("aggregate", "join ranges")
        self._token, self._failures = -1, 0
        self._is_worth_sharing = size > (SHARED_CHUNKS_MIN - 1) * CHUNK_BYTES
        operation = self._outbox.operation()
        self._blob_pins.made(digest)
        self._outbox.emit(Label(digest, self._job.residency, self.phase == "initialising"))
        if self.phase == "initialising":
            self._completed_at = {self._value.round: now}
            self._secure((digest,), initialise(digest, self.epoch, operation), now)
        elif self.phase == "exporting":
            self._exported, self._of_export = (digest, size), of_export
            self._reaction = reaction
            self._finish(now)
        elif self._work == "apply" and self._small_result is not None:
            self._small_result = replace(self._small_result, parameters=digest, state=carried)
            self._proposed(self._me, self._small_result)
            self._secure_round(digest, carried, operation, now)
        elif self.phase == "averaging":
            self._counted = tuple(
                replace(update, is_outlier=update.offer.update in outliers) for update in self._counted
            )
            if is_small_result:
                self._apply((ResultRange(digest, self._me),), now)
            else:
                self._secure_round(digest, carried, operation, now)
        return True

    def _secure_round(
        self, parameters: Digest, carried: Digest | None, operation: bytes, now: float, summed: SumOutcome | None = None
    ) -> None:
        value, round_ = self._value, self._value.round + 1
        assert value.parameters is not None
        if carried is not None:
            self._blob_pins.made(carried)
            self._outbox.emit(Label(carried, self._job.residency))
        content = replace(self._round_contributions(parameters, carried, now), took_ms=self._time_round(now))
        if summed is not None:
            content = replace(
                content,
                entries=summed.entries,
                left_out=summed.left_out,
                pooled=summed.metrics,
                counts=summed.counts if self._whole_job else None,
                data=summed.record.data,
            )
        samples = CountedSamples()
        if self._leasing is not None:
            samples = self._leasing.count((span for entry in content.entries for span in entry.spans), value)
        totals = replace(totals_after(value.totals, content.entries, self._job.round_steps), passes=samples.passes)
        content = replace(content, totals=totals, ledger=samples.ledger, result=self._small_result)
        metrics = self._competing_metrics(content)
        is_stalled = has_stalled(self._job, value.best, value.round, metrics)
        is_last = is_stalled or samples.is_complete
        rounds = round_ if is_last else value.cycle.after + length_of(self._job, value).rounds
        goes_on = not value.cycle.is_last(self._job)
        kept = carried if round_ < rounds or goes_on else None  # no round follows the last
        whole = replace(content, carried=kept)
        digest, content = self._store_contributions(whole)
        self._made = (digest, content)
        change = commit_round(
            round_,
            parameters,
            digest,
            self.epoch,
            operation,
            rounds=rounds,
            has_end=self._whole_job is None,
            base=value.parameters,
            carried=kept,
            samples=max(1, sum(entry.samples for entry in content.entries)),
            metrics=metrics,
            best_by=self._job.best,
            coverage_by=self._job.coverage_by,
            may_fall_back=bool(self._job.repeat) and not self._job.trees,  # which fall back to their last forest
            totals=totals,
            work=summed_work([entry.work for entry in content.entries]),
        )
        change = unless_extended(change, value.extension)
        self._if_extended = value.extension, partial(self._secure_round, parameters, carried, summed=summed)
        by_site = None
        if self._job.evaluate_only:  # the sites have evaluated the result already
            metrics, findings, of_sites = of_only_round(self._job, whole)
            by_site = self._evaluations_stored(of_sites)
            end = finish(None, 0, self.epoch, self._outbox.operation(), metrics, "", self._job.best, by_site, findings)
            change = together(change, end)
        named = tuple(blob for blob in (parameters, digest, kept, by_site) if blob is not None)
        self._secure(named, change, now, self._small_result)

    def _time_round(self, now: float) -> int:
        """Note that the open round is complete, and return ``Contributions.took_ms``."""
        before = self._value.round
        began_at = self._completed_at.get(before)
        self._completed_at = {before + 1: now}
        if began_at is None:
            return 0
        self._completed_at[before] = began_at  # the commit may fail
        return max(1, round(1000 * (now - began_at)))

    def _round_contributions(self, parameters: Digest, carried: Digest | None, now: float) -> Contributions:
        """Return the record of who has contributed what to the open round."""
        value, round_ = self._value, self._value.round + 1
        assert value.parameters is not None
        pool = self._cohort.pool
        own_metrics = [(update, pool.put(update.site, update.offer.counts)) for update in self._counted]
        punctual = {update.site: update.offer for update in self._counted if not update.late_by}
        counts = pooled_counts(pool, punctual)
        pooled = metrics_from(counts)
        return Contributions(
            self._job.id,
            round_,
            self.epoch,
            self._me,
            value.parameters,
            parameters,
            tuple(update.contribution(found if pooled else ()) for update, found in own_metrics),
            value.contributions,
            carried,
            value.above.round + 1 if value.above is not None and not value.alone else 0,
            self.left_out,
            pooled,
            counts if self._whole_job else None,
            self._cohort.data_check(round_, self._counted),
            self._is_fresh,
            max(0, int(1000 * self._context.unix_s(now))),
        )

    def _competing_metrics(self, content: Contributions) -> Metrics:
        """Return the metrics with which the round competes to be the best one."""
        # A cycle does not compete with the result of the one before it.
        if self._whole_job or self._value.round == self._value.cycle.after:
            return ()
        metrics = metrics_of_round(content).metrics
        if metrics and self._job.coverage_by == "sites" and not self._job.regions:
            sites = sum(not entry.round for entry in content.entries)
            metrics += (("sites", float(sites)),)
        return metrics

    def _store_contributions(self, content: Contributions) -> tuple[Digest, Contributions]:
        """Store the record, if need be without each site's metrics; returns its digest and what was stored."""
        data = pack(content)
        if len(data) > MESH_BODY_BYTES_MAX:  # no site could read it: many sites, many metrics
            entries = tuple(replace(entry, metrics=(), built_in=()) for entry in content.entries)
            content = replace(content, entries=entries)
            data = pack(content)
        return self._store(data), content

    def work_failed(self, token: int, reason: str, culprits: tuple[Digest, ...], now: float, cause: Cause = "") -> None:
        """Average again without the updates that made the work fail; if none did, try again, then resign."""
        if token != self._token:
            self.sum.work_failed(token, reason, culprits, now)
            return
        self._token = -1
        bad = {update.offer.update for update in self._counted if update.offer.update in culprits}
        if self.phase == "averaging" and self._cohort.refuse(bad, reason):
            self.phase, self._counted = "collecting", ()
            self._consider(now)
            return
        if self._work in ("join ranges", "apply") and self._first_work == "sum ranges" and not self._is_alone:
            self._is_alone = True  # some site made a range that does not fit
            self._start("sum ranges", now)
            return
        if reason == NO_EXAMPLE_HERE:  # the site may have data, and keep them from this job
            reason = self._context.refusal(self._job) or reason
        self._failed(reason, now, cause)

    def _failed(self, reason: str, now: float, cause: Cause = "") -> None:
        """Try the work again after a growing pause; then leave it to another site for a while."""
        is_unable = bool(cause) and self.phase == "initialising"
        is_final = is_unable or cause == "code"
        self._failures = FAILURES_MAX if is_final else self._failures + 1
        if self._failures < FAILURES_MAX:
            self._later("work", now + Backoff(RETRY_S).pause_s(self._failures))
            return
        if self.phase == "exporting" and reason not in PASSING:
            self._not_exported_because = not_published(self._job.id, reason)
            self._finish(now)
            return
        is_last_try = self.epoch >= FAILED_EPOCHS_MAX or self._resignations >= FAILURES_MAX
        # If this site is unable, the other sites decide whether the job fails.
        if self.phase == "initialising" and is_last_try and not is_unable and reason not in PASSING:
            self._fail_cycle(f"initialisation: {reason}", now)
            return
        tasks = {"initialising": "make the first parameters", "exporting": "export the model"}
        task = tasks.get(self.phase, "average the round")
        self.phase = "resigned"
        self._waiting_for = f"another site, because this one could not {task}: {reason}"[:400]
        self._resignations += 1
        self._later("work", now + RESIGNED_S)
        self._outbox.emit(Progressed())
        if is_unable:
            self._successor_search.begin(self.epoch, reason, now, is_of_code=cause == "code")

    def _no_successor(self, why: str, now: float) -> None:
        """Fail the job or its cycle: no site can begin it."""
        if self.phase == "resigned":
            self._fail_cycle(why, now)

    def _work_again(self, now: float) -> None:
        assert self._work is not None, "only work that has failed is repeated"
        if self._failures >= FAILURES_MAX:
            self._failures, self._waiting_for = 0, ""
            # No update is known to be at fault: leave out one after the other.
            every = self._all_counted
            if self._counted and len(every) > max(1, self._job.sites_min):
                one = (self._resignations - 1) % len(every)
                self._counted = every[:one] + every[one + 1 :]
                if self._work in ("join ranges", "apply"):
                    self._work = self._first_work  # the ranges are those of the former list
        self._start(self._work, now)

    # --- secure sums (``SumListener``) -----------------------------------------------------------
    def participants_counted(self, now: float) -> None:
        """Decide again whether the round has enough sites."""
        self._consider(now)

    def sum_advanced(self, blobs: tuple[Digest, ...], change: Change, now: float) -> None:
        """Commit the next step of the sum; ``begin`` goes on from it."""
        self._waiting_for = ""
        self._secure(blobs, change, now)

    def sum_ended(self, outcome: SumOutcome, now: float) -> None:
        """Commit the round, or go on with the final metrics."""
        value, result = self._value, outcome.result
        assert value.parameters is not None, "a sum has parameters to start from"
        self.sum.stop()
        if value.state == "exporting":
            self.phase = "exporting"
            self._evaluation.summed(outcome)
            self._finish(now)
        elif result is None or result.parameters is None:
            self._secure_round(value.parameters, value.carried, self._outbox.operation(), now, outcome)
        else:
            self._is_worth_sharing = result.bytes > (SHARED_CHUNKS_MIN - 1) * CHUNK_BYTES
            self._blob_pins.made(result.parameters)
            self._outbox.emit(Label(result.parameters, self._job.residency))
            self._secure_round(result.parameters, result.carried, self._outbox.operation(), now, outcome)

    def sum_stalled(self, stall: Stall, now: float) -> None:
        """Commit an empty round, since its sites join no second cohort; else wait, or fail the job or its cycle.

        Once survivors are named, some aggregator may have opened their sum, and the difference to a new one from the
        same parameters would be the updates of the missing sites. Many empty rounds in a row are no accident.
        """
        value = self._value
        # A job of empty rounds would publish its first parameters as a result.
        most = min(EMPTY_SAMPLED_ROUNDS_MAX if self._job.sites_per_round else 1, self._job.rounds - 1)
        earlier = (self._history.content(value.round - back) for back in range(most))
        is_accident = any(contributions is None or contributions.entries for contributions in earlier)
        if value.state == "exporting" or (is_accident and stall.is_unopened and not stall.is_repeated):
            self.sum_ended(stall.given_up, now)
        elif stall.is_hopeless and self._whole_job is None:
            self._give_up_sum(stall, now)
        elif stall.is_hopeless:
            self.gave_up_because = stall.reason

    def _give_up_sum(self, stall: Stall, now: float) -> None:
        """Fail the cycle, or else the job: no cycle may follow from parameters whose sum may have been opened."""
        reason = f"round {self._value.round + 1}: {stall.reason}"
        if self._job.repeat and stall.is_unopened and not stall.is_repeated:
            self.sum.stop()
            self._fail_cycle(reason, now, stall.given_up.left_out)
        else:
            self._fail_job(reason, now)

    # --- securing and committing -----------------------------------------------------------------
    def _secure(self, blobs: tuple[Digest, ...], then: Change, now: float, result: RoundResult | None = None) -> None:
        """Have a majority of the committee keep the blobs before the register names them; ``result``: see ``Keep``."""
        self.phase, self._change = "securing", then
        self._replication.begin(blobs, now, result)

    def _secured(self, now: float) -> None:
        if self.phase == "securing" and self._change is not None:
            self._commit(self._change, now, keepers=self._register.roster.generation)

    def _commit(self, change: Change, now: float, *, keepers: int | None = None) -> None:
        """Drop work that is under way, and change the register; ``keepers`` as in ``_keepers``."""
        self._token = -1
        self._range_coordinator.stop()
        self.sum.stop()
        self._timers.pop("work", None)
        self.phase, self._change, self._keepers, self._stuck_since = ("committing", change, keepers, now)
        self._propose(now, is_retry=False)

    def _fail_job(self, reason: str, now: float) -> None:
        self._if_extended = None
        self._commit(fail(reason, self.epoch, self._outbox.operation()), now)

    def _fail_cycle(self, reason: str, now: float, left_out: tuple[LeftOut, ...] = ()) -> None:
        """Let a standing job rest, without what the cycle has learned; any other job fails.

        ``left_out``: the sites of a secure sum that is given up.
        """
        job, value, cycle = self._job, self._value, self._value.cycle
        if not job.repeat:
            self._fail_job(reason, now)
            return
        unix_ms = max(0, int(1000 * self._context.unix_s(now)))
        failed = partial(fail_cycle, job, value, reason, unix_ms, self._outbox.operation())
        if (base := value.parameters) is None:
            self._commit(failed(None), now)
            return
        empty = Contributions(job.id, value.round + 1, self.epoch, self._me, base, base, (), value.contributions)
        left_out = left_out or self._cohort.left_out((), now)
        empty = replace(empty, carried=value.carried, left_out=left_out, is_fresh=self._is_fresh, at_ms=unix_ms)
        if last := self._history.content(value.round):
            empty = replace(empty, data=last.data)
        restored = []
        # If even first rounds keep failing, the cycle before may have spoiled the parameters.
        is_suspect = job.trees or value.round > cycle.after or cycle.failed_in_row
        # A site joins only one secure sum from the same parameters.
        if is_suspect and not job.privacy.secure_sum and cycle.fallback and self._context.is_held(cycle.fallback):
            empty, restored = replace(empty, parameters=cycle.fallback, carried=None), [cycle.fallback]
            self._outbox.emit(Label(cycle.fallback, job.residency))
        self._made = (digest := self._store(pack(empty)), empty)
        self._secure((digest, *restored), failed(empty), now)

    def _propose(self, now: float, *, is_retry: bool) -> None:
        change, keepers = self._change, self._keepers
        assert change is not None, "set by ``_commit``"
        begun, made, if_extended = self._begun, self._made, self._if_extended

        def settled(outcome: Outcome, at: float) -> None:
            if isinstance(outcome, Committed) and outcome.value is not None:
                if outcome.is_ours and made is not None:
                    self._history.record(*made, at)
                self._adopt(outcome.value, at)
                if begun != self._begun:
                    return
                if if_extended is not None and if_extended[0] != self._value.extension:
                    if_extended[1](self._outbox.operation(), at)  # the round may no longer be the last
                elif keepers not in (None, self._register.roster.generation):  # at the new committee
                    self._secure(self._replication.blobs, change, at, self._replication.result)
                else:  # refused, though the register has not moved
                    self._later("begin", at + RETRY_MAX_S)
            elif begun == self._begun:  # outcome unknown: repeat the same operation
                self._later("commit", at + RETRY_S)

        fenced = change if keepers is None else under(change, keepers)
        self._register.change(fenced, now, settled, is_retry=is_retry)

    def announce(self, value: JobValue) -> None:
        """Tell all participants when training is over; ``invite`` tells them of the next round."""
        if value.state == "running":
            return
        for entry in self.entries.values():
            if entry.site != self._me and entry.state != "out":
                self._outbox.ask(entry.site, self._notice(value), INVITE_TIMEOUT_S, lambda _reply, _now: None)

    def resigned_because(self, now: float) -> str:
        """Why another site should take over; empty while all goes well."""
        if self.phase == "resigned":
            return self._waiting_for
        if not self._context.may_run(self._job):
            return "the job's code may not run here any more, and the export needs it"
        if self.phase in ("securing", "committing"):
            link_s = max(map(self._context.link_s, self._register.voters().everyone), default=0.0)
            since = self._replication.progressed_at if self.phase == "securing" else self._stuck_since
            # A member whose range was at a site that has died gets no data until that fetch has timed out.
            stuck_s = 2 * STUCK_S if self.phase == "securing" and makes_result_ranges(self._job) else STUCK_S
            if now - since > link_limit_s(stuck_s, link_s, TRANSFER_ROUND_TRIPS):
                return "a majority of the committee has not responded for a while"
        if self.phase == "summing":
            return self.sum.resigned_because(now, OUT_OF_REACH_S)
        if self.phase == "collecting" and now - self._cohort.opened_at > OUT_OF_REACH_S:
            missing = self._updates_needed() - len(self._cohort.status().fetched)
            is_needed = missing > self._cohort.at_work()  # of many sites, some are always out of reach
            if is_needed and (beyond := self._cohort.out_of_reach()):
                return f"{missing} more updates are needed, and {len(beyond)} living sites are out of reach"
        return ""

    # --- time ------------------------------------------------------------------------------------
    def _later(self, timer: Timer, at: float) -> None:
        self._timers[timer] = min(at, self._timers.get(timer, NEVER))

    def woke(self, now: float) -> None:
        """Do what is due."""
        self._cohort.woke(now, is_open=self.phase == "collecting")
        self._range_coordinator.woke(now)
        self.sum.woke(now)
        self._replication.woke(now)
        self._evaluation.woke(now)
        self._export_check.woke(now)
        self._successor_search.woke(now)
        self._row_poll.woke(now)
        if self._leasing is not None and self._leasing.woke(now):
            self._consider(now)
        for timer, at in list(self._timers.items()):
            if now >= at and self._timers.get(timer) == at:
                del self._timers[timer]
                self._on_timer(timer, now)

    def _on_timer(self, timer: Timer, now: float) -> None:  # noqa: C901 - one case a timer
        match timer:
            case "invite":
                self._invite_again(now)
            case "view":
                self._look_around(now)
            case "consider":
                self._consider(now)
            case "parts":
                self._fetch_parts_early(now)
            case "base":
                if self._has_base(now):
                    self._base_arrived(now)
            case "adopt" | "alone":
                self.whole_job_moved(now)
            case "work":
                self._work_again(now)
            case "begin":
                self.begin(self._value, now)
            case "commit":
                self._propose(now, is_retry=True)
            case "finish":
                self._finish(now)
            case "date":
                self._check_dates(now)

    def wake_at(self) -> float:
        """When something is due next."""
        return min(
            self._cohort.wake_at(),
            self._range_coordinator.wake_at(),
            self._replication.wake_at(),
            self._evaluation.wake_at(),
            self._export_check.wake_at(),
            self._successor_search.wake_at(),
            self._row_poll.wake_at(),
            self.sum.wake_at(),
            NEVER if self._leasing is None else self._leasing.wake_at(),
            *self._timers.values(),
        )


def not_published(job: JobId, reason: str) -> str:
    """Why a finished job has published no model, and what to do about it."""
    return (
        f"{UNPUBLISHED}{reason[:REASON_CHARS_MAX]}; its parameters are kept: atoll job result {job}"
        " writes them and exports the model again, atoll model push publishes it"
    )
