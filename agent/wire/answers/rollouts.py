"""The rollouts of models, and whether sites can measure their conditions."""

from collections.abc import Sequence

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject
from agent.wire.answers.waves import WaveProgress


class RolloutTerms(JsonObject):
    """The keys of ``[deployment.MODEL.rollout]`` in a catalog file."""

    waves: Sequence[float]
    observe_s: float
    error_rate_max: float
    p99_ms_max: float
    p99_ratio_max: float
    requests_min: int
    is_paused: bool = False
    accuracy_min: float
    holdout: str
    patience_s: float = 0.0
    target: str = ""
    inputs: Sequence[str] = ()
    classes: Sequence[str] = ()
    better_on: str = ""
    answer_field: str = ""
    metric: str = ""
    loss_budget: float = 0.0


class ModelRollout(WaveProgress):
    """The rollout of a version, in progress or ended."""

    model: str
    version: str
    previous: str
    established: str
    """The version that serves until the new one has proved itself."""
    terms: RolloutTerms


class RolloutList(JsonObject):
    """``GET /1/rollouts``."""

    rollouts: list[ModelRollout]


class AccuracyReadiness(JsonObject):
    """Why the site cannot make the test, or nothing, and the result of the version as it is loaded there."""

    obstacle: str
    has_passed: bool
    has_failed: bool


class SurveyedVersion(JsonObject):
    """Which sites can measure the accuracy of a deployed version."""

    model: str
    version: str
    has_waves: bool
    is_undecided: bool
    """Its rollout has neither ended nor failed."""
    sites: dict[str, AccuracyReadiness]
    unanswered: list[Unanswered]


class AccuracySurveys(JsonObject):
    """``GET /1/rollouts/accuracy``."""

    surveys: list[SurveyedVersion]


class Baseline(JsonObject):
    """``GET /1/rollouts/baseline``: whether a version has had enough requests to compare its successor with."""

    requests: int
    """The most that one site has had."""
    is_complete: bool
    """All sites have told theirs."""
