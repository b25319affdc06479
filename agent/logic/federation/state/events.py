"""Events and effects of a job's state machine."""

from typing import Literal

from agent.foundation.database_write_requests import Write
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, JobId, SiteId
from agent.foundation.state_machine_interface import Woke
from agent.logic.bundles.answer_checks import AnswerForm, CheckedRows, Reaction
from agent.logic.bundles.error_summary import Cause
from agent.logic.federation.state.job_register_transitions import Evaluation, JobValue
from agent.wire.catalog_documents import Job, JobLength
from agent.wire.data_report import ColumnInfo, DataReport
from agent.wire.limits import BLOB_BYTES_MAX
from agent.wire.mesh_calls import Call, MetricCounts, Reply, Summand
from agent.wire.secure_sum_messages import MaskedVector, SumCohort
from agent.wire.training_work import Span
from agent.wire.training_work import Work as TrainingWork

Metrics = tuple[tuple[str, float], ...]


# --- events --------------------------------------------------------------------------------------
class Called(Struct):
    """Another site calls about this job; answer with ``SendReply(call, ...)``."""

    call: int
    sender: SiteId
    message: Call


class Replied(Struct):
    """The reply to our ``Ask``; None if none came (the other site may have acted on the call all the same)."""

    call: int
    reply: Reply | None


class ViewChanged(Struct):
    """The set of sites that seem alive has changed."""


class BlobStored(Struct):
    """The blob is complete on this site's disk."""

    digest: Digest
    is_large: bool = False
    """It has more bytes than release 0.5 takes as parameters; told of what was fetched or computed here."""


class BlobFailed(Struct):
    """The blob could not be fetched or read."""

    digest: Digest
    reason: str


class BlobLoaded(Struct):
    """The bytes of a small blob asked for with ``ReadBlob``."""

    digest: Digest
    data: bytes


class Trained(Struct):
    """The attempt for ``round`` ended with an update (stored as a blob)."""

    round: int
    base: Digest
    update: Digest
    samples: int
    metrics: Metrics
    parts: tuple[Digest, ...] = ()
    """The parts that ``update`` names, if it is cut."""
    counts: MetricCounts | None = None
    data: DataReport | None = None
    key: bytes = b""
    """In a job with secure sums: the public key of the update, which the driver keeps with its metrics until ``Mask``.
    ``update`` and ``parts`` are then ignored."""
    spans: tuple[Span, ...] = ()
    """The beginning of ``Train.spans`` that was used."""
    work: TrainingWork | None = None


class Advanced(Struct):
    """Progress of the attempt for ``round``."""

    round: int
    done: float
    """Share of its steps that are done, 0 to 1."""
    samples: int
    """Number of samples that it trains on."""
    is_guess: bool = False
    """``done`` only says that the trainer is at work."""
    is_queued: bool = False
    """The site waits for its engine to provide hosts."""
    work: TrainingWork | None = None
    """The work of this attempt so far."""
    is_fetching: bool = False
    """The site waits for shards of the job's shared dataset."""


class AttemptEnded(Struct):
    """The attempt for ``round`` ended without an update."""

    round: int
    reason: str
    """Full text, for people at this site."""
    summary: str = ""
    """Short form that other sites may see."""
    is_final: bool = False
    """Another attempt would end the same way."""
    cause: Cause = ""
    data: DataReport | None = None


class Evaluated(Struct):
    """The parameters were evaluated on this site's hold-out; without metrics if that was not possible."""

    parameters: Digest
    metrics: Metrics
    counts: MetricCounts | None = None
    is_personal: bool = False
    """The metrics depend on tensors that stay at this site."""
    key: bytes = b""
    """As in ``Trained``; empty if there are no metrics."""


Verdict = Literal["", "agrees", "differs", "failed"]


class Checked(Struct):
    """The exported model was evaluated on this site's hold-out, or that has failed."""

    model: Digest
    verdict: Verdict
    reason: str = ""
    """How it differs, or why it has failed; other sites may see it."""
    fallback: AnswerForm = ""
    rows: CheckedRows = ""
    """``fallback`` and ``rows`` are as in ``NoticeReply``."""


class WorkDone(Struct):
    """The result (stored as a blob) of the ``Work`` or ``SumWork`` with this token."""

    token: int
    digest: Digest
    bytes: int = 0
    carried: Digest | None = None
    """State of the job's outer optimizer for the next round (a blob)."""
    outliers: tuple[Digest, ...] = ()
    """The updates that a robust rule found far from most others."""
    answers: AnswerForm = ""
    """What an exported model takes and gives."""
    rows: CheckedRows = ""
    """The kind of rows on which an export has checked its answers itself."""
    reaction: Reaction = ""
    """How an exported model reacts to its input."""


class WorkFailed(Struct):
    """The work with this token gave no result; ``culprits``: the updates, or parts, that made it fail."""

    token: int
    reason: str
    """Other sites may see it."""
    culprits: tuple[Digest, ...] = ()
    cause: Cause = ""
    text: str = ""
    """Full text, for people at this site."""


class Masked(Struct):
    """The result of ``Mask``; its blobs are stored."""

    token: int
    vector: MaskedVector


class SharesOpened(Struct):
    """The result of ``OpenShares``."""

    token: int
    shares: bytes


class Unmasked(Struct):
    """The result of ``Unmask``."""

    token: int
    parameters: Digest | None
    """What ``Aggregate`` makes of the survivors' mean (a blob); None if only metrics were summed."""
    bytes: int = 0
    carried: Digest | None = None
    metrics: Metrics = ()
    """The metrics of all survivors together.

    These are weighted means of the job's own metrics and of ``chance``, and the total ``holdout``.
    """
    counts: MetricCounts | None = None


class RowsCounted(Struct):
    """The result of ``CountRows``."""

    cycle: int
    rows: int = 0
    reason: str = ""
    """Why this site could not train in that cycle; empty if it could."""
    is_spent: bool = False
    """The reason is its privacy budget."""
    text: str = ""
    """What is wrong with the data; for this site's operator only."""


class ShardSizesRead(Struct):
    """The result of ``ReadShardSizes``."""

    sizes: tuple[int, ...] = ()
    """The samples to train on in each shard of the index, so 0 for validation; empty if it could not be read."""
    reason: str = ""
    """Why not; other sites may see it."""


class Persisted(Struct):
    """The rows of the ``Persist`` with this token are durable."""

    token: int


class Cancelled(Struct):
    """The job's document says it is cancelled."""


class Paused(Struct):
    """The job's document says that it is paused, or that it goes on."""

    is_paused: bool
    begin_by_s: int = 0
    """The document's date by which the job has to begin; it may be later after a pause."""


class Extended(Struct):
    """The job's document asks for more rounds or passes."""

    length: JobLength


class ReplaceMember(Struct):
    """An operator replaces the committee member ``gone``, which does not come back, by ``by``."""

    gone: SiteId
    by: SiteId


class RecoverRegister(Struct):
    """An operator says that only ``survivors`` of the committee are left; ``members`` are the new one."""

    survivors: tuple[SiteId, ...]
    members: tuple[SiteId, ...]


class FromWhole(Struct):
    """Tells a region's machine the state of the whole job, as far as the region's delegate knows it."""

    value: JobValue | None
    """The newest value of its register that was read."""
    settled_until: int
    """The region's last round that is known to be counted; 0 if that is not known."""
    silent_since: float | None
    """When the register became unreadable; None if it can be read."""
    sources: tuple[SiteId, ...] = ()
    """Sites that may have the parameters of the whole job."""
    is_over: bool = False


class FromRegion(Struct):
    """Tells the whole job's machine what this site's region has made."""

    value: JobValue | None
    speaks: bool
    """True if this site is the region's aggregator, and therefore offers its updates."""
    is_here: bool
    """The update that may be offered is on this site's disk."""
    metrics: Metrics = ()
    """Metrics of the whole job's parameters that the region's rounds started from, averaged over the region's sites."""
    counts: MetricCounts | None = None
    data: DataReport | None = None
    """The columns that the region's sites agree on."""
    gave_up_because: str = ""
    """Why the region's round cannot succeed; empty if it can."""


class LookAgain(Struct):
    """Makes the whole job's machine read the register: the region has lost its aggregator, and the job may be over."""

    has_new_settings: bool = False
    """The operator has changed what the job may use here, so training that has failed is tried again."""


class ParametersWanted(Struct):
    """Makes the whole job's machine get its parameters for the region, because only it can compute them."""

    digest: Digest
    sources: tuple[SiteId, ...]


class Observed(Struct):
    """An operator at this site looks at the job, which this site may not follow."""

    age_s: float = 0.0
    """A value that was read this long ago will do."""
    wants_rounds: bool = False
    """All rounds are wanted, not only the last."""
    is_watching: bool = False
    """The operator waits for changes; this is repeated for as long as that is so."""


JobEvent = (
    Called
    | Replied
    | ViewChanged
    | BlobStored
    | BlobFailed
    | BlobLoaded
    | Trained
    | Advanced
    | AttemptEnded
    | Evaluated
    | Checked
    | RowsCounted
    | ShardSizesRead
    | WorkDone
    | WorkFailed
    | Persisted
    | Cancelled
    | Paused
    | Extended
    | ReplaceMember
    | Masked
    | SharesOpened
    | Unmasked
    | RecoverRegister
    | FromWhole
    | FromRegion
    | LookAgain
    | ParametersWanted
    | Observed
    | Woke
)


# --- effects -------------------------------------------------------------------------------------
class Persist(Struct):
    """Make these rows durable before any later effect; ``Persisted(token)`` follows if one is given."""

    writes: tuple[Write, ...]
    token: int | None = None


class Ask(Struct):
    """Call another site; the outcome comes back as ``Replied(call, ...)``."""

    call: int
    site: SiteId
    message: Call
    timeout_s: float


class SendReply(Struct):
    """Answer the call with this number."""

    call: int
    reply: Reply


class FetchBlob(Struct):
    """Fetch the blob to this site: ``BlobStored`` or ``BlobFailed`` follows."""

    digest: Digest
    sources: tuple[SiteId, ...]
    bytes_max: int = BLOB_BYTES_MAX
    submitted_with: Job | None = None
    """If the blob came with this job, the site looks for it itself, also beyond ``sources``."""


class ReadBlob(Struct):
    """Read a small held blob: ``BlobLoaded`` or ``BlobFailed`` follows."""

    digest: Digest
    is_start: bool = False
    """The blob may be large, and its start is enough."""


class StoreBytes(Struct):
    """Store these bytes as a blob; ``digest`` is the blob's."""

    digest: Digest
    data: bytes


class Label(Struct):
    """Let members that the job's residency allows fetch the blob."""

    digest: Digest
    residency: tuple[str, ...]
    is_own: bool = False
    """True if the blob was made here without input from other sites. Two jobs may make the same bytes from one seed,
    and each may then label them."""
    readers: tuple[SiteId, ...] | None = None
    """For a site's update: only these, and the readers of its earlier labels, may fetch it.

    A blob that any label without readers names is no secret, such as an update that has become the job's parameters.
    """


class ForgetBlob(Struct):
    """The job no longer needs the blob: it may be removed."""

    digest: Digest


class NextRound(Struct):
    """The fields of ``Train`` for the round after it."""

    spans: tuple[Span, ...] = ()
    quota: int = 0


class Train(Struct):
    """Start an attempt: ``Trained`` or ``AttemptEnded`` follows."""

    job: Job
    round: int
    base: Digest
    carried: Digest | None = None
    """Control variates of the round before, if the job corrects the sites' steps by them."""
    whole_round: int = 0
    """In a region, which counts its own rounds: the whole job's round that the update is for."""
    spans: tuple[Span, ...] = ()
    """The samples of the job's shared dataset that the site may use, in this order."""
    step: int = 0
    """The job's global step when the round began."""
    seconds: float = 0.0
    """With ``Job.round_seconds``: for how long to train. It is less than that for a site that begins late."""
    quota: int = 0
    """How many samples of ``spans`` go to code that takes all its samples at once, and so cannot be stopped in time."""
    passes_done: float = 0.0
    """``WorkTotals.passes`` when the round began."""
    passes_planned: float = 0.0
    """``Lease.passes``."""
    evaluates: bool = True
    """``Lease.evaluates``."""
    then: NextRound | None = None
    """With ``Job.overlap``: begin this as soon as the update is written, from the site's own parameters.

    No event tells of that early attempt. If the job's next ``Train`` is for its round and its spans, that effect takes
    it over: the attempt adds its steps to that ``base``, and goes on. Any other use of the trainer drops it.
    """


class ReadShardSizes(Struct):
    """Fetch and read the index of the job's shared dataset: ``ShardSizesRead`` follows."""

    job: Job


class PrefetchShards(Struct):
    """Fetch these shards of the job's shared dataset, which the site will soon train on; no event follows."""

    job: Job
    shards: tuple[int, ...]
    """Places in the dataset's index, in the order of their use. They replace those of the job's last such effect."""


class CountRows(Struct):
    """Count the rows that would be new in this cycle of a standing job: ``RowsCounted`` follows."""

    job: Job
    cycle: int


class CarryRemainder(Struct):
    """This site's quantized update for ``round`` was counted: add what its rounding left over to the next one."""

    job: Job
    round: int


class Evaluate(Struct):
    """Evaluate the parameters on this site's hold-out: ``Evaluated`` follows."""

    job: Job
    parameters: Digest
    regional: Job | None = None
    """The region's job, if this site trains for that: its trainer has the tensors that stay here."""
    round: int = 0
    """In a job with secure sums: the round of the sum that these metrics are for, which follows the last one."""


class Check(Struct):
    """Evaluate the export of the parameters on this site's hold-out: ``Checked`` follows."""

    job: Job
    parameters: Digest
    model: Digest
    regional: Job | None = None
    """As in ``Evaluate``."""


class Initialise(Struct):
    """Make the first parameters: ``WorkDone`` or ``WorkFailed`` follows."""

    token: int
    job: Job


class Aggregate(Struct):
    """Average whole updates in proportion to their weights; each needs the same tensors as ``base``.

    If the job ``has_small_results``, this makes the quantized mean change as one range for ``ApplyResult``.
    """

    token: int
    job: Job
    round: int
    base: Digest
    updates: tuple[Summand, ...]
    carried: Digest | None = None
    """State of the outer optimizer after the round before; None in the first round, or without one."""


class AggregateRange(Struct):
    """Average one part of each update, without the outer optimizer.

    If the job ``has_small_results`` and cuts its updates (``parts_of``), this makes a range for ``ApplyResult``.
    """

    token: int
    job: Job
    round: int
    base: Digest
    updates: tuple[Summand, ...]
    part: tuple[int, int]
    """Index of the part, and number of parts."""


class Join(Struct):
    """Join the ranges of a mean, in their order, into what ``Aggregate`` would have made."""

    token: int
    job: Job
    round: int
    base: Digest
    ranges: tuple[Digest, ...]
    carried: Digest | None = None


class ApplyResult(Struct):
    """Compute a round's parameters, and the state of the outer optimizer, from its quantized mean change.

    Every site gets the same bytes.
    """

    token: int
    job: Job
    round: int
    base: Digest
    ranges: tuple[Digest, ...]
    carried: Digest | None = None
    """As in ``Aggregate``."""


class Export(Struct):
    """Export the parameters to ONNX and check the result against PyTorch."""

    token: int
    job: Job
    parameters: Digest
    columns: tuple[ColumnInfo, ...] = ()
    """The columns that the sites have trained on, which this site need not have; empty: not known."""
    fallback: AnswerForm = ""
    """What the model is limited to, because sites have refuted the names of an earlier export."""


class Mask(Struct):
    """Mask the vector that was kept with ``key``: ``Masked`` or ``WorkFailed`` follows.

    If this is repeated, also after a restart, the bytes are the same.
    A failure with a ``cause`` is final, as when the secret key is not on this disk. That also holds for ``OpenShares``.
    """

    token: int
    job: Job
    cohort: SumCohort
    key: bytes


class AddMasked(Struct):
    """Add the same part of several masked vectors."""

    token: int
    job: Job
    round: int
    parts: tuple[Digest, ...]


class JoinMasked(Struct):
    """Join the sums of several parts, in their order, into the masked sum."""

    token: int
    job: Job
    round: int
    ranges: tuple[Digest, ...]


class AddEnvelopes(Struct):
    """Make the tally: the sum of the masked values in the survivors' envelopes, and all their sealed shares."""

    token: int
    job: Job
    cohort: SumCohort
    envelopes: tuple[tuple[SiteId, Digest], ...]
    """In the order of the sites' ids."""


class OpenShares(Struct):
    """Open this site's shares in ``tally`` that unmask the survivors' sum: ``SharesOpened`` or ``WorkFailed`` follows.

    This site is in the cohort, but it need not be a survivor, nor have masked.
    """

    token: int
    job: Job
    cohort: SumCohort
    key: bytes
    survivors: tuple[SiteId, ...]
    tally: Digest


class Unmask(Struct):
    """Unmask the survivors' sum, and apply it to the cohort's base: ``Unmasked`` or ``WorkFailed`` follows."""

    token: int
    job: Job
    cohort: SumCohort
    survivors: tuple[SiteId, ...]
    masked: Digest | None
    """The masked sum of all parts; None if only metrics are summed."""
    tally: Digest
    shares: tuple[tuple[SiteId, bytes], ...]
    """The shares of at least the threshold of the cohort's sites."""
    carried: Digest | None = None
    """As in ``Aggregate``."""


class ForgetSecrets(Struct):
    """Delete the secret keys and plain vectors of the job's rounds up to ``until``."""

    job: Job
    until: int


class ReleaseTrainer(Struct):
    """End the job's trainer."""

    job: Job
    is_paused: bool = False
    """The trainer's folder stays, as the job will go on."""


class Progressed(Struct):
    """The job's state as shown to operators has changed."""


class Doubt(Struct):
    """Probe the site at once: a round waits for it, and goes on if it is gone."""

    site: SiteId


class Tell(Struct):
    """Give ``event`` to the machine of another job at this site: a region's, or the whole job's."""

    job: JobId
    event: FromWhole | FromRegion | LookAgain | ParametersWanted


class Recovered(Struct):
    """This site has set up the job's register anew, by itself or for an operator."""

    job: JobId
    round: int


class VersionsChanged(Struct):
    """A standing job has published a version."""


class Finished(Struct):
    """The job is over (finished, failed or cancelled); ``exported`` is published if given."""

    job: Job
    exported: Digest | None
    exported_bytes: int
    round: int
    final: Evaluation | None = None
    """Evaluation of the last parameters."""


Work = Initialise | Aggregate | AggregateRange | Join | ApplyResult | Export
"""Effects that end in ``WorkDone`` or ``WorkFailed``."""
SumWork = AddMasked | JoinMasked | AddEnvelopes
"""Effects of a secure sum that end in ``WorkDone`` or ``WorkFailed``."""
SumEffect = Mask | SumWork | OpenShares | Unmask | ForgetSecrets
JobEffect = (
    Persist
    | Ask
    | SendReply
    | FetchBlob
    | ReadBlob
    | StoreBytes
    | Label
    | ForgetBlob
    | Train
    | PrefetchShards
    | ReadShardSizes
    | Evaluate
    | Check
    | CountRows
    | CarryRemainder
    | Work
    | ReleaseTrainer
    | Progressed
    | Doubt
    | Tell
    | Recovered
    | VersionsChanged
    | Finished
    | SumEffect
)


def finished(job: Job, value: JobValue | None) -> Finished:
    """The effect that ends a job whose register holds ``value``."""
    if value is None:
        return Finished(job, None, 0, 0)
    return Finished(job, value.exported, value.exported_bytes, value.round, value.final)
