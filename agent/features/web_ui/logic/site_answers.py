"""What the web UI shows of sites and of their upgrade."""

from collections.abc import Mapping, Sequence

from agent.foundation.json_object import JsonObject
from agent.wire.answers.members import RegionSums
from agent.wire.answers.status import Report
from agent.wire.answers.upgrades import ReleaseReport
from agent.wire.answers.waves import ShortenedWaves


class Firmware(JsonObject):
    """A site's machine, and how its versions differ from those of its kind."""

    machine: str
    profile: str
    versions: Mapping[str, str]
    differences: Sequence[str]


class SiteRow(JsonObject):
    """A member, with what its report adds. ``MemberRow`` explains the keys that both have."""

    site: str
    name: str
    region: str
    tier: str
    jurisdiction: str
    connection: str
    via: str
    address: str
    hidden: bool
    homes: Sequence[str]
    is_here: bool
    kind: str
    """``good``, ``warning``, ``bad`` or ``off``. Instead of ``good``, a site without a report is ``unknown``."""
    state: str
    causes: list[str]
    rtt_ms: float | None
    load: float
    models: int
    version: str | None
    cpu_share: float | None
    power_w: float | None
    temperature_c: float | None
    coordinate: Sequence[float] | None
    """In ms; the last is the height."""
    firmware: Firmware | None
    silent_min: int | None = None
    """Whole minutes since it was last heard."""
    last_heard_at: float | None = None
    """None while it is alive."""


class SitePage(JsonObject):
    """``GET /data/sites``: one page of the matching sites."""

    fleet_problems: list[str]
    """Each once, however many sites report it."""
    total: int
    matching: int
    page: int
    page_size: int
    counts: Mapping[str, int]
    """By kind, the sites that match but for their kind."""
    regions: list[RegionSums]
    """Of the same sites. Of too many, those with the most trouble."""
    region_count: int
    places: Mapping[str, Sequence[float]]
    """Latitude and longitude, by the name of a site or region."""
    sites: list[SiteRow]


class SiteDetails(JsonObject):
    """``GET /data/sites/{name}``."""

    site: SiteRow
    serving: list[str]
    report: Report | None
    problem: str
    """Why there is none."""


class SiteNames(JsonObject):
    """``GET /data/site-names``."""

    names: list[str]


class ShownRelease(ReleaseReport, ShortenedWaves):
    """The newest release, with only the listed sites."""


class UpgradeAtSite(JsonObject):
    """``GET /data/upgrade/release``."""

    release: ShownRelease | None


class UpgradePage(UpgradeAtSite):
    """``GET /data/upgrade``. The sites are those of a ``SitePage``."""

    sites: list[SiteRow]
    matching: int
    total: int
