"""Keeps requests that have crashed a language model's engine away from it, and pauses applications that keep doing so.

The engine's worker names the culprit. Each gateway that passes its error on remembers it, so the site that an
application calls also protects the engines of all other sites.
"""

import hashlib
import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import orjson

from agent.foundation.backoff import Backoff
from agent.logic.serving.error_responses import EngineCrashed, OverLimit
from agent.wire.gateway_control_messages import CRASHING_MAX, CrashingApplication

REMEMBERED_S: Final = 3600.0
"""After its latest crash. The engine may have been upgraded since."""
CRASHES_ALLOWED: Final = 2
"""A fault of the machine also gets some request blamed, so the first ones only cost that request."""
PAUSE: Final = Backoff(first_s=300.0, max_s=REMEMBERED_S / 2)
"""It begins at the time that a large engine needs to start."""
REQUESTS_MAX: Final = 4096
"""More crashes than the engines of a large fleet can have in ``REMEMBERED_S`` from one site's requests."""

_DELIVERY: Final = frozenset({"model", "stream", "stream_options", "user", "metadata", "request_id"})
_Key = TypeVar("_Key")


@dataclass(slots=True)
class _Crashes:
    count: int = 0
    last_at: float = 0.0
    pauses: int = 0
    paused_until: float = -math.inf


def strip_delivery(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return what an engine's core sees of a request. Clients change the rest when they try again."""
    return {name: value for name, value in content.items() if name not in _DELIVERY}


class CrashQuarantine:
    """What one gateway knows. A model's key is that of its engine, so adapters share the one of their base."""

    def __init__(self) -> None:
        self._requests: dict[bytes, _Crashes] = {}
        self._applications: dict[tuple[str, bytes], _Crashes] = {}
        """By tenant and key. Both dictionaries have the latest crash last."""

    def note(self, tenant: str, key: bytes, body: bytes, now: float) -> None:
        """Note that a request has got ``EngineCrashed``. Another site may only have remembered an earlier crash."""
        if (digest := _digest(tenant, key, body)) in self._requests:
            return
        _count(self._requests, digest, now, REQUESTS_MAX)
        crashes = _count(self._applications, (tenant, key), now, CRASHING_MAX)
        if crashes.count > CRASHES_ALLOWED and now >= crashes.paused_until:  # one batch is one pause
            crashes.paused_until = now + PAUSE.pause_s(crashes.pauses)
            crashes.pauses += 1

    def check(self, tenant: str, key: bytes, body: bytes, now: float) -> None:
        """Refuse a request that must not reach the engine.

        Raises:
            EngineCrashed: it has crashed the engine before.
            OverLimit: its application is paused.
        """
        if not self._applications:
            return
        self._forget_old(now)
        if (crashes := self._applications.get((tenant, key))) is None:
            return
        if _digest(tenant, key, body) in self._requests:
            raise EngineCrashed
        if now < crashes.paused_until:
            wait_s = math.ceil(crashes.paused_until - now)
            raise OverLimit(
                f"this application is paused, because {crashes.count} of its requests have crashed the model's engine",
                mend=f"stop sending those that got the error {EngineCrashed.code}, and try again in {wait_s} s",
                headers={"Retry-After": str(wait_s)},
            )

    def list_crashing(self, now: float) -> tuple[CrashingApplication, ...]:
        """Return the applications that are paused, or will be at their next crash because they have been before."""
        self._forget_old(now)
        return tuple(
            CrashingApplication(tenant, key, crashes.count, now < crashes.paused_until)
            for (tenant, key), crashes in self._applications.items()
            if crashes.count > CRASHES_ALLOWED
        )

    def _forget_old(self, now: float) -> None:
        _forget_before(self._requests, now - REMEMBERED_S)
        _forget_before(self._applications, now - REMEMBERED_S)


def _digest(tenant: str, key: bytes, body: bytes) -> bytes:
    with suppress(orjson.JSONDecodeError, orjson.JSONEncodeError, LookupError, TypeError, AttributeError):
        content = orjson.loads(orjson.loads(body)["inputs"][0]["data"][0])
        body = orjson.dumps(strip_delivery(content), option=orjson.OPT_SORT_KEYS)
    return hashlib.sha256(key + tenant.encode() + b"\0" + body).digest()


def _count(known: dict[_Key, _Crashes], key: _Key, now: float, keys_max: int) -> _Crashes:
    known[key] = crashes = known.pop(key, _Crashes())
    crashes.count += 1
    crashes.last_at = now
    if len(known) > keys_max:
        del known[next(iter(known))]
    return crashes


def _forget_before(known: dict[_Key, _Crashes], oldest_at: float) -> None:
    while known and known[key := next(iter(known))].last_at < oldest_at:
        del known[key]
