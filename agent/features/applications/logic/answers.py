"""The answers about the limits and the usage of applications; docs/operate/usage.md explains the keys of usage."""

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject


class ApplicationRow(JsonObject):
    """An application that has an entry or a token."""

    name: str
    state: str
    """``active``, ``suspended`` or ``withdrawn``."""
    tokens: int
    entry: dict[str, object] | None
    """The keys that differ from their defaults."""


class ApplicationList(JsonObject):
    """``GET /1/applications``."""

    applications: list[ApplicationRow]
    is_token_required: bool
    """At the answering site. No entry applies to a request without a token."""


class LimitBalance(JsonObject):
    """What is left of one limit."""

    limit: int
    used: int
    held: int
    """For requests that are under way."""
    remaining: int
    resets_at: int | None
    """Only a quota has this Unix time."""


class LimitedApplication(JsonObject):
    """An application that has limits."""

    application: str
    coordinator: str
    limits: dict[str, LimitBalance]
    """By the key in its entry."""
    problem: str
    """Why the figures are missing, or may be too low."""


class LimitList(JsonObject):
    """``GET /1/limits``."""

    applications: list[LimitedApplication]


class UsageGroup(JsonObject):
    """A row has those of these keys by which the report is grouped."""

    application: str = ""
    model: str = ""
    requested_model: str = ""
    site: str = ""
    site_id: str = ""
    served_by: str = ""
    residency: str = ""
    month: str = ""
    day: str = ""
    hour: str = ""


class UsageRow(UsageGroup):
    """The requests of one group that have had one outcome."""

    outcome: str
    requests: int
    prompt_tokens: int
    cached_tokens: int
    answer_tokens: int
    estimated_tokens: int
    compute_s: float
    unmeasured: int
    target_met: int
    target_missed: int
    fallbacks: int
    calls: int


class TargetRow(UsageGroup):
    """How many requests of one group have met their latency target."""

    met: int
    missed: int
    share: float
    target_share: float | None


class UsageReport(JsonObject):
    """``GET /1/usage``, and ``GET /v2/usage`` of the gateway. It begins with the parameters of the query."""

    since: str
    until: str
    time_zone: str
    by: list[str]
    application: str
    model: str
    withheld_from: str
    is_complete: bool
    unanswered: list[Unanswered]
    withheld_applications: list[str]
    problems: dict[str, str]
    """By site."""
    copied_until: dict[str, float]
    """By absent site: the Unix time at which the copies of its usage end."""
    rows: list[UsageRow]
    targets: list[TargetRow]
