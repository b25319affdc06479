"""Lets an application read how much is left of its limits."""

from aiohttp import web
from aiohttp.hdrs import AUTHORIZATION

from agent.features.applications.gateway.application_limits import ApplicationLimits
from agent.gateway.requests.authorization import Scope
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_http import json_response
from agent.gateway.rest.openapi import Component, as_json, operation
from agent.gateway.rest.routes import Route
from agent.logic.serving.error_responses import Unauthenticated
from agent.logic.serving.token_authentication import MAKE_ONE


def limit_routes(gateway: Gateway) -> list[Route]:
    """Return the route. Every valid token may use it, also beyond its limits."""
    stage = gateway.state.application_limits
    assert isinstance(stage, ApplicationLimits)

    async def limits(request: web.Request) -> web.Response:
        application = gateway.authorizer.authenticate(request.headers.getall(AUTHORIZATION, []), request.remote)
        if application.scopes is None:
            raise Unauthenticated("only an application's token can read its limits", mend=MAKE_ONE, reason="missing")
        return json_response(await stage.describe(application.name))

    keys = ["application", "is_current", "is_complete", "limits"]
    schema = Component("Limits", {"type": "object", "required": keys})
    entry = operation("What is left of the rates and quotas of the token's application", as_json(schema))
    return [Route("GET", "/v2/limits", limits, Scope(), entry, checks_own_scope=True)]
