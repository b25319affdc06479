"""What the web UI shows of models and their rollouts."""

from collections.abc import Mapping, Sequence

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject
from agent.wire.answers.models import ListedVersion, ModelAtSite, RequestMetrics
from agent.wire.answers.rollouts import ModelRollout
from agent.wire.answers.waves import ShortenedWaves


class SiteColumn(JsonObject):
    """A site, or in a large fleet a region or a jurisdiction."""

    name: str
    region: str
    jurisdiction: str
    is_alive: bool


class VersionLine(JsonObject):
    """A version, and where it is served."""

    name: str
    version: str
    kind: str
    bytes: int
    residency: list[str]
    is_default: bool
    is_retired: bool
    is_on_request: bool = False
    sites: str = ""
    """A letter for each column. ``.``: none, ``r``: ready, ``l``: loading, ``u``: unloaded by hand, ``f``: failing,
    ``x``: refused, ``a``: the site is away."""


class RolloutBrief(JsonObject):
    """A rollout without its sites."""

    model: str
    version: str
    previous: str
    established: str
    is_stopped: bool
    is_paused: bool
    better_on: str = ""
    is_held: bool = False
    waves: Sequence[Mapping[str, int]] = ()
    """For each wave, the number of its sites in each stage."""


class ModelOverview(JsonObject):
    """``GET /data/models``."""

    unit: str
    """What a column stands for: ``site``, ``region`` or ``jurisdiction``."""
    site_count: int
    sites: list[SiteColumn]
    models: list[VersionLine]
    left_out: int
    """The number of further versions."""
    rollouts: list[RolloutBrief]


class RequestTotals(JsonObject):
    """The recent requests for a version at all sites."""

    requests: int
    per_s: float
    """In the last minute."""
    errors: int
    p99_ms: float
    """Of the slowest site."""


class FleetRequests(JsonObject):
    """``GET /data/models/requests``."""

    models: dict[str, RequestTotals]
    """By ``MODEL:VERSION``."""
    silent: list[str]
    asked: int
    unanswered: list[Unanswered]


class SiteWithMetrics(ModelAtSite):
    """A version at one site, with its recent requests."""

    figures: RequestMetrics | None
    is_silent: bool


class ShownVersion(ListedVersion):
    """A version with the listed sites."""

    sites: Sequence[SiteWithMetrics]
    states: Mapping[str, int]
    """The number of all its sites in each state."""


class ShownRollout(ModelRollout, ShortenedWaves):
    """A rollout with only the listed sites."""


class Placement(JsonObject):
    """The fields of a ``Deployment`` that say where it is served."""

    is_active: bool
    version: str
    sites: Sequence[str]
    tiers: Sequence[str]
    regions: Sequence[str]
    jurisdictions: Sequence[str]
    replicas: int
    replicas_min: int
    replicas_max: int
    idle_s: float
    accelerator: str
    memory_bytes_min: int
    power_free_w_min: float


class ModelDetails(JsonObject):
    """``GET /data/model``."""

    sample_s: float
    versions: list[ShownVersion]
    placement: Placement | None
    """None if it has no deployment, like a model that a training job has published."""
    rollout: ShownRollout | None
    unanswered: list[Unanswered]


class ModelExample(JsonObject):
    """One request, as code to copy."""

    title: str
    """What it asks of a language model; empty for other models."""
    curl: str
    python: str
    files: list[str]
    """The names of the files that it reads."""


class ModelExamples(JsonObject):
    """``GET /data/model/examples``. The request that the model most likely accepts comes first."""

    examples: list[ModelExample]
    token_variable: str
    """The environment variable from which they read a token; empty if they send none."""
    is_local: bool
    """Their address works only on the site's machine."""


class TestedExample(JsonObject):
    """``POST /data/model/examples/test``."""

    index: int
    problem: str
    """The gateway's response if the model has answered none of them; otherwise empty."""
