"""Tells a model server which requests may share its prompt cache, with vLLM's parameter ``cache_salt``.

Most other servers ignore the parameter. One that refuses it gets the request again without it.
"""

import hashlib
import math
from typing import Any, Final

import orjson

from agent.workers.upstream.stream_usage import REJECTIONS

CACHE_SALT: Final = "cache_salt"
REFUSED_S: Final = 600.0
"""A server that has refused the parameter gets it again after this time: it may have been upgraded."""


def add_salt(request: dict[str, Any], tenant_salt: bytes) -> dict[str, Any]:
    """Return a copy with the tenant's salt. A client's own divides that tenant's cache, and never names another's."""
    digest = hashlib.sha256(tenant_salt + orjson.dumps(request.get(CACHE_SALT)))
    return request | {CACHE_SALT: digest.hexdigest()}


class SaltSupport:
    """What is known of one path of one server. Threads share it; a race costs at most a repeated request."""

    def __init__(self) -> None:
        self._is_accepted = False
        self._refused_until = -math.inf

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
