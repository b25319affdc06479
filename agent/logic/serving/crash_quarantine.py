"""Keeps requests that have crashed a language model's engine away from it, and pauses applications that keep doing so.

The engine's worker names the culprit, and remembers it. So does each gateway that passes its error on, which lets the
site that an application calls protect the engines of all other sites too.
"""

import hashlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import orjson

from agent.foundation.backoff import Backoff
from agent.logic.serving.error_responses import ApplicationPaused, EngineCrashed
from agent.wire.gateway_control_messages import CRASHING_MAX, CrashingApplication

REMEMBERED_S: Final = 3600.0
"""After its latest crash. The engine may have been upgraded since."""
CRASHES_ALLOWED: Final = 2
"""A fault of the machine may get some request blamed, so the first ones only cost that request."""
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


def take_fingerprint(content: Mapping[str, Any]) -> bytes:
    """Return a digest of what an engine's core sees of a request. Clients change the rest when they try again."""
    essence = {name: value for name, value in content.items() if name not in _DELIVERY}
    return hashlib.sha256(orjson.dumps(essence, option=orjson.OPT_SORT_KEYS)).digest()


class CrashQuarantine:
    """What one gateway or worker knows. A model's key is that of its engine, so adapters share their base's."""

    def __init__(self) -> None:
        self._requests: dict[tuple[str, bytes, bytes], _Crashes] = {}
        self._applications: dict[tuple[str, bytes], _Crashes] = {}
        """By tenant and key. Both dictionaries have the latest crash last."""

    def note(self, tenant: str, key: bytes, fingerprint: bytes, now: float) -> None:
        """Note a culprit, unless it is known."""
        if (tenant, key, fingerprint) in self._requests:
            return
        _touch(self._requests, (tenant, key, fingerprint), now, REQUESTS_MAX)
        crashes = _touch(self._applications, (tenant, key), now, CRASHING_MAX)
        crashes.count += 1
        if crashes.count > CRASHES_ALLOWED:
            self.pause(tenant, key, now)

    def pause(self, tenant: str, key: bytes, now: float) -> None:
        """Pause an application, unless it is paused."""
        crashes = _touch(self._applications, (tenant, key), now, CRASHING_MAX)
        if now >= crashes.paused_until:
            crashes.paused_until = now + PAUSE.pause_s(crashes.pauses)
            crashes.pauses += 1

    def has_record(self, tenant: str, key: bytes, now: float) -> bool:
        """Whether the application has had a culprit lately."""
        self._forget_old(now)
        return (tenant, key) in self._applications

    def check(self, tenant: str, key: bytes, find_fingerprint: Callable[[], bytes], now: float) -> None:
        """Refuse a request that must not reach the engine.

        Raises:
            EngineCrashed: it has crashed the engine.
            ApplicationPaused: others of its application keep doing so.
        """
        if not (self._applications and self.has_record(tenant, key, now)):
            return
        if (tenant, key, find_fingerprint()) in self._requests:
            raise EngineCrashed
        if (left_s := self._applications[tenant, key].paused_until - now) > 0:
            raise ApplicationPaused(math.ceil(left_s))

    def list_crashing(self, now: float) -> tuple[CrashingApplication, ...]:
        """Return the applications that are paused, or have lately been."""
        self._forget_old(now)
        return tuple(
            CrashingApplication(tenant, key, now < crashes.paused_until)
            for (tenant, key), crashes in self._applications.items()
            if crashes.pauses
        )

    def _forget_old(self, now: float) -> None:
        _forget_before(self._requests, now - REMEMBERED_S)
        _forget_before(self._applications, now - REMEMBERED_S)


def _touch(known: dict[_Key, _Crashes], key: _Key, now: float, keys_max: int) -> _Crashes:
    known[key] = crashes = known.pop(key, _Crashes())
    crashes.last_at = now
    if len(known) > keys_max:
        del known[next(iter(known))]
    return crashes


def _forget_before(known: dict[_Key, _Crashes], oldest_at: float) -> None:
    while known and known[key := next(iter(known))].last_at < oldest_at:
        del known[key]
