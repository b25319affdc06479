"""Finds out whether the request is to blame for llama-server's status 500.

The server gives that status to most errors that it meets while it turns a chat into a prompt. It has routes that do
only this step, so they need no slot and displace no cache. The request is to blame if such a route gives it the same
error, and accepts a trivial chat.
"""

import re
from dataclasses import replace
from http.client import HTTPException
from typing import Final

import orjson

from agent.features.language.logic.server_errors import ServerError, read_error_response
from agent.features.model_servers.drivers.model_server_client import OK, ModelServer
from agent.features.model_servers.workers.probe_requests import ERROR_BYTES_MAX, ServerRequest
from agent.features.model_servers.workers.stream_usage import make_probe
from agent.foundation.errors import AtollError
from agent.logic.serving.error_responses import CLIENT_ERROR, SERVER_ERROR

DRY_RUNS: Final = {"/chat/completions": ("/apply-template", True), "/messages": ("/messages/count_tokens", False)}
"""By a request's path: the route that only reads it, and whether that is beside ``/v1``."""
DRY_RUN_TIMEOUT_S: Final = 5.0
"""A dry run takes milliseconds. The client waits for it, and so does the failover from a server that has failed."""
NEEDS_OPTION: Final = re.compile(r"\w+ param requires --jinja flag")
"""The operator has started the server without an option, so another server may take the request."""


def find_mistake(server: ModelServer, model: str, request: ServerRequest, error: ServerError) -> ServerError:
    """Return the error with status 400 if the request has caused it, and otherwise unchanged."""
    if error.status != SERVER_ERROR or request.path not in DRY_RUNS or NEEDS_OPTION.fullmatch(error.message):
        return error
    trivial = ServerRequest(request.path, orjson.dumps(make_probe(request.path, model)))
    try:
        is_mistake = _run_dry(server, request) == error and _run_dry(server, trivial) is None
    except (AtollError, OSError, HTTPException):
        return error
    return replace(error, status=CLIENT_ERROR) if is_mistake else error


def _run_dry(server: ModelServer, request: ServerRequest) -> ServerError | None:
    path, is_beside = DRY_RUNS[request.path]
    with server.connect(DRY_RUN_TIMEOUT_S) as connection:
        response = connection.ask("POST", path, request.body, is_beside=is_beside)
        if response.status == OK:
            return None
        return read_error_response(response.status, response.read(ERROR_BYTES_MAX))
