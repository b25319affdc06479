"""The routes by which balancers and clients outside the sites choose a site."""

from functools import partial
from random import Random
from typing import Any

from aiohttp import web
from aiohttp.hdrs import AUTHORIZATION, CACHE_CONTROL

from agent.drivers.system.clock import monotonic_s
from agent.foundation.state_machine_interface import NEVER
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.peer_calls import RESIDENCY_HEADER
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.authorization import READ_MODEL, Scope
from agent.gateway.requests.availability import (
    first_available,
    name_answering_version,
    wait_for_verdicts,
    why_out_of_service,
)
from agent.gateway.requests.headers import read_requester, read_routing
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_http import json_response
from agent.gateway.rest.open_inference_schemas import MODEL_ERRORS
from agent.gateway.rest.openapi import FLAG, NAME, TEXT, as_json, list_of, object_of, operation
from agent.gateway.rest.routes import Route
from agent.logic.routing.public_addresses import EntryRules, choose_public_sites
from agent.logic.routing.site_eligibility import parse_residency, resolve
from agent.logic.serving.error_responses import ScopeLacking
from agent.logic.serving.token_authentication import Application, infer


def site_choice_routes(gateway: Gateway) -> list[Route]:
    """Return the check of a model, and the list of addresses, which every valid token may read."""
    check = operation(
        "Whether this site can get the model or its fallback answered now; 503 if not",
        as_json(object_of({"name": NAME, "answered_by": NAME})),
        MODEL_ERRORS,
        headers={RESIDENCY_HEADER: TEXT},
    )
    address = object_of({"site": NAME, "url": NAME, "jurisdiction": TEXT})
    addresses = operation(
        "Public addresses of sites that the application may use",
        as_json(object_of({"addresses": list_of(address), "may_use_this_site": FLAG})),
        MODEL_ERRORS,
        headers={RESIDENCY_HEADER: TEXT},
        query={"model": TEXT},
    )
    check_model = partial(_check_model, gateway)
    list_addresses = partial(_list_addresses, gateway, Random())  # noqa: S311 - a choice among equals
    return [
        Route("GET", "/v2/models/{model}/available", check_model, READ_MODEL, check),
        Route("GET", "/v2/models/{model}/versions/{version}/available", check_model, READ_MODEL, check),
        Route("GET", "/v2/addresses", list_addresses, Scope(), addresses, checks_own_scope=True),
    ]


async def _check_model(gateway: Gateway, request: web.Request) -> web.Response:
    state = gateway.state
    name = request.match_info["model"]
    version = request.match_info.get("version")
    application = _authenticate(gateway, request)
    requester = read_requester(state.tenants, application.name, request.headers)
    routing = read_routing(state, name, version, request.headers, None, application.name)
    # A balancer's token may run no model, and asks for those who may run all.
    account = requester.account if _may_run(application, name) else ""
    asked = InferenceRequest(
        "", routing, None, b"", NEVER, is_default=version is None, headers=request.headers, account=account
    )
    routings = [routing, *gateway.endpoints.models.fallbacks.list_known(asked)]
    await wait_for_verdicts(state, routings)
    available = first_available(state, routings, requester.application, monotonic_s())
    answered_by = name_answering_version(state, available, is_default=version is None)
    return _uncached({"name": name, "answered_by": answered_by})


async def _list_addresses(gateway: Gateway, rng: Random, request: web.Request) -> web.Response:
    state = gateway.state
    application = _authenticate(gateway, request)
    rules = _read_rules(state, application, request)
    view = state.view
    is_allowed_here = rules.allows(view, view.jurisdiction)
    addresses = []
    if gateway.settings.public_url and is_allowed_here and not why_out_of_service(state):
        addresses.append(_address(view.name, gateway.settings.public_url, view.jurisdiction))
    if application.valid_in is not None or application.scopes is None:  # a token of the fleet, or none
        sites = choose_public_sites(view, rules, rng)
        addresses += (_address(site.name, site.public_url, site.jurisdiction) for site in sites)
    return _uncached({"addresses": addresses, "may_use_this_site": is_allowed_here})


def _read_rules(state: SiteState, application: Application, request: web.Request) -> EntryRules:
    labels = [application.valid_in or (), parse_residency(request.headers.get(RESIDENCY_HEADER))]
    if (entry := state.applications.get(application.name)) is not None:
        labels.append(entry.residency)
    name, _, version = request.query.get("model", "").partition(":")
    if name:
        application.require(READ_MODEL.needs({"model": name}))
        labels.append(resolve(state.view, name, version or None).residency)
    return EntryRules(application.name, name, tuple(labels))


def _authenticate(gateway: Gateway, request: web.Request) -> Application:
    return gateway.authorizer.authenticate(request.headers.getall(AUTHORIZATION, []), request.remote, request.headers)


def _may_run(application: Application, model: str) -> bool:
    try:
        application.require([infer(model)])
    except ScopeLacking:
        return False
    return True


def _address(site: str, url: str, jurisdiction: str) -> dict[str, str]:
    return {"site": site, "url": url.rstrip("/"), "jurisdiction": jurisdiction}


def _uncached(content: dict[str, Any]) -> web.Response:
    response = json_response(content)
    response.headers[CACHE_CONTROL] = "no-store"
    return response
