"""Asks a running llama-server for its context, and what the chat template does with tools.

Source: llama.cpp ``tools/server/README.md`` (``/props`` and ``/apply-template``).
"""

from collections.abc import Mapping
from http.client import HTTPException
from typing import Any, Final

import orjson

from agent.features.model_servers.drivers.model_server_client import LIST_BYTES_MAX, LIST_TIMEOUT_S, OK, ModelServer
from agent.features.model_servers.logic.tool_support import ToolSupport

_OFFERED, _CALLED = "offered_function", "called_function"
_CALL_ID: Final = "aaaaaaaa1"
"""Mistral's templates demand nine letters and digits."""
_QUESTION: Final = {"role": "user", "content": "?"}
_TOOLS: Final = [{"type": "function", "function": {"name": _OFFERED, "description": "?", "parameters": {}}}]
_CALL: Final = {"id": _CALL_ID, "type": "function", "function": {"name": _CALLED, "arguments": "{}"}}
_CONVERSATION: Final = [
    _QUESTION,
    {"role": "assistant", "content": "", "tool_calls": [_CALL]},
    {"role": "tool", "tool_call_id": _CALL_ID, "content": "7"},
]


def read_context(server: ModelServer) -> int:
    """Return the most tokens of one request; 0 if the server does not tell. Raises ``Unreachable``."""
    match _ask(server, "/props"):
        case {"default_generation_settings": {"n_ctx": int(tokens)}}:
            return tokens
        case _:
            return 0


def read_tool_support(server: ModelServer) -> ToolSupport:
    """Have the server render two conversations. Raises ``Unreachable``."""
    return ToolSupport(_is_shown(server, _OFFERED, [_QUESTION]), _is_shown(server, _CALLED, _CONVERSATION))


def _is_shown(server: ModelServer, name: str, messages: list[Any]) -> bool:
    match _ask(server, "/apply-template", {"messages": messages, "tools": _TOOLS}):
        case {"prompt": str(prompt)}:
            return name in prompt
        case _:  # a template that raises an error ignores nothing
            return True


def _ask(server: ModelServer, path: str, content: Mapping[str, Any] | None = None) -> Any:
    """Return None for an error."""
    method, body = ("GET", None) if content is None else ("POST", orjson.dumps(content))
    with server.connect(LIST_TIMEOUT_S) as connection:
        response = connection.ask(method, path, body, is_beside=True)
        try:
            return orjson.loads(response.read(LIST_BYTES_MAX)) if response.status == OK else None
        except (OSError, HTTPException, orjson.JSONDecodeError) as error:
            raise server.unreachable(error) from None
