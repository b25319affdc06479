"""What a job's register holds, and the only ways in which it may change.

Rule: a change is a pure function of the present value, so it can be tried again on whatever the
register turns out to hold. Each checks the epoch it was made for (the fencing token): an aggregator
that was replaced can compute what it likes, its change is refused.

A value moves only forward: ``progress`` is a total order along any register's history.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache
from itertools import accumulate
from math import inf, isclose, sqrt
from sys import float_info
from typing import Annotated, Final, Literal

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.logic.bundles.answer_checks import AnswerForm, CheckedRows
from agent.logic.distribution.manifest import build, digest_of, encode
from agent.logic.election.committee_reconfiguration import GENERATION_JUMP, CommitteeRoster, Members, released, replaced
from agent.logic.election.proposer import Refusal
from agent.wire.catalog_documents import NO_EXTENSION, ROUNDS_MAX, SUM_SITES_MAX, BlobDigest, Job, JobLength
from agent.wire.data_report import DataCheck
from agent.wire.limits import CHUNK_BYTES
from agent.wire.membership_records import Counter, Name, Site
from agent.wire.mesh_calls import JobName, MetricCounts
from agent.wire.mesh_calls import Metrics as SentMetrics
from agent.wire.messagepack_codec import AtMost, omitted, pack, unpack
from agent.wire.round_results import RoundResult
from agent.wire.training_work import NO_WORK, Spans, Work, WorkTotals

OPERATIONS_KEPT = 8
"""Operation ids kept: enough to recognise one's own change after an unknown outcome, as a proposer has one under
way."""

SKILL_LEAST = 0.05
"""Lowest Cohen's kappa of a model that has learned something: 0 for guesses, 1 for a model that is always right."""

EPOCH_JUMP = 2**20
"""Added to the epoch after the loss of a majority, so that it is above all that the lost members may decide."""
ONE_FIELD = b"\x91"
"""The first byte of a MessagePack array with one element."""
TWO_FIELDS = b"\x92"

Operation = Annotated[bytes, AtMost(48)]
Metrics = tuple[tuple[str, float], ...]
State = Literal["running", "exporting", "resting", "finished", "failed"]
ENDED: Final[tuple[State, ...]] = ("finished", "failed")
_RANK: dict[str, int] = {"running": 0, "exporting": 1, "resting": 2, "finished": 3, "failed": 3}
VERSIONS_KEPT = 4
"""Published versions that a standing job's register has room for."""
COMPARED_METRICS: Final = ("accuracy", "auc", "f1", "loss", "mse", "mae", "rmse", "chance", "holdout", "sites")
"""What ``rounds/publication_check`` reads besides ``Job.best``. The register has no room for a third whole set."""
PAID_FAILURES_MAX = 3
"""Failed cycles in a row that end a job with ``epsilon``: each costs budget, and bad cells do not fail such a job."""
UNPUBLISHED: Final = "no model was published: "
HELD_BACK: Final = "the model is held back: "
"""These begin a ``JobValue.reason``. An older site that takes over keeps the reason, but would drop a new field."""
SAME_ROWS = 0.02
"""Hold-outs that differ by at most this share count as the same: in a large fleet some site is always missing."""


class ParentRound(Struct):
    """In the register of a region: which parameters of the whole job its rounds started from."""

    recoveries: Counter
    """Recoveries of the whole job's register at that time."""
    round: Counter
    """Rounds of the whole job that were committed then."""
    parameters: BlobDigest
    after: Counter
    """Rounds of the region that were committed before."""
    samples: Counter = 0
    """Samples of the region's last round since then."""
    told: BlobDigest | None = None
    """The region's own parameters from which it went on alone; the whole job may have counted them."""
    told_round: Counter = 0
    """The region's round that made them."""
    alone_from: Counter = 0
    """The region goes on alone from this round of its own; after any later one it waits for the whole job."""
    work: Work | None = omitted(None)
    """Of the round that has ``samples``. An older site that writes drops it."""


METRICS_READ = 8
"""Number of metrics that sites of the first release can read in an ``Evaluation``."""
METRIC_BYTES_MAX = 400
"""Total size of an evaluation's metric names: room for eight long ones in Latin letters. A register holds two
evaluations."""


class Findings(Struct):
    """What is known of the last parameters besides their metrics."""

    is_pooled: bool = False
    """The metrics include the built-in ones."""
    is_personal: bool = False
    """They depend on tensors that stay at the sites."""
    checked_by: Counter = 0
    """Number of sites at which the exported file has reached the job's metrics."""
    refuted_by: Counter = 0
    """Number of sites at which the exported file has not reached the job's metrics."""
    answers: AnswerForm = omitted("")
    """What the published model takes and gives."""
    rows: CheckedRows = omitted("")
    """The kind of rows on which the published model's answers matched those of the evaluation."""
    answered_by: Counter = omitted(0)
    """Number of sites at which the answers matched, on such rows."""


NO_FINDINGS: Final = Findings()


class ModelCheck(Struct):
    """The outcome of one check of a job's model."""

    result: Annotated[str, AtMost(16)]
    """A ``CheckResult``."""
    reason: Annotated[str, AtMost(160)]


class Evaluation(Struct):
    """Metrics of some parameters over the hold-outs of all sites that have evaluated them."""

    round: Counter
    """The round that made them."""
    parameters: BlobDigest
    metrics: Annotated[tuple[tuple[Annotated[str, AtMost(32)], float], ...], AtMost(METRICS_READ)]
    """The first of ``all_metrics``."""
    more_metrics: Annotated[tuple[tuple[Annotated[str, AtMost(32)], float], ...], AtMost(METRICS_READ)] = omitted(())
    """The others."""
    by_site: BlobDigest | None = omitted(None)
    """Digest of each site's metrics (``SiteEvaluations``); set for the last parameters only."""
    findings: Findings = omitted(NO_FINDINGS)
    rival: Annotated[tuple[float, ...], AtMost(3)] = omitted(())
    """Of the best round: held-out rows and score of a later one that was evaluated on fewer rows (``better``)."""
    start_check: ModelCheck | None = omitted(None)
    """How the job's model compares with the one that it started from; set for the last parameters only."""
    served_check: ModelCheck | None = omitted(None)
    """The same for the version that it would replace, unless that is this job's. An older site that writes drops it."""

    @property
    def all_metrics(self) -> Metrics:
        """As in ``agent.logic.federation.state.metric_averaging.RoundMetrics``."""
        return self.metrics + self.more_metrics

    @property
    def accuracy(self) -> float | None:
        """From 0 to 1; None if no site has reported it."""
        return dict(self.metrics).get("accuracy")

    @property
    def is_at_chance(self) -> bool:
        """Whether the model is hardly better than guessing: it has learned nothing."""
        known = dict(self.all_metrics)
        accuracy, chance = known.get("accuracy"), known.get("chance")
        if accuracy is None or chance is None:
            return False
        by_accident = 3 * sqrt(chance * (1 - chance) / max(1.0, known.get("holdout", 0.0)))
        return accuracy - chance <= max(SKILL_LEAST * (1 - chance), by_accident) and chance < 1


class ServedVersion(Struct):
    """What a site knows of the newest version under the name that a job publishes."""

    job: Job | None = None
    """The one that has made it; None: it was pushed."""
    metrics: Metrics = ()
    """Those that the job has reported; empty if they are not known here."""
    rows: CheckedRows = ""
    """As in ``Findings``."""
    is_unread: bool = False
    """The site cannot tell yet whether the job has published its model."""
    is_compared_by_rollout: bool = False
    """The model's deployment has ``better_on``."""


def evaluation(round_: int, parameters: Digest, metrics: Metrics) -> Evaluation:
    """The evaluation of the parameters of ``round_``, with as many ``metrics`` as fit into a register."""
    sizes = accumulate(len(name.encode()) for name, _ in metrics)
    kept = tuple(metric for metric, size in zip(metrics, sizes, strict=True) if size <= METRIC_BYTES_MAX)
    return Evaluation(round_, parameters, kept[:METRICS_READ], kept[METRICS_READ : 2 * METRICS_READ])


class OpenSum(Struct):
    """How far the secure sum of the open round is; after the last round, that of the final metrics."""

    cohort: BlobDigest
    """A ``CohortRecord``."""
    survivors: Annotated[bytes, AtMost(SUM_SITES_MAX)] = b""
    """Their places in the cohort; empty while the sites mask."""
    tally: BlobDigest | None = None
    """The survivors' masked metrics, added up, and their sealed shares."""
    masked: BlobDigest | None = None
    """The sum of their masked updates; None if only metrics are summed."""

    @property
    def blobs(self) -> tuple[Digest, ...]:
        """All blobs that it names."""
        return tuple(digest for digest in (self.cohort, self.tally, self.masked) if digest is not None)


class CycleVersion(Struct):
    """The model that one cycle has published."""

    cycle: Counter
    round: Counter
    model: BlobDigest
    bytes: Counter
    published_ms: Counter
    answers: AnswerForm = omitted("")
    """As in ``Findings``. An older site that writes drops it."""


class Cycle(Struct):
    """How far a standing job is. Its rounds are numbered through all cycles."""

    number: Counter = 0
    """Cycles that have begun; always 0 in other jobs."""
    after: Counter = 0
    """Rounds that were committed before the last of them."""
    ended_ms: Counter = 0
    """Unix time at which a cycle last ended."""
    versions: Annotated[tuple[CycleVersion, ...], AtMost(VERSIONS_KEPT)] = ()
    """The newest come last."""
    failed: Counter = omitted(0)
    """Cycles that failed in a round or in the export. An older site that writes drops this field and later ones."""
    failed_in_row: Counter = omitted(0)
    """Cycles since the last one that completed its rounds."""
    fallback: BlobDigest | None = omitted(None)
    """The parameters to which a failed cycle goes back."""
    served_metrics: Annotated[tuple[tuple[Annotated[str, AtMost(32)], float], ...], AtMost(16)] = omitted(())
    """Those metrics of the newest version that checks compare."""

    def is_last(self, job: Job) -> bool:
        """Whether no cycle may follow. Failed ones count only with ``epsilon``, whose total ``cycles_max`` limits."""
        counted = self.number - (0 if job.privacy.epsilon else self.failed)
        return not job.repeat or counted >= job.repeat.cycles_max or self.after + 2 * job.rounds > ROUNDS_MAX


NO_CYCLE: Final = Cycle()


class JobValue(Struct):
    """The register's value: who aggregates, how far the job is, and digests of what was decided."""

    job: JobName
    epoch: Counter
    aggregator: Site
    round: Counter
    """Rounds committed so far."""
    parameters: BlobDigest | None
    """The parameters after ``round`` rounds; None until the first aggregator has initialised them."""
    contributions: BlobDigest | None
    """Names the exact updates counted in round ``round`` (see ``Contributions``)."""
    state: State
    exported: BlobDigest | None
    """The ONNX model, when finished and the job publishes one."""
    exported_bytes: Counter
    reason: Annotated[str, AtMost(400)]
    """Why it failed, or why a standing job has ended or its last cycle has published nothing."""
    operations: Annotated[tuple[Operation, ...], AtMost(OPERATIONS_KEPT)]
    roster: CommitteeRoster | None = omitted(None)
    """The sites that hold the register; None: the committee that the job's document names."""
    recoveries: Counter = omitted(0)
    """How often the register was recovered after the loss of a majority."""
    carried: BlobDigest | None = omitted(None)
    """State of the outer optimizer for the next round; None before the first, after the last, or without one."""
    above: ParentRound | None = omitted(None)
    """In a region's register only; None until the region has adopted parameters of the whole job."""
    best: Evaluation | None = omitted(None)
    """The best of all committed parameters that were evaluated, by the metric that ``Job.best`` names."""
    final: Evaluation | None = omitted(None)
    """Evaluation of the last parameters; None while the job runs, or if no site could evaluate them."""
    sum: OpenSum | None = omitted(None)
    """None until the cohort of a secure sum is committed."""
    cycle: Cycle = omitted(NO_CYCLE)
    totals: WorkTotals = omitted(NO_WORK)
    """An older site that writes drops them; it takes no part in a job that ``is_split``."""
    extension: JobLength = omitted(NO_EXTENSION)
    """The totals to which the job was extended; see ``length_of``."""

    @property
    def progress(self) -> tuple[int, ...]:
        """Never decreases along the register's history; equal means the same state."""
        generation = self.roster.generation if self.roster else 0
        return (*self.achieved, self.epoch, generation, self.extension.rounds + self.extension.passes)

    @property
    def achieved(self) -> tuple[int, ...]:
        """The part of ``progress`` that counts work done, by any aggregator."""
        is_begun, up = self.parameters is not None, self.above
        above = (-1, -1, 0) if up is None else (up.recoveries, up.round, up.alone_from)
        step = 0 if self.sum is None else 1 + bool(self.sum.survivors)
        return (self.recoveries, self.round, self.cycle.number, _RANK[self.state], is_begun, *above, step)

    @property
    def all_recoveries(self) -> int:
        """The job's recoveries; in a region also the whole job's, as both can bring back parameters summed before."""
        return self.recoveries + (0 if self.above is None else self.above.recoveries)

    @property
    def alone(self) -> int:
        """Rounds of a region since it took parameters of the whole job."""
        return 0 if self.above is None else self.round - self.above.after

    @property
    def is_waiting(self) -> bool:
        """Whether this is a region's value and its next round waits for parameters of the whole job."""
        return self.alone > 0 and self.above is not None and self.above.alone_from != self.round

    @property
    def is_between_rounds(self) -> bool:
        """Whether the next step changes neither epoch nor round, such as the initialisation or the final export."""
        return self.parameters is None or self.state != "running" or self.is_waiting

    @property
    def is_held_back(self) -> bool:
        """Whether the last model was not published because of its metrics (``rounds/publication_check``)."""
        return self.reason.startswith(HELD_BACK)

    @property
    def is_unpublished(self) -> bool:
        """Whether the job or its last cycle has completed its rounds, but has not published the model."""
        return self.reason.startswith((HELD_BACK, UNPUBLISHED))

    @property
    def completed_cycle(self) -> int:
        """The last cycle of a standing job that has completed its rounds and ended; 0 if there is none."""
        is_open = self.state in ("running", "exporting")
        return max(0, self.cycle.number - self.cycle.failed_in_row - is_open)

    @property
    def blobs(self) -> set[Digest]:
        """Blobs named by this value that a majority of the committee keeps."""
        named = (self.parameters, self.contributions, self.exported, self.carried)
        up = self.above
        of_above = () if up is None else (up.parameters, up.told)
        by_site = None if self.final is None else self.final.by_site
        of_sum = () if self.sum is None else self.sum.blobs
        return {digest for digest in (*named, *of_above, by_site, *of_sum) if digest is not None}

    @property
    def named(self) -> set[Digest]:
        """All blobs that it names. Sites that have the best parameters or the fallback keep them; no commit waits."""
        fallback = None if self.state in ENDED else self.cycle.fallback
        return self.blobs | {digest for digest in (self.best.parameters if self.best else None, fallback) if digest}


class Contribution(Struct):
    """One site's update as it was counted."""

    site: Site
    update: BlobDigest
    samples: Counter
    metrics: Annotated[tuple[tuple[Annotated[str, AtMost(32)], float], ...], AtMost(16)] = ()
    """Metrics of the parameters that it started from, on that site's hold-out."""
    round: Counter = omitted(0)
    """The earlier round that it was made for; 0: the one that counts it."""
    started_from: BlobDigest | None = omitted(None)
    """The parameters that a late update started from; see ``agent.logic.federation.rounds.update_weighting``."""
    region: Name = omitted("")
    """The region that made it, if any; ``site`` has offered it."""
    after: Counter = omitted(0)
    until: Counter = omitted(0)
    """A region's update is made from its rounds after ``after`` up to this one."""
    built_in: SentMetrics = omitted(())
    """The built-in metrics on that hold-out; not in ``metrics``, which older versions average."""
    is_outlier: bool = omitted(False)
    """A robust rule found it far from most others."""
    spans: Spans = omitted(())
    """The samples of the job's shared dataset that it was trained on."""
    work: Work | None = omitted(None)


LEFT_OUT_MAX = 1000
"""Most sites that a round names as left out; only jobs of thousands of sites can have more."""
LEDGER_BOUNDS_MAX = 400_000
"""Two numbers for each gap between counted samples. A site leaves a few, and a round's spans at most one each."""


class LeftOut(Struct):
    """A site, or region, that took part in a round and was not counted."""

    site: Site
    reason: Annotated[str, AtMost(200)]
    region: Name = omitted("")


class Contributions(Struct):
    """The exact set of updates counted in a round; a blob, named by the register by digest.

    ``previous`` links to the round before, so the whole history can be checked from its last link.
    """

    job: JobName
    round: Counter
    epoch: Counter
    aggregator: Site
    base: BlobDigest
    parameters: BlobDigest
    entries: Annotated[tuple[Contribution, ...], AtMost(10_000)]
    previous: BlobDigest | None
    carried: BlobDigest | None = omitted(None)
    """State of the outer optimizer after this round."""
    above: Counter = omitted(0)
    """In a region: ``base`` is the result of the whole job's round before this one; 0: of the region's own."""
    left_out: Annotated[tuple[LeftOut, ...], AtMost(LEFT_OUT_MAX)] = omitted(())
    pooled: SentMetrics = omitted(())
    """The built-in metrics of ``base`` on all hold-outs together; all metrics if they come from a secure sum."""
    counts: MetricCounts | None = omitted(None)
    """In a region: the counts behind them, for the whole job."""
    data: DataCheck | None = omitted(None)
    """What the comparison of the sites' columns has found so far."""
    is_fresh: bool = omitted(False)
    """``base`` does not follow from the round before, because a cycle begins anew or from an earlier model."""
    at_ms: Counter = omitted(0)
    """When the aggregator completed the round, Unix time; 0 if its release did not record that."""
    took_ms: Counter = omitted(0)
    """Time since the round before was completed, on the aggregator's monotonic clock.

    0: not known, because the job was paused or got another aggregator meanwhile.
    """
    totals: WorkTotals = omitted(NO_WORK)
    """The job's work up to and with this round."""
    ledger: Annotated[tuple[Counter, ...], AtMost(LEDGER_BOUNDS_MAX)] = omitted(())
    """The samples of the job's shared dataset that all rounds so far have counted (``samples/sample_ledger``)."""
    result: RoundResult | None = omitted(None)
    """With ``Job.result_bits``: how ``parameters`` follow from ``base``."""


Change = Callable[[bytes | None], bytes | Refusal]


def blob_digest(data: bytes) -> Digest:
    """The digest under which the blob store keeps ``data``."""
    chunks = (data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES))
    return digest_of(encode(build(chunks)))


class _Moved(Struct):
    """Wraps a value that names a roster, so that its bytes do not begin like a ``JobValue``.

    A version that knows only the committee in the job's document cannot read it, and so does not overwrite it.
    """

    value: JobValue


class _Extended(Struct):
    """As ``_Moved``, for an extended job, which an older aggregator would end after the rounds of its document."""

    value: JobValue
    form: Literal["extended"] = "extended"


def encode_value(value: JobValue) -> bytes:
    """The bytes of ``value`` in a register."""
    if value.extension != NO_EXTENSION:
        return pack(_Extended(value))
    return pack(value) if value.roster is None else pack(_Moved(value))


@lru_cache(maxsize=64)  # the answers of all members are mostly the same few values
def decode(value: bytes | None) -> JobValue | None:
    """The value in a register; None for one never written. Raises ``Malformed``."""
    if value is None:
        return None
    if value[:1] == ONE_FIELD:
        return unpack(_Moved, value).value
    if value[:1] == TWO_FIELDS:
        return unpack(_Extended, value).value
    return unpack(JobValue, value)


def roster_of(value: bytes) -> CommitteeRoster | None:
    """The roster that ``value`` names; None if it names none, or is of a newer version."""
    try:
        known = decode(value)
    except Malformed:
        return None
    return None if known is None else known.roster


def length_of(job: Job, value: JobValue | None) -> JobLength:
    """Return the job's rounds and passes, with the extension that its register has."""
    return JobLength(job.rounds, job.passes).longest(NO_EXTENSION if value is None else value.extension)


def unbegun(job: Job, me: SiteId) -> JobValue:
    """The value of a job before its first claim."""
    return JobValue(job.id, 0, me, 0, None, None, "resting" if job.repeat else "running", None, 0, "", ())


def claim(job: Job, me: SiteId, expected_epoch: int, operation: bytes) -> Change:
    """Become the aggregator, if the epoch is still ``expected_epoch`` (0: no site has claimed yet)."""

    def change(value: bytes | None) -> bytes | Refusal:
        now = decode(value)
        if now is None:
            return encode_value(_with(unbegun(job, me), operation, epoch=1))
        if operation in now.operations:
            return encode_value(now)
        if now.state in ENDED:
            return Refusal(f"the job has {now.state}", value)
        if now.epoch != expected_epoch:
            return Refusal(f"epoch is {now.epoch}, not {expected_epoch}", value)
        return encode_value(_with(now, operation, epoch=now.epoch + 1, aggregator=me))

    return change


def initialise(parameters: Digest, epoch: int, operation: bytes) -> Change:
    """Set the parameters before the first round."""

    def apply(now: JobValue) -> JobValue | str:
        if now.parameters is not None:
            return "the parameters are already initialised"
        return _with(now, operation, parameters=parameters)

    return _fenced(epoch, operation, apply)


def advance_sum(step: OpenSum, rounds: int, epoch: int, operation: bytes) -> Change:
    """Record the cohort of the secure sum after ``rounds`` committed rounds, or later its survivors; each only once."""

    def apply(now: JobValue) -> JobValue | str:
        if now.state in ENDED or now.round != rounds:
            return f"round {now.round} is committed, state {now.state}"
        if now.sum != (OpenSum(step.cohort) if step.survivors else None):
            return "the secure aggregation is at another step"
        return _with(now, operation, sum=step)

    return _fenced(epoch, operation, apply)


def commit_round(
    round_: int,
    parameters: Digest,
    contributions: Digest,
    epoch: int,
    operation: bytes,
    *,
    rounds: int,
    has_end: bool,
    base: Digest,
    carried: Digest | None = None,
    samples: int = 0,
    metrics: Metrics = (),
    best_by: str = "",
    coverage_by: str = "holdout",
    may_fall_back: bool = False,
    totals: WorkTotals = NO_WORK,
    work: Work | None = None,
) -> Change:
    """Move from ``round_ - 1`` to ``round_`` committed rounds; the last one ends the training.

    Args:
        round_: the one to commit.
        parameters: the result of the round.
        contributions: digest of what it counted.
        epoch: the aggregator's epoch.
        operation: see ``JobValue.operations``.
        rounds: number of the job's rounds.
        has_end: something is left to do after the last round (``finish``).
        base: the parameters that the round started from.
        carried: state of the outer optimizer for the next round.
        samples: number of samples of a region's round.
        metrics: those of ``base`` over the hold-outs of the sites that were counted.
        best_by: ``Job.best``.
        coverage_by: ``Job.coverage_by``.
        may_fall_back: ``base`` becomes the fallback if this is the first round of a cycle.
        totals: the job's work with this round.
        work: that of a region's round.
    """

    def apply(now: JobValue) -> JobValue | str:
        if now.state != "running" or now.round != round_ - 1:
            return f"round {now.round} is committed, state {now.state}"
        if now.parameters != base:
            return "the round starts from other parameters by now"
        last = round_ >= rounds
        state: State = "running" if not last else "exporting" if has_end else "finished"
        above = None if now.above is None else replace(now.above, samples=samples, work=work)
        return _with(
            now,
            operation,
            round=round_,
            parameters=parameters,
            contributions=contributions,
            state=state,
            carried=carried,
            above=above,
            cycle=replace(now.cycle, fallback=base) if may_fall_back and now.round == now.cycle.after else now.cycle,
            best=better(now.best, round_ - 1, base, metrics, best_by, coverage_by=coverage_by),
            sum=None,
            totals=totals,
        )

    return _fenced(epoch, operation, apply)


def better(
    best: Evaluation | None,
    round_: int,
    parameters: Digest,
    metrics: Metrics,
    best_by: str = "",
    *,
    coverage_by: str = "holdout",
) -> Evaluation | None:
    """Return the better of the best so far and the result of ``round_``; the earlier one wins a tie.

    Scores on different hold-outs cannot be compared, since the hard rows may be the missing ones. So the round with
    more rows wins. As a site may be gone for good, a round with fewer still wins if it beats both the best and an
    earlier round with as few. ``coverage_by``: see ``Job``.
    """
    new = evaluation(round_, parameters, metrics)
    if not round_ or (rank := _rank(new, best_by)) is None:  # the first parameters are untrained
        return best
    if best is None or (before := _rank(best, best_by)) is None:
        return new
    rows, rows_before = (dict(compared.all_metrics).get(coverage_by, 0.0) for compared in (new, best))
    if are_same_rows(rows, rows_before):
        return new if rank > before else best
    if rows > rows_before:
        return new
    if best.rival and are_same_rows(rows, best.rival[0]):
        return new if rank > max(before, best.rival[1:]) else best
    return replace(best, rival=(rows, *rank))


def are_same_rows(one: float, other: float) -> bool:
    """Whether two hold-outs count as the same; so they do if the size of one is not known."""
    return not (one and other) or isclose(one, other, rel_tol=SAME_ROWS)


def _rank(one: Evaluation, best_by: str) -> tuple[float, ...] | None:
    """Return a score, higher for better parameters; None if the deciding metric is not known."""
    known = dict(one.all_metrics)
    if best_by:
        value = known.get(best_by.removeprefix("-"))
        return None if value is None else (-value if best_by.startswith("-") else value,)
    loss = known.get("loss", known.get("mse", inf))  # the loss of the default training for numbers
    if "accuracy" not in known and loss == inf:
        return None
    return known.get("accuracy", -1.0), -min(loss, float_info.max)  # a register holds no infinity


def adopt_above(above: ParentRound, epoch: int, operation: bytes, totals: WorkTotals = NO_WORK) -> Change:
    """Have a region's next round start from parameters of the whole job, and from its ``totals``."""

    def apply(now: JobValue) -> JobValue | str:
        known = now.above
        if known is not None and (above.recoveries, above.round) <= (known.recoveries, known.round):
            return f"the region starts from round {known.round} already"
        if now.round != above.after:
            return f"the region has committed round {now.round}"
        return _with(now, operation, parameters=above.parameters, above=above, totals=totals)

    return _fenced(epoch, operation, apply)


def go_on_alone(round_: int, epoch: int, operation: bytes) -> Change:
    """Let a region that is cut off start its next round from the result of its last one, ``round_``."""

    def apply(now: JobValue) -> JobValue | str:
        if now.above is None or now.round != round_ or not now.alone:
            return f"the region has committed round {now.round}"
        if not now.is_waiting:
            return "the region goes on alone already"
        above = replace(now.above, alone_from=round_)
        if above.told is None:
            above = replace(above, told=now.parameters, told_round=round_)
        return _with(now, operation, above=above)

    return _fenced(epoch, operation, apply)


def finish(
    exported: Digest | None,
    exported_bytes: int,
    epoch: int,
    operation: bytes,
    metrics: Metrics = (),
    reason: str = "",
    best_by: str = "",
    by_site: Digest | None = None,
    findings: Findings = NO_FINDINGS,
    *,
    coverage_by: str = "holdout",
    start_check: ModelCheck | None = None,
    served_check: ModelCheck | None = None,
) -> Change:
    """End the job after its last round.

    Args:
        exported: the ONNX model, if the job publishes one.
        exported_bytes: its size.
        epoch: the aggregator's epoch.
        operation: see ``JobValue.operations``.
        metrics: those of the last parameters over the hold-outs of all sites that have evaluated them.
        reason: why there is no model to publish, though the job wants one: it has failed then.
        best_by: ``Job.best``.
        by_site: the blob with each site's metrics.
        findings: kept with ``metrics``.
        coverage_by: ``Job.coverage_by``.
        start_check: kept with ``metrics``.
        served_check: kept with ``metrics``.
    """

    def apply(now: JobValue) -> JobValue | str:
        if now.state != "exporting" or now.parameters is None:
            return f"the job is {now.state}"
        final = evaluation(now.round, now.parameters, metrics) if metrics else None
        if final is not None:
            final = replace(
                final, by_site=by_site, findings=findings, start_check=start_check, served_check=served_check
            )
        return _with(
            now,
            operation,
            state="failed" if reason else "finished",
            reason=reason[:400],
            exported=exported,
            exported_bytes=exported_bytes,
            final=final,
            sum=None,
            best=better(now.best, now.round, now.parameters, metrics, best_by, coverage_by=coverage_by),
        )

    return _fenced(epoch, operation, apply)


def begin_cycle(
    number: int, epoch: int, operation: bytes, *, is_fresh: bool = False, restart: Digest | None = None
) -> Change:
    """Let a standing job go on from its last parameters, from ``restart``, or with ``is_fresh`` from new ones."""

    def apply(now: JobValue) -> JobValue | str:
        if now.state != "resting" or now.cycle.number != number - 1:
            return f"the job is {now.state} in cycle {now.cycle.number}"
        cycle = replace(now.cycle, number=number, after=now.round)
        if is_fresh:
            cycle, now = replace(cycle, fallback=now.parameters), replace(now, parameters=None, carried=None)
        elif restart is not None:
            now = replace(now, parameters=restart, carried=None)
        return _with(now, operation, state="running", cycle=cycle, reason="", best=None, final=None)

    return _fenced(epoch, operation, apply)


def end_cycle(job: Job, metrics: Metrics, unix_ms: int, epoch: int, operation: bytes) -> Change:
    """Turn the end of a standing job into a rest; only ``together`` with ``finish``.

    The job outlives a cycle that could not publish, unless it spends privacy budget and has never published.
    ``metrics``: those of the cycle's model.
    """

    def apply(now: JobValue) -> JobValue:
        assert job.repeat is not None, "only continuous training jobs have cycles"
        versions = now.cycle.versions
        if now.exported is not None:
            at_ms = max([unix_ms, *(version.published_ms + 1 for version in versions)])  # aggregators' clocks differ
            answers = now.final.findings.answers if now.final else ""
            versions += (CycleVersion(now.cycle.number, now.round, now.exported, now.exported_bytes, at_ms, answers),)
        cycle = replace(now.cycle, ended_ms=unix_ms, versions=versions[-VERSIONS_KEPT:])
        if now.exported is not None:
            wanted = (*COMPARED_METRICS, job.best.removeprefix("-"))
            cycle = replace(cycle, served_metrics=tuple(metric for metric in metrics if metric[0] in wanted))
        has_failed = bool(now.reason) and not now.is_held_back
        cycle = replace(cycle, failed=cycle.failed + has_failed, failed_in_row=0)
        if versions:
            now = replace(now, exported=versions[-1].model, exported_bytes=versions[-1].bytes)
        if cycle.is_last(job) or (job.privacy.epsilon and now.reason and not versions):
            return _with(now, operation, cycle=cycle, reason=now.reason or "its last cycle is done (cycles_max)")
        return _with(now, operation, cycle=cycle, state="resting")

    return _fenced(epoch, operation, apply)


def fail_cycle(
    job: Job, seen: JobValue, reason: str, unix_ms: int, operation: bytes, empty: Contributions | None
) -> Change:
    """Let a standing job rest after a cycle that cannot go on from ``seen``.

    ``empty`` closes the open round without updates, so that sites of every release drop their updates and failures.
    None: the cycle has no parameters yet.
    """

    def apply(now: JobValue) -> JobValue | str:
        if now.achieved != seen.achieved:
            return "the job has moved on"
        before = now.cycle
        cycle = replace(before, ended_ms=unix_ms, failed=before.failed + 1, failed_in_row=before.failed_in_row + 1)
        now = replace(now, cycle=cycle, parameters=before.fallback, best=None, sum=None)
        if empty is not None:
            digest = blob_digest(pack(empty))
            now = replace(
                now, round=empty.round, parameters=empty.parameters, contributions=digest, carried=empty.carried
            )
        ends = now.round + job.rounds > ROUNDS_MAX
        if job.privacy.epsilon:
            ends = cycle.is_last(job) or cycle.failed_in_row >= PAID_FAILURES_MAX
        told = f"cycle {cycle.number} has failed: {reason}"[:400]
        return _with(now, operation, state="failed" if ends else "resting", reason=told)

    return _fenced(seen.epoch, operation, apply)


def together(first: Change, second: Change) -> Change:
    """Make two changes in one step; ``second`` must be one that ``first`` makes possible."""

    def change(value: bytes | None) -> bytes | Refusal:
        after = first(value)
        return after if isinstance(after, Refusal) else second(after)

    return change


def fail(reason: str, epoch: int, operation: bytes) -> Change:
    """End the job without a further result; between two cycles, that is no failure."""

    def apply(now: JobValue) -> JobValue | str:
        if now.state in ENDED:
            return f"the job has {now.state}"
        state = "finished" if now.state == "resting" and now.round else "failed"
        return _with(now, operation, state=state, reason=reason[:400], sum=None)

    return _fenced(epoch, operation, apply)


def extend(length: JobLength, operation: bytes) -> Change:
    """Make the job at least so long, unless its last round is committed."""

    def apply(now: JobValue) -> JobValue | str:
        if now.state != "running":
            return f"the job is {now.state}"
        longer = now.extension.longest(length)
        return "the job is extended already" if longer == now.extension else _with(now, operation, extension=longer)

    return _idempotent(operation, apply)


def unless_extended(change: Change, known: JobLength) -> Change:
    """Wrap the commit of a round so that it does not end a job whose extension is no longer ``known``.

    The aggregator then makes the commit anew, because a last round keeps no state of the outer optimizer.
    """

    def apply(value: bytes | None) -> bytes | Refusal:
        after = change(value)
        if isinstance(after, Refusal) or after == value:
            return after
        committed = decode(after)
        if committed is not None and committed.state != "running" and committed.extension != known:
            return Refusal("the job was extended meanwhile", value)
        return after

    return apply


def replace_member(job: Job, gone: SiteId, by: SiteId, kept: frozenset[Digest], operation: bytes) -> Change:
    """Name ``by`` as the one to take the place of ``gone``; ``kept``: the blobs that ``by`` holds."""

    def apply(now: JobValue) -> JobValue | str:
        roster = now.roster or CommitteeRoster(0, job.committee, ())
        if roster.is_joint:
            return "another change of the committee is under way"
        if gone not in roster.members or by in roster.members:
            return "the committee has changed"
        if not now.blobs <= kept:
            return "the job state has moved on"
        return _with(now, operation, roster=replaced(roster, gone, by))

    return _idempotent(operation, apply)


def change_roster(before: CommitteeRoster, after: CommitteeRoster, operation: bytes) -> Change:
    """Name the roster ``after``, whose present members are those of ``before``."""

    def apply(now: JobValue) -> JobValue | str:
        is_same = (now.roster.generation if now.roster else 0) == before.generation
        return _with(now, operation, roster=after) if is_same else "the committee has changed"

    return _idempotent(operation, apply)


def release_member(kept: frozenset[Digest], operation: bytes) -> Change:
    """Put the new committee in place; its new member holds the blobs ``kept``.

    The proposer has a majority of the new committee accept the value.
    """

    def apply(now: JobValue) -> JobValue | str:
        if now.roster is None or not now.roster.is_joint:
            return "no change of the committee is under way"
        if not now.blobs <= kept:
            return "the job state has moved on"
        return _with(now, operation, roster=released(now.roster))

    return _idempotent(operation, apply)


def superseding(best: JobValue, newest: JobValue) -> JobValue:
    """``best`` with the counters of ``newest``, whose blobs are lost, so that no epoch or version is used twice."""
    cycle = best.cycle
    if newest.cycle.versions and newest.cycle.versions != cycle.versions:
        number = newest.cycle.versions[-1].cycle + (best.state != "resting")
        cycle = replace(cycle, number=max(number, cycle.number), versions=newest.cycle.versions)
    epoch = max(best.epoch, newest.epoch)
    return replace(best, recoveries=newest.recoveries, epoch=epoch, roster=newest.roster, cycle=cycle)


def recover(
    best: JobValue, members: Members, me: SiteId, operation: bytes, nowhere: frozenset[Digest] = frozenset()
) -> Change:
    """Set the register up at ``members``, whatever they hold, from the newest value that is left.

    Args:
        best: the newest value that any survivor had accepted or this site had read.
        members: the new holders; every survivor is among them.
        me: becomes the aggregator, until a site claims the next epoch.
        operation: see ``JobValue.operations``.
        nowhere: blobs that no living site has; a value that names one of them is lost.
    """

    def change(value: bytes | None) -> bytes | Refusal:
        now = decode(value)
        if now is not None and operation in now.operations:
            return encode_value(now)
        if now is not None and now.recoveries > best.recoveries:
            return Refusal("another recovery came first", value)
        is_lost = now is not None and bool(now.blobs & nowhere)
        base = best if now is None or is_lost or now.progress < best.progress else now
        epoch = max(base.epoch, 0 if now is None else now.epoch)
        generation = 0 if base.roster is None else base.roster.generation
        roster = CommitteeRoster((generation + GENERATION_JUMP) // 2 * 2, members, ())
        return encode_value(
            _with(
                base,
                operation,
                roster=roster,
                aggregator=me,
                epoch=epoch + EPOCH_JUMP,
                recoveries=base.recoveries + 1,
                sum=base.sum if base.sum == best.sum else None,
            )
        )

    return change


def under(change: Change, generation: int) -> Change:
    """Wrap ``change`` so that it is refused unless the committee is still of ``generation``, which stores its blobs."""

    def apply(value: bytes | None) -> bytes | Refusal:
        after = change(value)
        if isinstance(after, Refusal) or after == value:
            return after
        now = decode(value)
        present = now.roster.generation if now is not None and now.roster is not None else 0
        if present != generation:
            return Refusal(f"the committee is of generation {present}, not {generation}", value)
        return after

    return apply


def _idempotent(operation: bytes, apply: Callable[[JobValue], JobValue | str]) -> Change:
    """A change that any site may make, of a register that has been claimed."""

    def change(value: bytes | None) -> bytes | Refusal:
        now = decode(value)
        if now is None:
            return Refusal("nobody has claimed the job", None)
        if operation in now.operations:
            return encode_value(now)  # our own change, whose outcome was unknown
        after = apply(now)
        return Refusal(after, value) if isinstance(after, str) else encode_value(after)

    return change


def _fenced(epoch: int, operation: bytes, apply: Callable[[JobValue], JobValue | str]) -> Change:
    """A change that only the aggregator of ``epoch`` may make."""

    def fenced(now: JobValue) -> JobValue | str:
        return apply(now) if now.epoch == epoch else f"epoch is {now.epoch}, not {epoch}"

    return _idempotent(operation, fenced)


def _with(now: JobValue, operation: bytes, **changes: object) -> JobValue:
    kept = (*now.operations, operation)[-OPERATIONS_KEPT:]
    return replace(now, operations=kept, **changes)  # type: ignore[arg-type]
