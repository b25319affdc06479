"""The OpenAPI document of the routes below ``/v1``, which follow OpenAI's and Anthropic's APIs.

It describes the most important fields; ``agent.features.language.logic.text_request`` and
``agent.features.language.logic.encoder_request`` have all.

Source: OpenAPI Specification 3.1.1; OpenAI API reference; Claude API reference.
"""

from collections.abc import Iterable
from typing import Final

from agent.features.language.logic.api_limits import FORMATS, LOGPROBS_MAX, TEXTS_MAX
from agent.gateway.rest.openapi import FLAG, TEXT, Schema, as_json, documented, envelope, list_of, with_path_parameters
from agent.gateway.rest.routes import Route
from agent.logic.serving.form_data import MULTIPART
from agent.logic.serving.plain_output_conversion import JSON

_COUNT: Schema = {"type": "integer", "minimum": 1}


def _object(required: Schema, **optional: Schema) -> Schema:
    return {"type": "object", "properties": {**required, **optional}, "required": list(required)}


_MODEL: Schema = {"type": "string", "description": "As `GET /v1/models` lists it"}
_GENERATION: Final = {
    "max_tokens": _COUNT,
    "temperature": {"type": "number", "minimum": 0, "maximum": 2},
    "stream": FLAG,
}
_MESSAGE = _object({"role": TEXT, "content": {}})
_TOKENS = list_of({"type": "integer", "minimum": 0}, minItems=1)
_TEXTS = list_of({"anyOf": [TEXT, _TOKENS]}, minItems=1, maxItems=TEXTS_MAX)
_ERROR = _object({"error": _object({"message": TEXT, "type": TEXT}, code={}, param={})})
_ANSWER = _object({"object": TEXT, "model": TEXT}, usage={"type": ["object", "null"]})
_ANTHROPIC_ERROR = _object({"type": {"const": "error"}, "error": _object({"type": TEXT, "message": TEXT})})
_OBJECTS = list_of({"type": "object"})
_INPUT: Schema = {"model": _MODEL, "input": {"anyOf": [TEXT, _OBJECTS]}}
_MESSAGES: Schema = {"model": _MODEL, "messages": list_of(_MESSAGE, minItems=1)}
_SYSTEM: Schema = {"anyOf": [TEXT, _OBJECTS]}
_COUNTED = _object({"input_tokens": {"type": "integer"}})
_TRUNCATION: Final[Schema] = {
    "truncate": {"enum": [True, False, "NONE", "START", "END"]},
    "truncate_prompt_tokens": {"anyOf": [_COUNT, {"const": -1}]},
    "truncation_side": {"enum": ["left", "right"]},
}
_LISTED = _object({"id": TEXT, "object": {"const": "model"}}, parent={**TEXT, "description": "The base of an adapter"})
_RESULT = _object(
    {"index": {"type": "integer"}, "relevance_score": {"type": "number"}}, document=_object({"text": TEXT})
)


def _operation(summary: str, body: Schema | None, answer: Schema, error: Schema = _ERROR) -> Schema:
    entry: Schema = {
        "summary": summary,
        "responses": {
            "200": {"description": "The request succeeded", "content": as_json(answer)},
            "default": {"description": "It failed", "content": as_json(error)},
        },
    }
    if body is not None:
        kind = MULTIPART if "file" in body["properties"] else JSON
        entry["requestBody"] = {"required": True, "content": {kind: {"schema": body}}}
    return entry


DOCUMENT = _operation("This document", None, {"type": "object"})
MODELS = _operation("The models that these paths take", None, _object({"data": list_of(_LISTED)}))
MODEL = _operation("One of them", None, _LISTED)
CHAT = _operation("Continue a conversation", _object(_MESSAGES, **_GENERATION), _ANSWER)
COMPLETIONS = _operation(
    "Continue a text",
    _object(
        {"model": _MODEL, "prompt": {"anyOf": [TEXT, _TOKENS, list_of({"anyOf": [TEXT, _TOKENS]}, minItems=1)]}},
        **_GENERATION | {"max_tokens": {"type": "integer", "minimum": 0, "description": "0 only with `echo`"}},
        echo=FLAG,
        logprobs={"type": "integer", "minimum": 0, "maximum": LOGPROBS_MAX},
    ),
    _ANSWER,
)
RESPONSES = _operation(
    "Continue a conversation, in OpenAI's Responses API",
    _object(
        _INPUT,
        instructions=TEXT,
        tools=_OBJECTS,
        max_output_tokens=_COUNT,
        temperature=_GENERATION["temperature"],
        stream=FLAG,
    ),
    _object({"object": {"const": "response"}, "status": TEXT, "output": _OBJECTS}),
)
INPUT_TOKENS = _operation(
    "Count the tokens of such a request", _object(_INPUT, instructions=TEXT, tools=_OBJECTS), _COUNTED
)
MESSAGES = _operation(
    "Continue a conversation, in Anthropic's Messages API",
    _object(_MESSAGES, system=_SYSTEM, tools=_OBJECTS, **_GENERATION),
    _object({"type": {"const": "message"}, "content": _OBJECTS, "stop_reason": TEXT}),
    _ANTHROPIC_ERROR,
)
COUNT_TOKENS = _operation(
    "Count the tokens of such a request", _object(_MESSAGES, system=_SYSTEM, tools=_OBJECTS), _COUNTED, _ANTHROPIC_ERROR
)
EMBEDDINGS = _operation(
    "Turn texts into vectors",
    _object(
        {"model": _MODEL, "input": {"anyOf": [TEXT, _TOKENS, _TEXTS]}},
        encoding_format={"enum": ["float", "base64"]},
        dimensions=_COUNT,
        input_type=TEXT,
        prompt_name=TEXT,
        **_TRUNCATION,
    ),
    _ANSWER,
)
RERANK = _operation(
    "Rate documents by their relevance to a query",
    _object(
        {"model": _MODEL, "query": TEXT, "documents": list_of(TEXT, minItems=1, maxItems=TEXTS_MAX)},
        top_n=_COUNT,
        return_documents=FLAG,
        max_tokens_per_doc=_COUNT,
        **_TRUNCATION,
    ),
    _object({"results": list_of(_RESULT)}),
)
TRANSCRIPTIONS = _operation(
    "Write down what is said in a recording",
    _object(
        {"model": _MODEL, "file": {**TEXT, "format": "binary"}}, language=TEXT, response_format={"enum": list(FORMATS)}
    ),
    _object({"text": TEXT}),
)
TRANSLATIONS = _operation(
    "Write it down in English",
    _object({"model": _MODEL, "file": {**TEXT, "format": "binary"}}, response_format={"enum": list(FORMATS)}),
    _object({"text": TEXT}),
)


def openai_document(routes: Iterable[Route]) -> Schema:
    """Return the document as Python objects."""
    paths: dict[str, Schema] = {}
    for route, entry in documented(routes, is_openai=True):
        paths.setdefault(route.template, {})[route.method.lower()] = with_path_parameters(entry, route, TEXT)
    document = envelope("Atoll: OpenAI's and Anthropic's APIs at one site", paths)
    key = {"type": "apiKey", "in": "header", "name": "x-api-key", "description": "The same token"}
    components = document["components"]
    schemes = {**components["securitySchemes"], "key": key}
    return {
        **document,
        "components": {**components, "securitySchemes": schemes},
        "security": [{}, {"token": []}, {"key": []}],
    }
