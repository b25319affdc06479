"""Takes an application's labels for its earlier requests, for the data sets that collect."""

from typing import Final

from aiohttp import web

from agent.features.learning.gateway.tap import Tap
from agent.gateway.requests.authorization import APPLICATION, LABEL_REQUESTS
from agent.gateway.requests.headers import read_requester
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_schemas import MODEL_ERRORS, MODEL_HEADERS
from agent.gateway.rest.openapi import BODY_ERRORS, COUNT, NAME, Component, as_json, list_of, object_of, operation
from agent.gateway.rest.routes import Route
from agent.logic.serving.plain_output_conversion import JSON

FEEDBACK_BODY_BYTES_MAX: Final = 1 << 19
"""Enough for a label for each of the most rows that a request may have."""

_BOX = object_of({"label": NAME, "box": list_of({"type": "number"}, minItems=4, maxItems=4)})
_LABEL = Component(
    "Label",
    {
        "description": "A class, a number, or boxes with their left, top, right and bottom in pixels",
        "anyOf": [{"type": ["string", "number", "boolean"]}, list_of(_BOX)],
    },
)
_REQUEST = Component(
    "FeedbackRequest",
    {
        "description": "`id` is the answer's Atoll-Request-Id. `labels` has one for each row, or null."
        " `is_check` only asks whether this site has the request",
        "oneOf": [
            object_of({"id": NAME, "label": _LABEL}),
            object_of({"id": NAME, "labels": list_of({"anyOf": [_LABEL, {"type": "null"}]})}),
            object_of({"id": NAME, "is_check": {"type": "boolean", "enum": [True]}}),
        ],
    },
)


def feedback_routes(gateway: Gateway) -> list[Route]:
    """Return the route for feedback."""

    async def feedback(request: web.Request) -> web.Response:
        tap = gateway.inference.tap
        assert isinstance(tap, Tap)
        application = read_requester(gateway.state.tenants, request[APPLICATION], request.headers).application
        async with gateway.bodies.body(request, application, FEEDBACK_BODY_BYTES_MAX) as body:
            taken = await tap.feedback(request.match_info["model"], application, bytes(body))
        return web.Response(body=taken, content_type=JSON)

    entry = operation(
        "Label an earlier request of this application, if a dataset of this site collects the model's requests",
        as_json(Component("FeedbackResponse", object_of({"labelled": COUNT}))),
        (*MODEL_ERRORS, *BODY_ERRORS, 500),
        body=as_json(_REQUEST),
        headers=MODEL_HEADERS,
    )
    refusal = "a site takes feedback only from its own applications"
    return [Route("POST", "/v2/models/{model}/feedback", feedback, LABEL_REQUESTS, entry, refusal_to_sites=refusal)]
