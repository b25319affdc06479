"""The OpenAPI document of the routes below ``/v1``, which follow OpenAI's and Anthropic's APIs.

It describes the most important fields; ``agent.serving.language.text_request`` and
``agent.serving.language.encoder_request`` have all.

Source: OpenAPI Specification 3.1.1; OpenAI API reference; Claude API reference.
"""

from typing import Any, Final

from agent.gateway.rest.openapi import Schema, envelope
from agent.serving.form_data import MULTIPART
from agent.serving.language.encoder_request import TEXTS_MAX
from agent.serving.language.text_request import LOGPROBS_MAX
from agent.serving.language.transcription_request import FORMATS
from agent.serving.plain_output_conversion import JSON

_TEXT: Schema = {"type": "string"}
_COUNT: Schema = {"type": "integer", "minimum": 1}
_FLAG: Schema = {"type": "boolean"}


def _object(required: Schema, **optional: Schema) -> Schema:
    return {"type": "object", "properties": {**required, **optional}, "required": list(required)}


def _list(items: Schema, **more: Any) -> Schema:
    return {"type": "array", "items": items, **more}


_MODEL: Schema = {"type": "string", "description": "As `GET /v1/models` lists it"}
_GENERATION: Final = {
    "max_tokens": _COUNT,
    "temperature": {"type": "number", "minimum": 0, "maximum": 2},
    "stream": _FLAG,
}
_MESSAGE = _object({"role": _TEXT, "content": {}})
_TOKENS = _list({"type": "integer", "minimum": 0}, minItems=1)
_TEXTS = _list({"anyOf": [_TEXT, _TOKENS]}, minItems=1, maxItems=TEXTS_MAX)
_ERROR = _object({"error": _object({"message": _TEXT, "type": _TEXT}, code={}, param={})})
_ANSWER = _object({"object": _TEXT, "model": _TEXT}, usage={"type": ["object", "null"]})
_ANTHROPIC_ERROR = _object({"type": {"const": "error"}, "error": _object({"type": _TEXT, "message": _TEXT})})
_OBJECTS = _list({"type": "object"})
_INPUT: Schema = {"model": _MODEL, "input": {"anyOf": [_TEXT, _OBJECTS]}}
_MESSAGES: Schema = {"model": _MODEL, "messages": _list(_MESSAGE, minItems=1)}
_SYSTEM: Schema = {"anyOf": [_TEXT, _OBJECTS]}
_COUNTED = _object({"input_tokens": {"type": "integer"}})
_TRUNCATION: Final[Schema] = {
    "truncate": {"enum": [True, False, "NONE", "START", "END"]},
    "truncate_prompt_tokens": {"anyOf": [_COUNT, {"const": -1}]},
    "truncation_side": {"enum": ["left", "right"]},
}
_LISTED = _object({"id": _TEXT, "object": {"const": "model"}})
_RESULT = _object(
    {"index": {"type": "integer"}, "relevance_score": {"type": "number"}}, document=_object({"text": _TEXT})
)

OPERATIONS: Final[tuple[tuple[str, str, str, Schema | None, Schema], ...]] = (
    ("get", "/v1/openapi.json", "This document", None, {"type": "object"}),
    ("get", "/v1/models", "The models that these paths take", None, _object({"data": _list(_LISTED)})),
    ("get", "/v1/models/{model}", "One of them", None, _LISTED),
    ("post", "/v1/chat/completions", "Continue a conversation", _object(_MESSAGES, **_GENERATION), _ANSWER),
    (
        "post",
        "/v1/completions",
        "Continue a text",
        _object(
            {"model": _MODEL, "prompt": {"anyOf": [_TEXT, _TOKENS, _list({"anyOf": [_TEXT, _TOKENS]}, minItems=1)]}},
            **_GENERATION | {"max_tokens": {"type": "integer", "minimum": 0, "description": "0 only with `echo`"}},
            echo=_FLAG,
            logprobs={"type": "integer", "minimum": 0, "maximum": LOGPROBS_MAX},
        ),
        _ANSWER,
    ),
    (
        "post",
        "/v1/responses",
        "Continue a conversation, in OpenAI's Responses API",
        _object(
            _INPUT,
            instructions=_TEXT,
            tools=_OBJECTS,
            max_output_tokens=_COUNT,
            temperature=_GENERATION["temperature"],
            stream=_FLAG,
        ),
        _object({"object": {"const": "response"}, "status": _TEXT, "output": _OBJECTS}),
    ),
    (
        "post",
        "/v1/responses/input_tokens",
        "Count the tokens of such a request",
        _object(_INPUT, instructions=_TEXT, tools=_OBJECTS),
        _COUNTED,
    ),
    (
        "post",
        "/v1/messages",
        "Continue a conversation, in Anthropic's Messages API",
        _object(_MESSAGES, system=_SYSTEM, tools=_OBJECTS, **_GENERATION),
        _object({"type": {"const": "message"}, "content": _OBJECTS, "stop_reason": _TEXT}),
    ),
    (
        "post",
        "/v1/messages/count_tokens",
        "Count the tokens of such a request",
        _object(_MESSAGES, system=_SYSTEM, tools=_OBJECTS),
        _COUNTED,
    ),
    (
        "post",
        "/v1/embeddings",
        "Turn texts into vectors",
        _object(
            {"model": _MODEL, "input": {"anyOf": [_TEXT, _TOKENS, _TEXTS]}},
            encoding_format={"enum": ["float", "base64"]},
            dimensions=_COUNT,
            **_TRUNCATION,
        ),
        _ANSWER,
    ),
    (
        "post",
        "/v1/rerank",
        "Rate documents by their relevance to a query",
        _object(
            {"model": _MODEL, "query": _TEXT, "documents": _list(_TEXT, minItems=1, maxItems=TEXTS_MAX)},
            top_n=_COUNT,
            return_documents=_FLAG,
            max_tokens_per_doc=_COUNT,
            **_TRUNCATION,
        ),
        _object({"results": _list(_RESULT)}),
    ),
    (
        "post",
        "/v1/audio/transcriptions",
        "Write down what is said in a recording",
        _object(
            {"model": _MODEL, "file": {**_TEXT, "format": "binary"}},
            language=_TEXT,
            response_format={"enum": list(FORMATS)},
        ),
        _object({"text": _TEXT}),
    ),
    (
        "post",
        "/v1/audio/translations",
        "Write it down in English",
        _object({"model": _MODEL, "file": {**_TEXT, "format": "binary"}}, response_format={"enum": list(FORMATS)}),
        _object({"text": _TEXT}),
    ),
)
"""Method, path, summary, and the schemas of request and answer."""


def openai_document() -> Schema:
    """Return the document as Python objects."""
    paths: dict[str, Schema] = {}
    for method, path, summary, body, answer in OPERATIONS:
        error = _ANTHROPIC_ERROR if path.startswith("/v1/messages") else _ERROR
        described: Schema = {
            "summary": summary,
            "responses": {
                "200": {"description": "The request succeeded", "content": {JSON: {"schema": answer}}},
                "default": {"description": "It failed", "content": {JSON: {"schema": error}}},
            },
        }
        if "{model}" in path:
            field = {"name": "model", "in": "path", "required": True, "schema": _TEXT}
            described["parameters"] = [field]
        if body is not None:
            kind = MULTIPART if "file" in body["properties"] else JSON
            described["requestBody"] = {"required": True, "content": {kind: {"schema": body}}}
        paths.setdefault(path, {})[method] = described
    document = envelope("Atoll: OpenAI's and Anthropic's APIs at one site", paths, ())
    key = {"type": "apiKey", "in": "header", "name": "x-api-key", "description": "The same token"}
    components = document["components"]
    schemes = {**components["securitySchemes"], "key": key}
    return {
        **document,
        "components": {**components, "securitySchemes": schemes},
        "security": [{}, {"token": []}, {"key": []}],
    }
