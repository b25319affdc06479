"""Routes state who may use them in the web UI."""

import pytest
from aiohttp import web

from agent.daemon.api.roles import PageRoute, may_use
from tests.unit.daemon.api.stated_roles import stated_roles

RELEASED = {
    "viewer": """
        GET /1/audit/flows, GET /1/jobs, GET /1/members, GET /1/models, GET /1/privacy, GET /1/reviews,
        GET /1/reviews/{digest}, GET /1/rollouts, GET /1/gpus, GET /1/route/explain, GET /1/status, GET /1/upgrade,
        GET /data/history, GET /data/job/summary, GET /data/model, GET /data/models, GET /data/models/requests,
        GET /data/site-names, GET /data/sites, GET /data/sites/{name}, GET /data/upgrade, GET /data/upgrade/release,
        GET /events
    """,
    "reviewer": """
        GET /1/code/{digest}, POST /1/reviews, POST /sign/prepare, POST /sign/submit
    """,
    "admin": """
        GET /1/enrolment, POST /1/questions/{question}, POST /1/sites/{name}/{question}, POST /1/statistics
    """,
}


def test_released_routes_keep_their_roles() -> None:
    released = {route.strip(): role for role, routes in RELEASED.items() for route in routes.split(",")}
    assert released.items() <= stated_roles().items()


def test_each_role_may_do_what_the_lower_ones_may() -> None:
    allowed = {role: [needed for needed in RELEASED if may_use(role, needed)] for role in RELEASED}
    assert allowed == {"viewer": ["viewer"], "reviewer": ["viewer", "reviewer"], "admin": [*RELEASED]}


def test_a_route_that_changes_something_cannot_be_for_viewers() -> None:
    async def change(_: web.Request) -> web.Response:
        return web.Response()

    with pytest.raises(AssertionError, match="viewers change nothing"):
        PageRoute("viewer", web.post("/1/cameras", change))
