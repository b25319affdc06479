"""Which role may use which route of the web UI. A route that is not listed here is for admins only."""

from typing import Literal, TypeAlias

Role: TypeAlias = Literal["viewer", "reviewer", "admin"]

FOR_VIEWERS = frozenset(
    {
        "GET /events",
        "GET /1/status",
        "GET /1/members",
        "GET /1/models",
        "GET /1/jobs",
        "GET /1/privacy",
        "GET /1/rollouts",
        "GET /1/route/explain",
        "GET /1/upgrade",
        "GET /1/audit/flows",
        "GET /1/reviews",
        "GET /1/reviews/{digest}",
        "GET /data/sites",
        "GET /data/sites/{name}",
        "GET /data/site-names",
        "GET /data/models",
        "GET /data/models/requests",
        "GET /data/model",
        "GET /data/history",
        "GET /data/job/summary",
        "GET /data/upgrade",
        "GET /data/upgrade/release",
    }
)
"""They change nothing, run no model, and give out no secret, log, setting, code or trained parameter."""
FOR_REVIEWERS = FOR_VIEWERS | {"GET /1/code/{digest}", "POST /1/reviews", "POST /sign/prepare", "POST /sign/submit"}
"""The site takes only the documents that the browser's key may sign."""


def may_use(role: Role, route: str) -> bool:
    """``route``: the method and the path as it was registered, such as ``GET /data/sites/{name}``."""
    return role == "admin" or route in (FOR_REVIEWERS if role == "reviewer" else FOR_VIEWERS)
