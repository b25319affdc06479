"""What the web UI shows of models and their rollouts."""

from collections.abc import Mapping, Sequence

from agent.features.web_ui.logic.answers import Drafts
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
    errors: int
    p99_ms: float
    """Of the slowest site."""


class FleetRequests(JsonObject):
    """``GET /data/models/requests``."""

    window_s: float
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


class ModelDetails(JsonObject):
    """``GET /data/model``."""

    window_s: float
    sample_s: float
    versions: list[ShownVersion]
    rollout: ShownRollout | None
    unanswered: list[Unanswered]


class DeploymentDraft(Drafts):
    """``POST /data/rollout/{change}``."""

    version: str
    former: str
    """The version that serves now."""
