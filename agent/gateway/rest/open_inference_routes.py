"""The routes of the Open Inference Protocol v2 and of its extensions, for applications and other sites."""

from functools import partial

from aiohttp import web

from agent.gateway.requests.authorization import ANYONE, LOAD_MODELS, READ_MODEL, READ_SITE, RUN_MODEL
from agent.gateway.rest import open_inference_schemas as schemas
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_http import Endpoints, json_response
from agent.gateway.rest.open_inference_schemas import MODEL_ERRORS, MODEL_HEADERS
from agent.gateway.rest.openapi import BODY_ERRORS, ERROR, TEXT, Schema, as_json, document, operation
from agent.gateway.rest.routes import Ports, Route

_PORTS = Ports.APPLICATIONS | Ports.SITES
_get_counters = partial(Route, "GET", ports=Ports.APPLICATIONS)
"""Counters tell when data came, so other sites must ask the control process, which knows the origins."""
_get = partial(Route, "GET", ports=_PORTS)
_post = partial(Route, "POST", ports=_PORTS)


def open_inference_routes(gateway: Gateway) -> list[Route]:
    """Return the routes of the server, the repository and the models."""
    return [*_server_routes(gateway), *_repository_routes(gateway.endpoints), *_model_routes(gateway.endpoints)]


def _server_routes(gateway: Gateway) -> list[Route]:
    async def openapi(_: web.Request) -> web.Response:
        return json_response(document(gateway.routes, is_token_required=gateway.authorizer.is_token_required))

    endpoints = gateway.endpoints
    metadata = operation("Name, version and extensions of this server", as_json(schemas.SERVER_METADATA))
    live = operation("Whether this process answers", as_json(schemas.LIVE))
    ready = _or_not_ready(operation("Whether the site takes requests", as_json(schemas.READY), (400,)), schemas.READY)
    statistics = operation("Counters of all models", as_json(schemas.STATISTICS))
    metrics = operation("Counters for Prometheus", {"text/plain": {"schema": TEXT}})
    return [
        _get("/v2", endpoints.server_metadata, READ_SITE, metadata),
        _get("/v2/", endpoints.server_metadata, READ_SITE, metadata | {"summary": "The same"}),
        _get("/v2/openapi.json", openapi, READ_SITE, operation("This document", as_json(schemas.DOCUMENT))),
        _get("/v2/health/live", endpoints.live, ANYONE, live),
        _get("/v2/health/ready", endpoints.ready, ANYONE, ready),
        _get_counters("/v2/models/stats", endpoints.statistics, READ_SITE, statistics),
        _get_counters("/metrics", endpoints.metrics, READ_SITE, metrics, ports=Ports.APPLICATIONS | Ports.METRICS),
    ]


def _repository_routes(endpoints: Endpoints) -> list[Route]:
    def entry(summary: str, body: Schema, answer: Schema, errors: tuple[int, ...] = MODEL_ERRORS) -> Schema:
        return operation(summary, as_json(answer), (*errors, *BODY_ERRORS), body=as_json(body), needs_body=False)

    index = entry("The models of the cluster", schemas.INDEX_REQUEST, schemas.REPOSITORY_INDEX, ())
    load = entry(
        "Load a model of the catalog at this site; answers when the model is ready", schemas.LOAD_REQUEST, schemas.DONE
    )
    unload = entry("Unload a model at this site, until it is loaded again", schemas.UNLOAD_REQUEST, schemas.DONE)
    return [
        _post("/v2/repository/index", endpoints.repository_index, READ_SITE, index),
        _post("/v2/repository/models/{model}/load", endpoints.repository_load, LOAD_MODELS, load),
        _post("/v2/repository/models/{model}/unload", endpoints.repository_unload, LOAD_MODELS, unload),
    ]


def _model_routes(endpoints: Endpoints) -> list[Route]:
    def entry(summary: str, answer: Schema, *errors: int) -> Schema:
        return operation(summary, as_json(answer), (*MODEL_ERRORS, *errors), headers=MODEL_HEADERS)

    metadata = entry("Inputs and outputs of a model", schemas.MODEL_METADATA, 504)
    ready = entry("Whether a site can answer requests for the model now", schemas.MODEL_READY)
    config = entry("The configuration of a model, in Triton's form", schemas.MODEL_CONFIG, 504)
    openapi = entry("What `ask` takes and gives for a model, as OpenAPI", schemas.DOCUMENT, 504)
    rows = (  # inference comes first, because aiohttp tries routes with a common prefix in order
        (_post, "/infer", endpoints.infer, RUN_MODEL, schemas.INFER),
        (_post, "/ask", endpoints.ask, RUN_MODEL, schemas.ASK),
        (_get, "", endpoints.model_metadata, READ_MODEL, metadata),
        (_get, "/ready", endpoints.model_ready, READ_MODEL, _or_not_ready(ready, schemas.MODEL_READY)),
        (_get, "/config", endpoints.model_config, READ_MODEL, config),
        (_get, "/openapi.json", endpoints.model_openapi, READ_MODEL, openapi),
        (_get_counters, "/stats", endpoints.statistics, READ_SITE, entry("Counters of a model", schemas.STATISTICS)),
    )
    return [
        route(base + path, handler, scope, described)
        for route, path, handler, scope, described in rows
        for base in ("/v2/models/{model}", "/v2/models/{model}/versions/{version}")
    ]


def _or_not_ready(entry: Schema, answer: Schema) -> Schema:
    """Add that "not ready" is an ordinary answer with status 400, as in Triton."""
    entry["responses"]["400"]["content"] = as_json({"anyOf": [answer, ERROR]})
    return entry
