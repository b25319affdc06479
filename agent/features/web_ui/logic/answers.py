"""The answers about the web UI's sessions, signatures, pushes and curves."""

from collections.abc import Mapping, Sequence

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject


class AboutPage(JsonObject):
    """What the page is told of the site once somebody has signed in."""

    name: str = ""
    signs: bool = False
    """The site has an admin key of its own."""
    page: str = ""
    """Changes with the page's files."""


class MenuEntry(JsonObject):
    """A view that the session may open. ``View`` explains the keys."""

    name: str
    title: str
    module: str
    role: str
    position: int
    group: str
    is_used: bool


class UnusedViews(JsonObject):
    """``GET /data/unused-views``."""

    names: list[str]


class SessionState(AboutPage):
    """Whether the browser is signed in, and if so, as whom."""

    signed_in: bool
    refusal: Mapping[str, str] | None = None
    """The error, if the browser may not sign in."""
    is_local: bool = False
    """The session began with ``atoll ui``."""
    role: str = ""
    views: Sequence[MenuEntry] = ()
    person: str = ""
    is_admin_key: bool = False
    """About the query's ``key``."""


class SignInChallenge(JsonObject):
    """What an admin signs in order to sign in."""

    challenge: str


class Drafts(JsonObject):
    """The packed bodies of documents in base64, for an admin to sign."""

    bodies: list[str]


class UnsignedDocuments(JsonObject):
    """The bytes that the browser signs, in base64."""

    unsigned: list[str]


class RequestSignature(JsonObject):
    """The id of the site's own admin key, and its signature of a request for statistics, in hexadecimal."""

    author: str
    signature: str


class CommandMessage(JsonObject):
    """A line of ``POST /commands``, with exactly one key. ``key``, ``sign`` and ``warnings`` wait for a reply."""

    id: str = ""
    """Comes first, and names the run in replies."""
    output: str = ""
    """What the command prints."""
    note: str = ""
    """What it prints to standard error."""
    key: bool = False
    """Reply with the admin's public key in hexadecimal."""
    sign: str = ""
    """Bytes in base64. Reply with their signature in hexadecimal."""
    warnings: Sequence[str] = ()
    """Reply with an empty line to go on."""
    error: Mapping[str, str] | None = None
    """The command has failed: ``what``, ``why`` and ``mend``."""
    code: int = 0
    """It has ended with this exit code."""


class PushState(JsonObject):
    """A push of a model from the browser."""

    id: str
    name: str
    state: str
    """``uploading``, ``running``, ``signing``, ``done`` or ``failed``."""
    lines: Sequence[str]
    bodies: Sequence[str]
    """The documents to sign."""
    is_published: bool
    failure: Mapping[str, str] | None


class LatestPush(JsonObject):
    """The push that runs, or the last one."""

    deployment: PushState | None


class BegunPush(JsonObject):
    """A new push."""

    id: str


class RequestSums(JsonObject):
    """The requests of applications in a whole period. All are None where they are withheld."""

    requests: int | None
    failed: int | None
    rejected: int | None
    p50_ms: float | None
    p99_ms: float | None


class SiteSums(JsonObject):
    """A site that has sent its history."""

    name: str
    clock_ahead_s: int
    received: int | None
    """Requests of other sites."""


class SiteTotal(SiteSums, RequestSums):
    """The same with the requests of its applications."""


class CurveMetrics(JsonObject):
    """The curves of some sites together."""

    first_at: int
    step_s: int
    curves: dict[str, list[float | None]]
    """By name, a value for each step; None where nothing is known."""
    total: RequestSums
    by_site: list[SiteTotal]


class MissingSite(JsonObject):
    """A site whose history is missing."""

    name: str
    why: str


class HistorySites(JsonObject):
    """Which sites the curves are of."""

    site_count: int
    """How many were meant."""
    asked: int
    sites: list[str]
    models: list[str]
    """Both are names to choose from."""
    missing: list[MissingSite]
    unanswered: list[Unanswered]


class FleetHistory(CurveMetrics, HistorySites):
    """``GET /data/history``."""


class HistoryProgress(JsonObject):
    """``GET /data/history`` while the first answers are still coming. It is empty before the sites are asked."""

    asked: int = 0
    answered: int = 0
