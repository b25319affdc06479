"""Where a request would go, and why not to the other sites."""

from collections.abc import Sequence

from agent.foundation.json_object import JsonObject


class ConsideredSite(JsonObject):
    """A site that was considered for the request."""

    site: str
    """The beginning of its id."""
    name: str
    is_local: bool
    jurisdiction: str


class CandidateSite(ConsideredSite):
    """A site that may answer."""

    predicted_ms: float
    """Its score, of which the next four are the parts."""
    rtt_ms: float
    queue_ms: float
    service_ms: float
    penalty_ms: float
    known_tokens: int = 0
    """Of the prompt, which it has read before."""
    breaker: str
    held: str
    """Why it is asked only after the others."""


class RemovedSite(ConsideredSite):
    """A site that may not answer."""

    removed_by: str


class RouteExplanation(JsonObject):
    """``GET /1/route/explain``."""

    model: str
    version: str
    model_residency: list[str]
    request_residency: list[str]
    policies: list[str]
    """Those that narrow where it may be answered."""
    chosen: str
    """The name of a site; empty if none may answer."""
    loads_in: Sequence[str] = ()
    """The jurisdictions in which a site would load the model for the request."""
    prompt_tokens: int | None = None
    """This and the next: for a language model, the lengths of its last request here."""
    answer_tokens: int | None = None
    candidates: list[CandidateSite]
    """The best first."""
    removed: list[RemovedSite]
