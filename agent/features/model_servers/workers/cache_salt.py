"""Tells a model server which requests may share its prompt cache, with vLLM's parameter ``cache_salt``.

Most other servers ignore the parameter. One that refuses it gets the request again without it. vLLM and SGLang
know it, but older releases silently ignore it on some of their routes, so each of those is tested.
"""

import hashlib
import math
import time
from http.client import HTTPException
from typing import Any, Final

import orjson

from agent.features.model_servers.drivers.model_server_client import LIST_TIMEOUT_S, ModelServer
from agent.features.model_servers.workers.probe_requests import ERROR_BYTES_MAX
from agent.features.model_servers.workers.stream_usage import REJECTIONS
from agent.logic.serving.error_responses import SERVER_ERROR
from agent.logic.serving.request_endings import TOO_MANY_REQUESTS

CACHE_SALT: Final = "cache_salt"
REFUSED_S: Final = 600.0
"""A server that has refused the parameter gets it again after this time: it may have been upgraded."""
TEST_REQUESTS: Final[dict[str, dict[str, Any]]] = {
    "/chat/completions": {"max_tokens": 1, "messages": [{"role": "user", "content": "Hi"}]},
    "/messages": {"max_tokens": 1, "messages": [{"role": "user", "content": "Hi"}]},
    "/responses": {"max_output_tokens": 1, "input": "Hi", "store": False},
    "/completions": {"max_tokens": 1, "prompt": "Hi"},
    "/embeddings": {"input": "Hi"},
    "/rerank": {"query": "Hi", "documents": ["Hi"]},
}
"""The routes that fill the prompt cache."""


def add_salt(request: dict[str, Any], tenant_salt: bytes) -> dict[str, Any]:
    """Return a copy with the tenant's salt. A client's own divides that tenant's cache, and never names another's."""
    digest = hashlib.sha256(tenant_salt + orjson.dumps(request.get(CACHE_SALT)))
    return request | {CACHE_SALT: digest.hexdigest()}


class SaltSupport:
    """What is known of one path of one server. Threads share it; a race costs at most a repeated request."""

    def __init__(self) -> None:
        self._is_accepted = False
        self._refused_until = -math.inf
        self._is_read = False
        self._tested_until = -math.inf

    def is_read(self, server: ModelServer, path: str, model: str) -> bool:
        """Whether a route of ``TEST_REQUESTS`` reads the parameter: it then rejects a salt that is no text.

        Raises:
            AtollError: the server cannot be asked.
        """
        if time.monotonic() >= self._tested_until:
            request = {"model": model, CACHE_SALT: 0.5, **TEST_REQUESTS[path]}
            with server.connect(LIST_TIMEOUT_S) as connection:
                response = connection.ask("POST", path, orjson.dumps(request))
                try:
                    error = response.read(ERROR_BYTES_MAX)
                except (OSError, HTTPException) as failure:
                    raise server.unreachable(failure) from None
            self._is_read = response.status in REJECTIONS and CACHE_SALT.encode() in error
            if response.status < SERVER_ERROR and response.status != TOO_MANY_REQUESTS:
                self._tested_until = time.monotonic() + REFUSED_S
        return self._is_read

    def is_refused(self, now: float) -> bool:
        """Whether requests go without a salt."""
        return now < self._refused_until

    def may_be_refusal(self, status: int, error: bytes) -> bool:
        """Whether the salt may have caused an error, so that the request is worth repeating without it."""
        return CACHE_SALT.encode() in error or (status in REJECTIONS and not self._is_accepted)

    def note_accepted(self) -> None:
        """Note that a request with a salt was answered."""
        self._is_accepted = True

    def note_refused(self, now: float) -> None:
        """Note that a request was answered only without its salt. A client's bad request fails both times."""
        self._is_accepted = False
        self._refused_until = now + REFUSED_S
