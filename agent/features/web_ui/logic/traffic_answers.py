"""What the overview shows of the requests in the last minutes. A figure that was not measured is None."""

from agent.features.web_ui.logic.answers import MissingSite, RequestSums
from agent.foundation.json_object import JsonObject


class RecentTraffic(JsonObject):
    """The requests of applications, for one model or for all."""

    total: RequestSums
    """Of all steps."""
    per_s: float | None
    """In the last minute, as far as it was measured."""
    per_s_by_step: list[float | None]


class TrafficSums(RecentTraffic):
    """The requests of some sites together."""

    step_s: int
    p50_ms_by_step: list[float | None]
    p99_ms_by_step: list[float | None]
    errors_percent_by_step: list[float | None]
    """The failed requests. A rejected one is its client's mistake, and no error of a model or a site."""
    models: dict[str, RecentTraffic]
    """The busiest."""
    has_more_models: bool
    """Whether the requests for some models are left out. If not, a model that is not listed has had none."""


class TrafficSites(JsonObject):
    """Which sites the figures cover."""

    site_count: int
    asked: int
    counted: int
    """Those of the asked sites that are not ``missing``."""
    missing: list[MissingSite]
    fresh_s: float
    """The sites are asked again after so long."""


class FleetTraffic(TrafficSums, TrafficSites):
    """``GET /data/traffic``."""
