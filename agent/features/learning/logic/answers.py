"""The answers about samples, reviews and learning. The learning worker makes most of them."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject
from agent.wire.answers.learning import ComparisonMetrics, DatasetLearning, LearningReport, Quality, QualityMetrics
from agent.wire.answers.privacy import LedgerReport


class FromSite(JsonObject):
    """The name of the site from which a part comes."""

    site: str


class SiteLearning(FromSite, LearningReport):
    """One site's report."""


class FleetLearning(JsonObject):
    """The reports of the sites that the web UI shows."""

    sites: list[SiteLearning]
    silent: list[str]
    unasked: int
    unanswered: list[Unanswered]


class LearningRow(FromSite, DatasetLearning):
    """A row of ``atoll learning status``."""


class WorkerQuality(Quality):
    """The quality as the worker reports it. The control process removes these keys."""

    public: Sequence[str]
    """The classes that the model names."""
    all_classes: Sequence[QualityMetrics] | None = None
    """``versions`` with every recall."""


class SampleCounts(JsonObject):
    """What a labeller learns of a data set. An admin at its own site gets the rest of the worker's status too."""

    model: str
    samples: int
    labelled: int
    model_labelled: int


class CountsByDataset(JsonObject):
    """The data sets that a person may label."""

    datasets: dict[str, SampleCounts]


class ListedSample(JsonObject):
    """The fields of ``Sample``, which explains them. Labellers get None for the three that may identify a person."""

    id: str
    at: float
    reason: str
    version: str
    application: str
    request: str | None
    body_id: str | None
    row: int
    rows: int
    source: str
    digest: str
    bytes: int
    file: str
    width: int
    height: int
    held_for: str
    labeller: str | None
    teacher: str
    labelled_at: float | None
    cells: dict[str, Any] | None
    answer: Any
    label: Any
    """A class, a number or a list of ``LabelledBox``, as the data set's ``task`` says."""
    weight: float
    is_settled: bool
    keys_: dict[str, Any] | None
    derives_from: Sequence[dict[str, Any]]


class SamplePage(JsonObject):
    """Some samples, and the kind of their labels."""

    task: Literal["boxes", "class", "value"]
    classes: Sequence[str]
    label_column: str
    samples: list[ListedSample]
    next: int | None = None
    """Where the next page of labelled samples begins."""


class Labelled(JsonObject):
    """How many samples have got a label."""

    labelled: int


class KeyPage(JsonObject):
    """See ``SampleRoute.KEYS``."""

    rows: Sequence[Any]
    next: int | None


class ReadingPage(JsonObject):
    """See ``SampleRoute.READINGS``."""

    rows: Sequence[Any]
    next: int | None
    silence: str
    """The label of readings that nobody reports."""
    sources: Sequence[Sequence[str]] | None = None


class Settled(JsonObject):
    """How many readings have become samples."""

    settled: int


class Disagreement(JsonObject):
    """A labelled case on which two versions differ: a ``sample``, or a period of a ``device``."""

    sample: str | None = None
    device: str | None = None
    start_s: float
    end_s: float
    readings: int = 0
    label: object
    served: object
    candidate: object
    served_alarms: int = 0
    candidate_alarms: int = 0
    outcome: str
    """For the candidate: ``win``, ``loss`` or ``tie``."""


class LostAlarm(JsonObject):
    """An alarm that only the served version raises."""

    symptom: str


class CheckDetails(JsonObject):
    """The results of the checks that a candidate must pass."""

    lost_alarms: list[LostAlarm]
    required_cases: int
    problem: str
    is_checking: bool


class Disagreements(JsonObject):
    """The running comparison, and the cases on which its versions differ."""

    comparison: ComparisonMetrics | None
    disputes: list[Disagreement]
    """The newest first."""
    disputes_total: int


class Review(Disagreements, CheckDetails):
    """What a person needs to decide the running comparison."""


class DatasetSites(JsonObject):
    """The other sites that may have a person."""

    sites: list[str]
    """They have a data set of this name."""
    with_other_datasets: Sequence[str] = ()
    unanswered: Sequence[Unanswered] = ()


class OwnData(JsonObject):
    """A person's rows in the operator's own table."""

    path: str
    has_query: bool
    is_all_data: bool = False
    """The data set collects nothing."""
    rows: int | None
    """None: the table cannot be searched."""
    is_complete: bool
    similar: int = 0
    """Rows with another spelling of the key."""


class UnerasedData(JsonObject):
    """What an erasure cannot delete of a person. It is empty if no person is named."""

    published: Mapping[str, str] | None = None
    """The model of each job on the data set."""
    own_data: OwnData | None = None


class Forgotten(UnerasedData):
    """What ``atoll dataset forget`` has deleted, or would delete, and what stays."""

    forgotten: int | None
    """None: all samples."""
    labelled: int | None
    left: int
    waiting: int = 0
    in_memory: int = 0
    unsearchable: int = 0
    forgotten_elsewhere: Mapping[str, int] | None = None
    left_elsewhere: Mapping[str, int] | None = None
    """Both count rows of the site's other data sets."""
    similar: int = 0
    """Rows with another spelling of the key."""
    was_repeated: bool = False
    """The site has already erased the person from restored samples."""
    not_reached: Sequence[str] | None = None
    events: int = 0
    undelivered_events: int = 0
    unclear_events: int = 0
    warning: str | None = None
    was_found: bool = False
    """Now, or by the command that began the erasure."""
    erasure: str | None = None
    """Its id in the audit log."""
    ledger: LedgerReport | None = None
    other_sites: DatasetSites | None = None
    """The command adds these two."""


class WorkerForgotten(Forgotten):
    """The worker's part. The control process removes these keys."""

    affects_jobs: Mapping[str, bool] | None = None
    """For each changed data set, whether the copy for jobs has shrunk."""
    searched: Sequence[str] = ()
    journal: str = ""
    """After a trial: the packed addition to the journal of erasures, in hexadecimal."""
