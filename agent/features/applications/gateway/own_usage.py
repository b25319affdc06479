"""Lets an application read its own usage in the whole fleet."""

from typing import Final

from aiohttp import web
from aiohttp.hdrs import AUTHORIZATION

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.applications.logic.usage.query import PARAMETERS, read_query
from agent.foundation.errors import Busy, Refused, UsageError
from agent.foundation.token_bucket import SenderBuckets
from agent.gateway.requests.authorization import Scope
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.openapi import TEXT, Component, as_json, operation
from agent.gateway.rest.routes import Route
from agent.logic.serving.error_responses import Unauthenticated
from agent.logic.serving.plain_output_conversion import JSON
from agent.logic.serving.token_authentication import MAKE_ONE

REPORTS_BURST: Final = 20
REPORT_EVERY_S: Final = 10.0
"""For each application, after its burst. A report asks every site."""
APPLICATIONS_MAX: Final = 10_000
"""Those whose rate is remembered; ten times the design size."""


def usage_routes(gateway: Gateway) -> list[Route]:
    """Return the route. Every valid token may use it, whatever its scopes."""
    rates = SenderBuckets(REPORTS_BURST, 1 / REPORT_EVERY_S, APPLICATIONS_MAX)

    async def usage(request: web.Request) -> web.Response:
        application = gateway.authorizer.authenticate(request.headers.getall(AUTHORIZATION, []), request.remote)
        if application.scopes is None:
            raise Unauthenticated("only an application's token can read its usage", mend=MAKE_ONE, reason="missing")
        given = dict(request.query)
        if len(given) < len(request.query):
            raise UsageError("a parameter is given more than once", mend="write by=model,day")
        if given.setdefault("application", application.name) != application.name:
            raise Refused(f"this token reads only the usage of {application.name!r}")
        query = read_query(given, wall_s())
        if not rates.take(application.name, monotonic_s()):
            raise Busy("the usage is read too often", why="each report asks all sites", retry_after_s=REPORT_EVERY_S)
        report = await gateway.control.ask_usage(query.spell())
        return web.Response(status=report.status, body=report.body, content_type=JSON)

    entry = operation(
        "The requests, tokens, compute time and latency target of the token's application, in the whole fleet",
        as_json(Component("UsageReport", {"type": "object", "required": ["rows", "targets", "is_complete"]})),
        (400, 413, 503),
        query=dict.fromkeys(PARAMETERS, TEXT),
    )
    return [Route("GET", "/v2/usage", usage, Scope(), entry, checks_own_scope=True)]
