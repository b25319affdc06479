"""Reads a model server's error, and says whether it is the client's mistake, an overload or the server's failure.

The status alone does not tell: llama-server and Ollama answer some bad requests with 500, TGI gives every error in a
stream the code 422, and a 503 comes from a full queue as well as from a proxy that has lost its server. Messages often
repeat a part of the request, so only their beginning can blame a server.

Source: the servers' code and answers; ``tests/unit/features/language/logic/test_server_errors.py`` names the versions.
"""

import re
from dataclasses import dataclass, field
from typing import Any, Final

import orjson

from agent.logic.serving.error_responses import CLIENT_ERROR, ERROR_CHARS_MAX, SERVER_ERROR, UNAVAILABLE, PromptTooLong
from agent.logic.serving.request_endings import TOO_MANY_REQUESTS

STATUS_OF_NAME: Final = {
    "400": CLIENT_ERROR,
    "413": 413,
    "422": 422,
    "invalid_request_error": CLIENT_ERROR,
    "invalid_prompt": CLIENT_ERROR,
    "request_too_large": 413,
    "validation": 422,
    "template_error": 422,
    "missing_template_variable": 422,
    "tool_error": 422,
    "429": TOO_MANY_REQUESTS,
    "overloaded": TOO_MANY_REQUESTS,
    "rate_limit_error": TOO_MANY_REQUESTS,
    "rate_limit_exceeded": TOO_MANY_REQUESTS,
    "503": UNAVAILABLE,
    "overloaded_error": UNAVAILABLE,
    "unavailable_error": UNAVAILABLE,
}
"""By the code or type of an error inside an answer with status 200; any other is the server's failure."""
STATUS_OF_MESSAGE: Final = {
    # TGI
    "Input validation error": 422,
    "Template error": 422,
    "Missing template va": 422,
    "Tool error": 422,
    "Model is overloaded": TOO_MANY_REQUESTS,
    # vLLM and SGLang
    "EngineCore encountered an issue": SERVER_ERROR,
    "Background loop": SERVER_ERROR,
    "The request queue is full": UNAVAILABLE,
    "Grammar accept_token failed": CLIENT_ERROR,  # no text fits the request's grammar
    # llama-server
    "Failed to parse messages": CLIENT_ERROR,
    "Failed to parse tools": CLIENT_ERROR,
    "image input is not supported": CLIENT_ERROR,
    "audio input is not supported": CLIENT_ERROR,
    "Context size has been exceeded": UNAVAILABLE,  # its requests share one cache, which they have filled together
    # Ollama
    "invalid format: ": CLIENT_ERROR,
    "server busy": UNAVAILABLE,
}
"""By the beginning of a message whose status may be missing or misleading."""
TOO_LONG: Final = re.compile(
    "maximum context length|longer than the maximum model length|longer than the model's context length"
    "|exceeds the maximum allowed length|exceeds the (?:available )?context (?:size|length)|is too large to process"
    "|but the model takes at most|cannot be greater than max_model_len"
    r"|`inputs` (?:tokens \+ `max_new_tokens` must be|must have less than \d+ tokens)"
)
_COUNTED: Final = re.compile(r"The prompt has (\d{1,10}) tokens")
"""``transformers serve`` has no route that counts them."""
OVERLOADS: Final = (TOO_MANY_REQUESTS, UNAVAILABLE)
FIELDS_MAX: Final = 8
"""Further numbers of an error that the client gets. llama-server has two."""
_WORD: Final = re.compile(r"[a-z][a-z0-9_]{0,63}")
_SAYS_NOTHING: Final = ("api_error", "server_error", "error")
_STATUS_KEYS: Final = ("code", "status", "status_code", "http_status_code")


@dataclass(frozen=True, slots=True)
class ServerError:
    """What a model server has reported."""

    status: int
    """The status that has the error's meaning."""
    message: str
    code: str = ""
    fields: dict[str, Any] = field(default_factory=dict)
    """Further fields for OpenAI's error object: ``type``, ``param``, and numbers such as the size of the context."""
    is_overload: bool = False
    """The server itself says that it has no room now. Any other 503 may stand for a server that is gone."""


def read_error_response(status: int, body: bytes) -> ServerError:
    """Read a response whose status is not 200. A body of an unknown form becomes the message."""
    text = body[:ERROR_CHARS_MAX].decode("utf-8", "replace").strip()
    try:
        content = orjson.loads(body)
    except orjson.JSONDecodeError:
        content = None
    return read_error(content if isinstance(content, dict) else {}, text or f"status {status}", status)


def read_error(content: dict[str, Any], text: str, status: int = 0) -> ServerError:
    """Read an error object. ``text``: the message if it has none; ``status``: 0 inside an answer with status 200."""
    error = _find_error(content)
    message = error["message"] if isinstance(error.get("message"), str) and error["message"] else text
    names = [str(error.get(key)) for key in ("code", "type", "error_type")]
    named = next((STATUS_OF_NAME[name] for name in names if name in STATUS_OF_NAME), 0)
    worded = next((found for start, found in STATUS_OF_MESSAGE.items() if message.startswith(start)), 0)
    meant = worded or status or named or SERVER_ERROR
    code = error["code"] if isinstance(error.get("code"), str) else ""
    fields = _read_fields(error)
    is_too_long = "exceed_context_size_error" in names or TOO_LONG.search(message)
    if code == PromptTooLong.code or (is_too_long and not code and meant not in OVERLOADS):
        meant = CLIENT_ERROR
        code = PromptTooLong.code  # applications look for OpenAI's word
        if counted := _COUNTED.match(message):
            fields["n_prompt_tokens"] = int(counted[1])
    if code == PromptTooLong.code or (status and meant != status):
        fields.pop("type", None)
    is_overload = meant == TOO_MANY_REQUESTS or (meant == UNAVAILABLE and (worded or named) in OVERLOADS)
    return ServerError(meant, message, code, fields, is_overload)


def _find_error(content: dict[str, Any]) -> dict[str, Any]:
    """Return the object with the message, which some servers nest, and others replace by a text."""
    response = content.get("response")
    error = (response if isinstance(response, dict) else content).get("error")
    if isinstance(error, dict):
        return error
    text = error or content.get("detail")
    return {**content, "message": text} if isinstance(text, str) else content


def _read_fields(error: dict[str, Any]) -> dict[str, Any]:
    numbers = [name for name, value in error.items() if type(value) is int and name not in _STATUS_KEYS]
    fields = {name: error[name] for name in numbers[:FIELDS_MAX] if _WORD.fullmatch(name)}
    kind = error.get("error_type") or error.get("type")
    # A name such as BadRequestError only repeats the status, for which clients know OpenAI's word.
    if isinstance(kind, str) and _WORD.fullmatch(kind) and kind not in _SAYS_NOTHING:
        fields["type"] = kind
    if isinstance(param := error.get("param"), str):
        fields["param"] = param[:ERROR_CHARS_MAX]
    return fields
