"""The OpenAPI document of the port for applications.

``open_inference_http`` takes its routes from the table ``OPERATIONS``, so the document always describes what is served.
Schemas of responses are complete. Schemas of requests say what a client should send, but not every reason for a
refusal.

Source: OpenAPI Specification 3.1.1; kserve/open-inference-protocol ``open_inference_rest.yaml``.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

import agent
from agent.gateway.core.peer_calls import PRIORITY_HEADER
from agent.gateway.requests.authorization import needs
from agent.gateway.requests.headers import APPLICATION_HEADER, IDEMPOTENCY_CHARS_MAX, IDEMPOTENCY_HEADER
from agent.serving.datatypes import DATATYPES
from agent.serving.error_responses import CLIENT_ERROR, OK
from agent.serving.fair_queue import APPLICATION_PATTERN, Priority
from agent.serving.form_data import MULTIPART
from agent.serving.plain_output_conversion import JSON, TYPES
from agent.serving.request import HEADER_NAME

Schema = dict[str, Any]

MODEL_PATH: Final = "/v2/models/{model}"
VERSION_PATH: Final = MODEL_PATH + "/versions/{version}"
EVENT_ID_PATTERN: Final = "^[0-9]{1,18}$"


@dataclass(frozen=True, slots=True)
class Operation:
    """One method of one path."""

    method: str
    path: str
    handler: str
    """The method of ``Endpoints``."""
    summary: str
    content: str
    """Name of the schema of a successful response; empty for text."""
    scope: str
    """Scope that a token needs (``agent.gateway.requests.authorization.needs``); empty if no token is needed."""
    statuses: tuple[int, ...] = ()
    """Statuses of its errors, in addition to ``_ALWAYS``."""
    body: str = ""
    """Name of the schema of the request's body."""


_MODEL = (400, 403, 404)
_INFERENCE = (*_MODEL, 408, 409, 413, 415, 422, 499, 500, 504)
_OPERATIONS_OF_A_MODEL = (
    ("GET", "", "model_metadata", "Inputs and outputs of a model", "ModelMetadata", "model", (*_MODEL, 504)),
    (
        "GET",
        "/ready",
        "model_ready",
        "Whether a site can answer requests for the model now",
        "ModelReady",
        "model",
        _MODEL,
    ),
    (
        "GET",
        "/config",
        "model_config",
        "The configuration of a model, in Triton's form",
        "ModelConfig",
        "model",
        (*_MODEL, 504),
    ),
    (
        "GET",
        "/openapi.json",
        "model_openapi",
        "What `ask` takes and gives for a model, as OpenAPI",
        "Document",
        "model",
        (*_MODEL, 504),
    ),
    ("GET", "/stats", "statistics", "Counters of a model", "Statistics", "read", _MODEL),
    ("POST", "/infer", "infer", "Run a model", "InferResponse", "infer", _INFERENCE),
    (
        "POST",
        "/ask",
        "ask",
        "Run a model with files, texts and JSON values in place of tensors",
        "PlainAnswer",
        "infer",
        _INFERENCE,
    ),
)
OPERATIONS: Final = (
    Operation("GET", "/v2", "server_metadata", "Name, version and extensions of this server", "ServerMetadata", "read"),
    Operation("GET", "/v2/", "server_metadata", "The same", "ServerMetadata", "read"),
    Operation("GET", "/v2/openapi.json", "openapi", "This document", "Document", "read"),
    Operation("GET", "/v2/health/live", "live", "Whether this process answers", "Live", ""),
    Operation("GET", "/v2/health/ready", "ready", "Whether the site takes requests", "Ready", "", (400,)),
    Operation("GET", "/v2/models/stats", "statistics", "Counters of all models", "Statistics", "read"),
    Operation(
        "POST",
        "/v2/repository/index",
        "repository_index",
        "The models of the cluster",
        "RepositoryIndex",
        "read",
        (400, 408, 413, 415),
        "IndexRequest",
    ),
    Operation(
        "POST",
        "/v2/repository/models/{model}/load",
        "repository_load",
        "Load a model of the catalog at this site; answers when the model is ready",
        "Done",
        "repository",
        (*_MODEL, 408, 413, 415),
        "LoadRequest",
    ),
    Operation(
        "POST",
        "/v2/repository/models/{model}/unload",
        "repository_unload",
        "Unload a model at this site, until it is loaded again",
        "Done",
        "repository",
        (*_MODEL, 408, 413, 415),
        "UnloadRequest",
    ),
    Operation(
        "GET",
        "/v2/streams/{stream}/events",
        "stream_events",
        "The events of a stream at this site, from now on or after an id",
        "",
        "events",
        (400, 404),
    ),
    Operation(
        "POST",
        MODEL_PATH + "/feedback",
        "feedback",
        "Label an earlier request of this application, if a data set of this site collects the model's requests",
        "FeedbackResponse",
        "infer",
        (*_MODEL, 408, 413, 415, 500),
        "FeedbackRequest",
    ),
    Operation("GET", "/metrics", "metrics", "Counters for Prometheus", "", "read"),
    *(
        Operation(
            method,
            base + path,
            by,
            summary,
            content,
            scope,
            statuses,
            {"infer": "InferRequest", "ask": "PlainRequest"}.get(by, ""),
        )
        for base in (MODEL_PATH, VERSION_PATH)
        for method, path, by, summary, content, scope, statuses in _OPERATIONS_OF_A_MODEL
    ),
)
"""Every route for applications."""
ASK: Final = next(one for one in OPERATIONS if one.handler == "ask")
METRICS: Final = tuple(one for one in OPERATIONS if one.handler == "metrics")
"""The routes of a separate port for metrics."""

_ALWAYS = (403, 503)
"""Statuses that every operation may return: for a foreign web page, and for a site that is starting, busy or full."""
_HEADERS = ("Atoll-Residency", "Atoll-Request-Id", "Atoll-Deadline-Ms")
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
    499: "The client went away",
    500: "The model failed on this input",
    503: "The site cannot take the request now; Retry-After says when it may",
    504: "The deadline passed before the answer was ready",
}


def _object(required: Mapping[str, Schema], **optional: Schema) -> Schema:
    return {
        "type": "object",
        "properties": {**required, **optional},
        "required": list(required),
        "additionalProperties": False,
    }


def _list(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


_TOKEN: Final = {
    "type": "http",
    "scheme": "bearer",
    "description": "Made by the site's operator with `atoll app token create`. The token needs one of"
    " the scopes that an operation names, if any",
}
_TEXT: Schema = {"type": "string"}
_IDEMPOTENCY_KEY: Schema = {
    "type": "string",
    "pattern": f"^[A-Za-z0-9._:-]{{1,{IDEMPOTENCY_CHARS_MAX}}}$",
    "description": "The model runs at most once for a key. The same request with the same key gets the same answer",
}
_NAME: Schema = {"type": "string", "minLength": 1}
_COUNT: Schema = {"type": "integer", "minimum": 0}
_FLAG: Schema = {"type": "boolean"}
_SIZE: Schema = {"type": "integer", "minimum": 0, "maximum": (1 << 31) - 1}
_FREE_SIZE: Schema = {"type": "integer", "minimum": -1}
_PRIORITY: Schema = {"enum": ["high", "normal", "low", "0", *(str(int(one)) for one in Priority)]}
_APPLICATION: Schema = {"type": "string", "pattern": f"^{APPLICATION_PATTERN}$"}
_DATATYPE: Schema = {"enum": list(DATATYPES)}
_DATA: Schema = {"type": "array", "description": "Flat in row-major order, or nested as the shape"}
_PARAMETERS: Schema = {"type": "object"}
_COMPUTE = ("compute_input", "compute_infer", "compute_output")
_TIMES = _object({"count": _COUNT, "ns": _COUNT})
_PHASES = ("success", "fail", "queue", *_COMPUTE, "cache_hit", "cache_miss")
_MODEL_STATISTICS = _object(
    {
        "name": _NAME,
        "version": _NAME,
        "last_inference": _COUNT,
        "inference_count": _COUNT,
        "execution_count": _COUNT,
        "inference_stats": _object(dict.fromkeys(_PHASES, _TIMES)),
        "batch_stats": _list(_object({"batch_size": _COUNT, **dict.fromkeys(_COMPUTE, _TIMES)})),
        "memory_usage": _list(_object({})),
        "response_stats": _object({}),
    }
)
_BINARY = {"binary_data_size": {**_SIZE, "description": "Its bytes follow the JSON, in order"}}
_RESHAPE = _object({"shape": _list(_FREE_SIZE)})
_CONFIG_TENSOR = _object({"name": _NAME, "data_type": _NAME, "dims": _list(_FREE_SIZE)}, reshape=_RESHAPE)
_FORMAT = {"enum": ["FORMAT_NONE", "FORMAT_NHWC", "FORMAT_NCHW"]}
_CONFIG_INPUT = _object(
    {"name": _NAME, "data_type": _NAME, "dims": _list(_FREE_SIZE), "format": _FORMAT}, reshape=_RESHAPE
)
_BINARY_BODIES = {
    "infer": f"{HEADER_NAME} bytes of JSON, then the binary tensors in order",
    "ask": "The only input that the model needs: a file, a text or JSON, of any Content-Type",
}
"""Operations that run a model, and what else their body may be."""
_SCHEMAS: Mapping[str, Schema] = {
    "Error": _object({"error": _NAME}),
    "Document": {"type": "object", "required": ["openapi", "info", "paths"]},
    "ServerMetadata": _object({"name": _NAME, "version": _NAME, "extensions": _list(_NAME)}),
    "Live": _object({"live": {"const": True}}),
    "Ready": _object({"ready": _FLAG}, error=_NAME),
    "ModelReady": _object({"name": _NAME, "ready": _FLAG}),
    "TensorMetadata": _object({"name": _NAME, "datatype": _DATATYPE, "shape": _list(_FREE_SIZE)}),
    "ModelMetadata": _object(
        {
            "name": _NAME,
            "versions": _list(_NAME),
            "platform": _NAME,
            "inputs": _list(_ref("TensorMetadata")),
            "outputs": _list(_ref("TensorMetadata")),
        },
        parameters={"type": "object", "additionalProperties": {"type": "string"}},
    ),
    "ModelConfig": _object(
        {
            "name": _NAME,
            "platform": _NAME,
            "backend": _NAME,
            "version_policy": _object({"specific": _object({"versions": _list(_NAME)})}),
            "max_batch_size": _COUNT,
            "input": _list(_CONFIG_INPUT),
            "output": _list(_CONFIG_TENSOR),
        },
        model_transaction_policy=_object({"decoupled": _FLAG}),
    ),
    "Statistics": _object({"model_stats": _list(_MODEL_STATISTICS)}),
    "IndexRequest": {"type": "object", "properties": {"ready": _FLAG}},
    "Done": _object({}),
    "LoadRequest": {"type": "object", "properties": {"parameters": {"type": "object", "maxProperties": 0}}},
    "UnloadRequest": {"type": "object", "properties": {"parameters": _object({}, unload_dependents=_FLAG)}},
    "FeedbackRequest": {
        "description": "`id` is the answer's Atoll-Request-Id. `labels` has one for each row, or null",
        "oneOf": [
            _object({"id": _NAME, "label": _ref("Label")}),
            _object({"id": _NAME, "labels": _list({"anyOf": [_ref("Label"), {"type": "null"}]})}),
        ],
    },
    "Label": {
        "description": "A class, a number, or boxes with their left, top, right and bottom in pixels",
        "anyOf": [
            {"type": ["string", "number", "boolean"]},
            _list(_object({"label": _NAME, "box": {**_list({"type": "number"}), "minItems": 4, "maxItems": 4}})),
        ],
    },
    "FeedbackResponse": _object({"labelled": _COUNT}),
    "RepositoryIndex": _list(
        _object({"name": _NAME, "version": _NAME, "state": {"enum": ["READY", "UNAVAILABLE"]}, "reason": _TEXT})
    ),
    "InferRequest": {
        "type": "object",
        "required": ["inputs"],
        "properties": {
            "id": {"type": "string", "maxLength": 1024},
            "parameters": {
                "type": "object",
                "properties": {
                    "binary_data_output": _FLAG,
                    "timeout": {**_COUNT, "description": "Microseconds; 0: no limit of its own"},
                    "priority": {
                        "enum": [0, *map(int, Priority)],
                        "description": "1 high, 2 or 0 normal, 3 low; the header Atoll-Priority overrides it",
                    },
                },
            },
            "inputs": _list(
                {
                    "type": "object",
                    "required": ["name", "datatype", "shape"],
                    "properties": {
                        "name": _NAME,
                        "datatype": _DATATYPE,
                        "shape": _list(_SIZE),
                        "data": _DATA,
                        "parameters": {"type": "object", "properties": _BINARY},
                    },
                }
            ),
            "outputs": _list(
                {
                    "type": "object",
                    "required": ["name"],
                    "properties": {
                        "name": _NAME,
                        "parameters": {"type": "object", "properties": {"binary_data": _FLAG}},
                    },
                }
            ),
        },
    },
    "PlainRequest": {
        "type": "object",
        "description": "The model's inputs by name: files and texts as form fields, or JSON values, with files in"
        " base64. Tensors are nested lists. If the model needs one input, it may be the whole body",
    },
    "PlainAnswer": {"description": "The model's output, or an object of its outputs by name. Tensors are nested lists"},
    "InferResponse": _object(
        {
            "model_name": _NAME,
            "model_version": _NAME,
            "outputs": _list(
                _object(
                    {"name": _NAME, "datatype": _DATATYPE, "shape": _list(_SIZE)},
                    data=_DATA,
                    parameters=_object(_BINARY),
                )
            ),
        },
        id=_TEXT,
        parameters=_PARAMETERS,
    ),
}


def document(*, is_token_required: bool) -> Schema:
    """The whole document, as Python objects."""
    paths: dict[str, Schema] = {}
    for operation in OPERATIONS:
        paths.setdefault(operation.path, {})[operation.method.lower()] = describe(
            operation, is_token_required=is_token_required
        )
    return envelope("Atoll: the Open Inference Protocol v2 at one site", paths, _SCHEMAS.keys())


def envelope(title: str, paths: Schema, schemas: Collection[str]) -> Schema:
    """Return a document with these paths; ``schemas``: names of the schemas that they refer to."""
    return {
        "openapi": "3.1.1",
        "info": {
            "title": title,
            "version": agent.__version__,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "paths": paths,
        "components": {
            "schemas": {name: schema for name, schema in _SCHEMAS.items() if name in schemas},
            "securitySchemes": {"token": _TOKEN},
        },
    }


def describe(operation: Operation, *, is_token_required: bool, model: str = "{model}") -> Schema:
    """Describe one operation; ``model``: the only model that it is for."""
    described: Schema = {
        "operationId": (operation.method + operation.path).translate(_PLAIN),
        "summary": operation.summary,
        "parameters": [
            {"name": name, "in": "path", "required": True, "schema": _NAME}
            for name in ("model", "version", "stream")
            if f"{{{name}}}" in operation.path
        ],
        "responses": {str(status): _response(operation, status) for status in _statuses(operation)},
    }
    if is_of_stream := operation.handler == "stream_events":
        described["parameters"] += [
            {"name": name, "in": place, "schema": {**_TEXT, "pattern": EVENT_ID_PATTERN}}
            for name, place in (("Last-Event-ID", "header"), ("after", "query"))
        ]
    if operation.scope:
        either: list[Schema] = [
            {"token": [one]} for one in needs(operation.scope, "{stream}" if is_of_stream else model)
        ]
        described["security"] = either if is_token_required else [{}, *either]
    if operation.path.startswith(MODEL_PATH):
        described["parameters"] += [{"name": name, "in": "header", "schema": _TEXT} for name in _HEADERS]
    if operation.body:
        described["requestBody"] = {
            "required": operation.scope == "infer",
            "content": {"application/json": {"schema": _ref(operation.body)}},
        }
    if operation.handler in _BINARY_BODIES:
        content = described["requestBody"]["content"]
        content["application/octet-stream"] = {
            "schema": {"type": "string", "description": _BINARY_BODIES[operation.handler]}
        }
        more = {PRIORITY_HEADER: _PRIORITY, APPLICATION_HEADER: _APPLICATION, IDEMPOTENCY_HEADER: _IDEMPOTENCY_KEY}
        if operation.handler == "infer":
            more[HEADER_NAME] = _TEXT
        else:
            content[MULTIPART] = {"schema": _ref(operation.body)}
        described["parameters"] += [{"name": name, "in": "header", "schema": schema} for name, schema in more.items()]
    return described


def _statuses(operation: Operation) -> tuple[int, ...]:
    tokens = (401,) if operation.scope else ()
    return tuple(dict.fromkeys((200, *sorted({*operation.statuses, *tokens, *_ALWAYS}))))


def _response(operation: Operation, status: int) -> Schema:
    if status == OK:
        words, content = "The request succeeded", _content(operation.content)
        if operation.handler == "infer":
            content["application/octet-stream"] = {}
        elif operation.handler == "stream_events":
            words = "Server-sent events without end; each has an id, and a JSON object as its data"
            content = {"text/event-stream": {}}
        elif operation.handler == "ask":
            content |= {kind.partition(";")[0]: {} for kind in TYPES.values() if kind != JSON}
    else:
        words, content = _STATUS_TEXTS[status], _content("Error")
        if status == CLIENT_ERROR and operation.handler in ("ready", "model_ready"):
            either = [_ref(operation.content), _ref("Error")]
            content = {"application/json": {"schema": {"anyOf": either}}}
    return {"description": words, "content": content}


def _content(name: str) -> Schema:
    if not name:
        return {"text/plain": {"schema": _TEXT}}
    return {"application/json": {"schema": _ref(name)}}


_PLAIN = str.maketrans("/.", "__", "{}")
