"""Makes the OpenAPI entries of routes, and the document of the port for applications.

Schemas of responses are complete. Schemas of requests say what a client should send, but not every reason for a
refusal.

Source: OpenAPI Specification 3.1.1.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import agent
from agent.gateway.requests.authorization import ANYONE, Scope
from agent.gateway.rest.routes import Ports, Route, Undocumented
from agent.logic.serving.plain_output_conversion import JSON

Schema = dict[str, Any]

BODY_ERRORS: Final = (400, 408, 413, 415)
"""Statuses of a route that reads a body."""
_ALWAYS = (403, 503)
"""Statuses that every operation may return: for a foreign web page, and for a site that is starting, busy or full."""
_STATUS_TEXTS: Mapping[int, str] = {
    400: "The request is wrong, or the server or model is not ready",
    401: "The request needs a token, or the token is not valid (RFC 6750)",
    403: "The token is for something else, or the request may not be answered here or anywhere that serves the model",
    404: "There is no such model, version or stream",
    408: "The body came too slowly",
    409: "The request of this idempotency key was run before, or may have been",
    413: "The body is too large",
    415: "The body's compression is not supported; Accept-Encoding names what is",
    422: "The idempotency key was used for another request",
    429: "The application is beyond one of its limits; Retry-After says when it may try again",
    499: "The client went away",
    500: "The model failed on this input",
    503: "The site cannot take the request now; Retry-After says when it may",
    504: "The deadline passed before the answer was ready",
}
_TOKEN: Final = {
    "type": "http",
    "scheme": "bearer",
    "description": "Made by the site's operator with `atoll app token create`. The token needs one of"
    " the scopes that an operation names, if any",
}
_PLAIN = str.maketrans("/.", "__", "{}")


class Component(Schema):
    """A reference to a named schema. A document that has the reference gets the schema too."""

    def __init__(self, name: str, schema: Schema) -> None:
        super().__init__({"$ref": f"#/components/schemas/{name}"})
        self.name, self.schema = name, schema


def object_of(required: Mapping[str, Schema], **optional: Schema) -> Schema:
    """Return the schema of an object with no other fields than these."""
    return {
        "type": "object",
        "properties": {**required, **optional},
        "required": list(required),
        "additionalProperties": False,
    }


def list_of(items: Schema, **keywords: Any) -> Schema:
    """Return the schema of an array."""
    return {"type": "array", "items": items, **keywords}


def as_json(schema: Schema) -> Schema:
    """Return the content of a request or response that is JSON."""
    return {JSON: {"schema": schema}}


TEXT: Final[Schema] = {"type": "string"}
NAME: Final[Schema] = {"type": "string", "minLength": 1}
COUNT: Final[Schema] = {"type": "integer", "minimum": 0}
FLAG: Final[Schema] = {"type": "boolean"}
ERROR: Final = Component("Error", object_of({"error": NAME}))


def operation(
    summary: str,
    answer: Schema,
    errors: Iterable[int] = (),
    *,
    body: Schema | None = None,
    needs_body: bool = True,
    headers: Mapping[str, Schema] | None = None,
    query: Mapping[str, Schema] | None = None,
    success: str = "The request succeeded",
) -> Schema:
    """Return the OpenAPI entry of a route.

    Args:
        summary: what the route does.
        answer: the content of a successful response, by media type.
        errors: the statuses of its errors, besides those that every route has.
        body: the content of the request, by media type.
        needs_body: False if the body may be left out.
        headers: optional headers of the request.
        query: optional parameters in the query.
        success: describes the successful response.
    """
    entry: Schema = {
        "summary": summary,
        "parameters": [
            {"name": name, "in": place, "schema": schema}
            for place, schemas in (("header", headers), ("query", query))
            for name, schema in (schemas or {}).items()
        ],
        "responses": {"200": {"description": success, "content": answer}, **_failures(*errors, *_ALWAYS)},
    }
    if body is not None:
        entry["requestBody"] = {"required": needs_body, "content": body}
    return entry


def _failures(*statuses: int) -> Schema:
    return {str(status): {"description": _STATUS_TEXTS[status], "content": as_json(ERROR)} for status in statuses}


def documented(routes: Iterable[Route], *, is_openai: bool) -> Iterator[tuple[Route, Schema]]:
    """Yield the routes of one of the two documents, with their entries."""
    for route in routes:
        belongs = Ports.APPLICATIONS in route.ports and route.is_openai == is_openai
        if belongs and not isinstance(route.openapi, Undocumented):
            yield route, route.openapi


def document(routes: Iterable[Route], *, is_token_required: bool) -> Schema:
    """Return the whole document, as Python objects."""
    paths: dict[str, Schema] = {}
    for route, entry in documented(routes, is_openai=False):
        described = describe(route.method, route.template, route.scope, entry, is_token_required=is_token_required)
        paths.setdefault(route.template, {})[route.method.lower()] = with_path_parameters(described, route, NAME)
    return envelope("Atoll: the Open Inference Protocol v2 at one site", paths)


def describe(method: str, path: str, scope: Scope, entry: Schema, *, is_token_required: bool) -> Schema:
    """Return a shallow copy of an entry, with its id and what its scope implies."""
    described: Schema = {"operationId": (method + path).translate(_PLAIN), **entry}
    responses = entry["responses"]
    if scope is not ANYONE:
        either: list[Schema] = [{"token": [name]} for name in scope.any_of]
        described["security"] = either if is_token_required else [{}, *either]
        responses = responses | _failures(401)
    return described | {"responses": dict(sorted(responses.items()))}


def with_path_parameters(entry: Schema, route: Route, schema: Schema) -> Schema:
    """Return the entry with a parameter of this schema for each variable part of the route's path."""
    in_path = [{"name": name, "in": "path", "required": True, "schema": schema} for name in route.parameters]
    return entry | {"parameters": [*in_path, *entry.get("parameters", ())]} if in_path else entry


def envelope(title: str, paths: Schema) -> Schema:
    """Return a document with these paths, and with the schemas that they refer to."""
    schemas: dict[str, Schema] = {}
    _collect_components(paths, schemas)
    return {
        "openapi": "3.1.1",
        "info": {
            "title": title,
            "version": agent.__version__,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"token": _TOKEN}},
    }


def _collect_components(part: object, schemas: dict[str, Schema]) -> None:
    if isinstance(part, Component):
        if part.name not in schemas:
            schemas[part.name] = part.schema
            _collect_components(part.schema, schemas)
        assert schemas[part.name] == part.schema, f"two schemas are named {part.name}"
    elif isinstance(part, dict | list):
        for child in part.values() if isinstance(part, dict) else part:
            _collect_components(child, schemas)
