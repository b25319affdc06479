"""What sites tell each other about the data sets that collect. A figure that is withheld is None."""

from collections.abc import Mapping, Sequence

from agent.foundation.json_object import JsonObject


class DriftState(JsonObject):
    """The test for a drift of the model's confidence."""

    level: float
    """1 raises the alarm."""
    since_s: float
    """The Unix time of the alarm; 0: none."""
    hours_lacking: int
    """Until the test begins."""
    history: Sequence[Sequence[float]] = ()
    """Pairs of Unix time and level, if they were asked for."""


class QualitySubject(JsonObject):
    """A version, or a period."""

    version: str = ""
    until_s: float = 0
    """When that version has last answered."""
    at: float = 0
    """The start of the period."""


class QualityMetrics(QualitySubject):
    """How good its answers were."""

    labels: int
    value: float | None
    recalls: dict[str, float]
    is_model_labelled: bool


class QualityAlert(JsonObject):
    """A figure that has fallen or moved."""

    kind: str
    """``metric``, ``recall`` or ``share``."""
    name: str
    """The class; empty for the metric."""
    since_s: float
    before: float
    now: float
    metric: str = ""
    """What ``before`` and ``now`` are, if not the data set's metric."""
    is_model_labelled: bool


class Quality(JsonObject):
    """How good the served answers are, by the labels."""

    metric: str
    versions: Sequence[QualityMetrics] = ()
    """The newest first."""
    classes: int = 0
    alerts: Sequence[QualityAlert] = ()
    share_days_lacking: int = 0
    history: Sequence[QualityMetrics] = ()
    shares: Mapping[str, Sequence[Sequence[float | None]]] | None = None
    """For each class, pairs of a day and its share of that day's answers."""


class LossAccount(JsonObject):
    """What the served versions have gained or lost against the first one, in points."""

    model: str
    first: str
    served: str
    opened_s: float
    labels: int
    budget: float
    gain: float
    loss: float
    is_spent: bool
    must_return: bool
    obstacle: str


class FailureMetrics(JsonObject):
    """The failures that two versions have found, and their false alarms."""

    served: Mapping[str, float | None]
    candidate: Mapping[str, float | None]
    counts: Mapping[str, float | None]
    """Those that several sites add up."""
    summary: list[str]


class ComparedVersions(JsonObject):
    """A candidate, and the version that it has to beat."""

    model: str
    version: str
    served: str


class ComparisonMetrics(ComparedVersions):
    """How a comparison stands."""

    begun_s: float
    is_previous: bool = False
    """The site has switched from this version to ``served``."""
    wins: int | None = None
    losses: int | None = None
    unlabelled: int | None = None
    obstacle: str | None = None
    reason: str | None = None
    metric: str | None = None
    labels: int | None = None
    model_labelled: int | None = None
    served_value: float | None = None
    candidate_value: float | None = None
    failures: FailureMetrics | None = None


class ShownComparison(ComparisonMetrics):
    """A comparison with its verdict in words."""

    verdict: str | None
    """``comparing``, ``better``, ``not better`` or ``undecided``."""


class DatasetMetrics(JsonObject):
    """How learning goes on a data set."""

    model: str
    samples: int | None = None
    labelled: int | None = None
    model_labelled: int | None = None
    drift: DriftState | None = None
    quality: Quality | None = None
    bias: str | None = None
    waiting: int | None = None
    """Rows that wait for feedback."""
    problems: list[str] | None = None
    account: LossAccount | None = None
    comparisons: list[ShownComparison]
    """The latest candidate first."""


class DatasetVersions(JsonObject):
    """A data set, and the versions that answer for it, each as ``MODEL:VERSION``."""

    dataset: str
    serving: list[str]


class DatasetLearning(DatasetVersions, DatasetMetrics):
    """A data set that collects."""

    residencies: Sequence[Sequence[str]] = ()


class LearningReport(JsonObject):
    """A row for each data set that collects."""

    datasets: list[DatasetLearning]
    unreported: Sequence[str] = ()
    """Data sets that should collect, but are not open."""


class PersonDatasets(JsonObject):
    """All data sets of a site, and those that may have persons: they name a ``person``, collect, or once did."""

    names: list[str]
    with_persons: list[str]
