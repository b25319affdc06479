"""Puts a request's JSON into the tensor that language models take, and gets the JSON of their answers."""

import base64
from typing import Any

import orjson
from aiohttp import web
from aiohttp.hdrs import RETRY_AFTER

from agent.foundation.errors import AtollError, UsageError
from agent.foundation.read_only_dataclass import copy_with
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.peer_calls import ID_HEADER, SERVED_BY_HEADER
from agent.gateway.requests.headers import priority_of
from agent.logic.serving.language_interface import AFTER_REQUEST, BEFORE_REQUEST, BINARY, BINARY_HEADERS, TAKES_BINARY
from agent.logic.serving.plain_output_conversion import JSON


def with_content(
    request: web.Request, asked: InferenceRequest, content: dict[str, Any], **more: Any
) -> InferenceRequest:
    """Return the request with the tensor that language models take.

    ``content`` is emptied: it may take ten times the memory of its body, and the answer may take an hour.
    """
    try:
        text = orjson.dumps(content | more).decode()
    except orjson.JSONEncodeError as error:
        raise not_passed_on(error) from None
    content.clear()
    body = BEFORE_REQUEST + orjson.dumps(text) + AFTER_REQUEST
    return copy_with(asked, body=body, priority=priority_of(request.headers, None, b""))


def not_passed_on(error: Exception) -> UsageError:
    """Return the error for a request that was read but cannot be written, such as one that is nested too deep."""
    return UsageError("the request cannot be passed on to the model", why=str(error))


def response_of(asked: InferenceRequest, answer: InferenceResponse) -> web.Response:
    """Return the answer as the worker wrote it; unless it is an error, the caller replaces the body."""
    return web.Response(status=answer.status, body=answer.body, content_type=JSON, headers=headers_of(asked, answer))


def headers_of(asked: InferenceRequest, answer: InferenceResponse) -> dict[str, str]:
    """Return the headers of the response that begins with this answer."""
    headers = {SERVED_BY_HEADER: answer.served_by, ID_HEADER: asked.id}
    if (retry_after := answer.retry_after_for_client) is not None:
        headers[RETRY_AFTER] = retry_after
    return headers


def allow_binary(content: dict[str, Any], asked: InferenceRequest) -> bool:
    """Return whether a request wants an upstream's vectors as bytes, and note in it that they can be passed on."""
    content.pop(TAKES_BINARY, None)
    if not (asked.model.kind.needs_upstream and str(content.get("encoding_format")).startswith("bytes")):
        return False
    content[TAKES_BINARY] = True
    return True


def pass_binary(text: str, response: web.Response) -> bool:
    """If an upstream's answer is binary, give the response its body and headers, and return True."""
    if not text.startswith(f'{{"{BINARY}":'):
        return False
    content = content_of(text)
    response.body = base64.b64decode(content[BINARY])
    response.headers.update({name: value for name, value in content["headers"].items() if name in BINARY_HEADERS})
    return True


def text_of(answer: InferenceResponse) -> str:
    """Return the element that the worker wrote, which is a JSON object."""
    try:
        return str(orjson.loads(answer.body)["outputs"][0]["data"][0])
    except (orjson.JSONDecodeError, LookupError, TypeError) as error:
        raise _unreadable(error) from None


def upstream_body(text: str) -> bytes | None:
    """Return what an upstream has written for its client; None if the answer is of a model that sites run."""
    return str(content_of(text)["written"]).encode() if text.startswith('{"written":') else None


def content_of(text: str) -> dict[str, Any]:
    """Parse what ``text_of`` has returned."""
    try:
        found: dict[str, Any] = orjson.loads(text)
    except orjson.JSONDecodeError as error:
        raise _unreadable(error) from None
    return found


def _unreadable(error: Exception) -> AtollError:
    return AtollError("the model's answer cannot be read", why=type(error).__name__)
