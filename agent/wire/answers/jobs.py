"""Training jobs: their state, rounds, sites and results."""

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject
from agent.wire.answers.privacy import JobProtection
from agent.wire.answers.status import JobBrief

ROUND_HEADER = "Atoll-Round"
PARAMETERS_HEADER = "Atoll-Parameters"
"""These come with a checkpoint: the round that has made it, and its digest."""


class JobState(JobBrief):
    """What every answer about a job begins with. ``round`` counts the committed rounds.

    The state is ``waiting``, ``running``, ``paused``, ``resting``, ``finished``, ``failed`` or ``cancelled``.
    """

    recipe: str
    """``code`` for all jobs that bring code."""
    code_recipe: str = ""
    """``causal-lm`` if the code is that recipe."""
    code: str = ""
    """The digest of the job's own code, if it has any."""
    dataset: str
    phase: str = ""
    """As ``state``, or ``exporting``."""
    reason: str
    """Why the job has ended or does not advance."""
    withheld: str = ""
    """Where to find the metrics, if this answer lacks them."""
    activity: str = ""
    """Of this site."""


class Rates(JsonObject):
    """How a job or a site trains (``agent.logic.federation.training_pace``); None where that was not measured."""

    train_loss: float | None
    unit: str | None
    """``tokens`` or ``samples``."""
    per_s: float | None
    """Of a job: in the rounds' whole time. Of a site: while it trains."""
    training_share: float | None
    """The share of the time that is spent training, 0 to 1; of a job, the mean over its sites."""


class TimeShares(JsonObject):
    """Where a site's time goes besides training. With its ``training_share``, these add up to 1."""

    evaluating: float
    parameters: float
    """Loading the round's parameters, and writing the update."""
    data: float
    """Waiting for shards."""
    result: float
    """Waiting for the round's result."""
    other: float


class SiteFigures(Rates):
    """How one site or region trains."""

    name: str
    time_shares: TimeShares | None = None
    """Only in ``Training``."""


class RoundFigures(Rates):
    """How a job has trained in one round or a few."""

    round_s: float | None
    step: int | None
    """The global step after them."""
    epochs_done: float | None
    """Passes over the shared dataset."""
    sites: list[SiteFigures]


class Training(RoundFigures):
    """How a job has trained in its last rounds."""

    held_out_loss: float | None
    hint: str = ""
    """Which keys would help, if the sites lose much time by waiting for results."""


class Curves(JsonObject):
    """A job's or a site's ``Rates`` in each of the rounds of ``JobCurves``."""

    name: str
    train_loss: list[float | None]
    per_s: list[float | None]
    training_share: list[float | None]


class JobCurves(JsonObject):
    """The training figures of some rounds from the whole of a job."""

    rounds: list[int]
    whole: Curves
    sites: list[Curves]
    held_out_loss: list[list[float]]
    """Pairs of a round and the loss after it."""


class OpenTraining(Rates):
    """This site's training so far in the open round."""

    steps: int


class OpenUpdates(JsonObject):
    """The updates of the open round, as its aggregator knows them."""

    arrived: int
    expected: int


class JobProgress(JsonObject):
    """How far a job is; None where that is not known."""

    trained: float | None = None
    """The share of this site's present training."""
    left_s: float | None = None
    training_here: OpenTraining | None = None
    epochs: int | None = None
    """The passes over its shared dataset after which the job ends, unless it has had all its ``rounds`` before."""
    epochs_done: float | None = None


class Measurements(JsonObject):
    """The metrics of some parameters."""

    accuracy: float | None = None
    loss: float | None = None
    metrics: Mapping[str, float] = MappingProxyType({})
    """The one that selects the best round comes first."""


class MetricNotes(JsonObject):
    """The names of the metrics that must be read with care."""

    mean_over_sites: Sequence[str] = ()
    """These are not computed over all held-out rows."""
    unreliable_metrics: Sequence[str] = ()
    """Noise alone may explain these."""


class ListedMetrics(Measurements, MetricNotes):
    """A job's newest metrics in the list."""


class JobRow(JobState, ListedMetrics, JobProgress):
    """A job in the list."""


class JobList(JsonObject):
    """``GET /1/jobs``."""

    jobs: list[JobRow]


class MeasuredRound(Measurements):
    """The metrics of the parameters that a round has made."""

    round: int


class EvaluatedRound(MeasuredRound):
    """The last or the best round."""

    parameters: str
    chance: float | None = None
    """The accuracy of guesses."""
    images: int | None
    """The older name of ``held_out``."""
    held_out: int | None = None
    is_at_chance: bool | None
    is_personal: bool = False
    """The metrics need tensors that stay at the sites."""
    checked_by: int = 0
    """The number of sites at which the exported file reaches the metrics."""
    answers: str | None = None
    """For this and the next two, see ``agent.logic.bundles.answer_checks``."""
    answers_checked_on: str | None = None
    answers_checked_by: int = 0


class Cycles(JsonObject):
    """A standing job's ``[repeat]``, and how far it is."""

    labels_new: int
    hours_min: float
    cycles_max: int
    cycle: int
    """How many have begun."""
    completed_cycle: int = 0
    """The last that has completed its rounds."""
    versions: list[str]
    """The last ones."""


class Verdict(JsonObject):
    """The outcome of a check."""

    result: str
    """A ``CheckResult``."""
    reason: str


class NamedVerdict(Verdict):
    """A check of a job's model before its publication."""

    name: str


class RowsVerdict(Verdict):
    """How a job's code fares on this site's rows."""

    tried: int | None
    failed: int | None


class JobOutcome(MetricNotes):
    """What a job has made, and the keys of its file that explain that."""

    patience: int | None = None
    evaluate_only: bool = False
    start: str | None = None
    """A job's id, or ``a file``."""
    has_base: bool = False
    publish_as: str = ""
    publish_base: str = ""
    """If it publishes an adapter: ``NAME:VERSION`` of the model that applies it."""
    rule: str = "mean"
    bad_sites_max: int | None = None
    update_bits: int = 32
    result_bits: int = 32
    ranges: int = 1
    overlap: float = 0.0
    exchange_note: str = ""
    """Which of these four its recipe has chosen, and in further lines why."""
    metrics_noise: float | None = None
    """The rows by which each count of a site is typically off; 0 if no metrics leave; None without epsilon."""
    repeat: Cycles | None = None
    deploy_sites: Sequence[str] = ()
    checks: Sequence[NamedVerdict] = ()
    is_held_back: bool = False
    final: EvaluatedRound | None = None
    best: EvaluatedRound | None = None
    best_unknown: str = ""
    """Why no round can be the best."""
    published: str | None = None
    """``NAME:VERSION``."""


class JobSummary(JobState, JobOutcome, JobProgress):
    """What the whole job and a change of it have in common."""

    training: Training | None = None
    updates: OpenUpdates | None = None


class SiteMetrics(JsonObject):
    """What one site or region has measured."""

    name: str
    samples: int | None = None
    """Absent for the last parameters."""
    metrics: dict[str, float]


class NewestRound(Measurements):
    """What the newest committed round has counted, and how good its parameters were when it began."""

    evaluated_round: int | None = None
    """The round that has made these parameters."""
    participants: int | None
    """The number of counted updates."""
    samples: int | None


class WatchedJob(JobSummary, NewestRound):
    """A line of ``GET /1/jobs/{job}/watch``."""

    sites: Sequence[SiteMetrics] = ()
    """Some, those with the most samples first."""


class CountedUpdate(JsonObject):
    """An update that a round has counted. Each metric of its site is a further key."""

    site: str
    update_: str
    """Its digest."""
    samples: int
    round: int = 0
    """The round that it was made for, if it is late."""
    region: str = ""
    """The region whose sum it is, which has ended with the region's round ``until``."""
    until: int = 0
    name: str

    def find_metric(self, name: str) -> float | None:
        """Return the metric of this name, if the site has reported it."""
        metrics: dict[str, Any] = self
        return metrics.get(name)


class OmittedUpdate(JsonObject):
    """An update that a round has not counted."""

    site: str
    name: str
    reason: str


class RoundOmissions(JsonObject):
    """The sites of which a round has something to say."""

    round: int
    left_out: Sequence[OmittedUpdate] = ()
    outliers: Sequence[str] = ()


class RoundRow(RoundOmissions, MeasuredRound):
    """A committed round."""

    epoch: int
    aggregator: str
    parameters: str
    contributions: str
    committed_at: float | None
    counted: list[CountedUpdate]
    training: RoundFigures | None = None


class ParticipantRow(JsonObject):
    """A site or region in the open round."""

    site: str
    name: str
    state: str
    reason: str
    summary: str = ""
    """Only of the answering site: the reason without the text of an error."""


class CommitteeMember(JsonObject):
    """A member of a committee that has no aggregator."""

    name: str
    state: str
    """``silent``, ``unable``, ``able`` or ``unknown``."""
    reason: str


class ElectionObstacle(JsonObject):
    """What keeps a committee from electing an aggregator."""

    cause: str
    """``no_majority``, ``no_candidate``, ``out_of_reach``, ``collisions`` or ``under_way``."""
    why: str
    mend: str
    committee: list[CommitteeMember]


class VacantTime(JsonObject):
    """How long a job has had no aggregator."""

    since: float
    for_s: float


class Vacancy(VacantTime, ElectionObstacle):
    """Since when and why a job has no aggregator."""


class RegionJob(JsonObject):
    """What this site's region does for a job."""

    id: str
    name: str
    aggregator: str | None
    committee: list[str]
    epoch: int
    round: int
    started_from: int | None
    """A round of the whole job."""
    alone: int
    """The rounds since then."""
    activity: str
    waiting_for: str
    participants: list[ParticipantRow]
    unanswered: Sequence[Unanswered] = ()
    election: Vacancy | None = None
    rounds_done: Sequence[RoundOmissions] = ()


class JobSites(JsonObject):
    """Who runs a job, and on which terms."""

    committee: list[str]
    standbys: Sequence[str] = ()
    committee_trouble: str = ""
    """Why a change of the committee waits."""
    election: Vacancy | None = None
    region: RegionJob | None = None
    """None if the site takes part on its own."""
    privacy: JobProtection | None = None
    rows_here: RowsVerdict | None = None
    """Only for the operator."""
    barred_deploy_sites: Sequence[str] = ()
    """These are outside the job's residency."""
    changes_took_s: Sequence[float] = ()
    """The last changes of the register from this site."""
    recoveries: int = 0
    sites_per_round: int | None = None
    begin_by: int | None = None
    end_by: int | None = None
    value: dict[str, Any] | None
    """The register's ``JobValue``."""
    participants: list[ParticipantRow]
    participants_unanswered: Sequence[Unanswered] = ()
    unanswered: Sequence[Unanswered] = ()
    """Joins those of the participants, the region and the privacy."""


class SiteWarning(JsonObject):
    """A warning about the columns or the GPU of a site or region."""

    site: str
    name: str
    text: str


class JobWarnings(JsonObject):
    """What a job's last round knew about its sites."""

    warnings: Sequence[SiteWarning] = ()
    gpu_sites: Sequence[str] = ()


class JobDetails(JobSummary, JobSites, JobWarnings):
    """``GET /1/jobs/{job}``.

    With ``?updates=N`` it has only as many of the last rounds as hold about N updates, and with ``&until=R`` those up
    to round R.
    """

    waiting_for: str = ""
    rounds_done: list[RoundRow]
    final_sites: Sequence[SiteMetrics] = ()
    """What each site has found of the last parameters."""
    better_round: int | None = None
    """One of ``rounds_done`` that has a better score than ``best``, but on fewer held-out rows."""
    curves: JobCurves | None = None
    """Only for the web UI."""


class SavedCheckpoint(JsonObject):
    """The key ``checkpoint`` of the ``job.json`` that lies beside one."""

    round: int
    parameters: str
    folder_round: int | None = None
    """The round of the folder for transformers beside it, if there is one."""


class JobColumn(JsonObject):
    """A column that a job has read."""

    name: str
    kind: str


class JobColumns(JsonObject):
    """``GET /1/jobs/{job}/columns``."""

    columns: list[JobColumn]


class JobLog(JsonObject):
    """``GET /1/jobs/{job}/log``."""

    id: str
    log: str


class MovedStart(JsonObject):
    """What a draft says if the classes of the job's ``start`` have moved."""

    keeps_guard: bool = False
    start_warning: str = ""


class JobDraft(MovedStart):
    """``POST /1/jobs/draft``."""

    id: str
    committee: list[str]
    body: str
    """The document to sign, in base64."""
    warning: str = ""


class MeasuredTransfer(JsonObject):
    """One test of the link between two sites, in one direction."""

    source: str
    receiver: str
    bytes_per_s: float


class MeasuredLinks(JsonObject):
    """What a sample of a job's sites has just measured."""

    transfers: list[MeasuredTransfer]
    round_trip_s: float
    untested: dict[str, str]
    """Why not, by the site's name."""


class EarlierRounds(JsonObject):
    """A job with the same code and data."""

    job: str
    training_s: float
    """Of its slowest site, for as many steps as the new job has in a round."""
    parameters_bytes: int | None


class JobSurvey(JsonObject):
    """``POST /1/jobs/survey``: what a drafted job would meet."""

    sites: int
    """Those that offer it their data."""
    uncounted_sites: list[str]
    """Those that have not answered."""
    region_sites: list[int]
    hidden_sites: int
    """Those behind NAT."""
    metered_sites: int
    hidden_metered_sites: int
    """Those that are both."""
    has_launcher_sites: bool
    """Such a site cannot overlap, and the others wait for it."""
    links: MeasuredLinks | None
    earlier: EarlierRounds | None


class ServedContract(JsonObject):
    """``POST /1/contracts``: what a job's model has to stand in for. It is empty outside a learning loop."""

    metadata: str = ""
    contract: str = ""
    problem: str = ""
    """Why the contract is missing or incomplete."""
    target: str = ""
    has_older_sites: bool = False
    older_sites: str = "those before 0.4"
    """An agent of 0.4 names none."""


class Committee(JsonObject):
    """``POST /1/jobs/{job}/replace``."""

    committee: list[str]


class RecoveredJob(Committee):
    """``POST /1/jobs/{job}/recover``."""

    epoch: int
    round: int
    warning: str = ""


class AuditedUpdate(JsonObject):
    """What has become of an update of this site."""

    round: int
    update_: str
    samples: int
    standing: str
    counted_in: int | None = None
    whole_round: int | None = None
    """The round of the whole job that has counted the region's."""
    among: int
    epoch: int
    aggregator: str


class InclusionReport(JsonObject):
    """``GET /1/jobs/{job}/audit``."""

    job: str
    region: str = ""
    """The id of the region's job, if the rounds are its."""
    round: int
    checked: int
    findings: list[str]
    """Empty if all is sound."""
    unverifiable: Sequence[str] = ()
    """Those of ``findings`` that show no fault of the job: this site has lost its records, as by a restore."""
    rows: list[AuditedUpdate]
