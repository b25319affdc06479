"""Unloads models once no request can be for them any more."""

import asyncio
from collections.abc import Callable

from agent.drivers.system.clock import monotonic_s

UNLOAD_AFTER_S = 1.0
"""By then the gateway no longer sends requests for the model; those it sent before may still be
waiting."""
REQUEST_S_MAX = 60.0
"""Longest time that a request can wait (``wire.gateway_settings.GatewayLimits``)."""
ANSWER_S_MAX = 86_400.0
"""Longest time that an answer can take: the largest ``serving.text_max_s``."""


class DelayedUnloads:
    """The models that are to be unloaded, by key."""

    def __init__(self, after_s: float, unload: Callable[[bytes], None]) -> None:
        """``after_s``: how long an unwanted model stays loaded, so that requests already sent for it are answered."""
        self.after_s, self._unload = after_s, unload
        self._timers: dict[bytes, asyncio.TimerHandle] = {}
        self.is_in_use: Callable[[bytes], bool] = lambda _: False
        """Tells whether a model may have unanswered requests."""

    def begin(self, key: bytes, *, is_at_once: bool = False, may_finish: bool = False) -> None:
        """Unload the model soon; the flags are those of ``UnloadModel``."""
        self.cancel(key)
        if is_at_once:
            self._unload(key)
            return
        self._later(key, self.after_s, monotonic_s() + (ANSWER_S_MAX if may_finish else REQUEST_S_MAX))

    def __contains__(self, key: bytes) -> bool:
        """Whether the model is to be unloaded."""
        return key in self._timers

    def cancel(self, key: bytes) -> None:
        """Keep the model."""
        if (timer := self._timers.pop(key, None)) is not None:
            timer.cancel()

    def stop(self) -> None:
        """Unload none of them."""
        for timer in self._timers.values():
            timer.cancel()

    def _later(self, key: bytes, after_s: float, until: float) -> None:
        loop = asyncio.get_running_loop()
        self._timers[key] = loop.call_later(after_s, self._due, key, until)

    def _due(self, key: bytes, until: float) -> None:
        if self.is_in_use(key) and monotonic_s() < until:
            self._later(key, UNLOAD_AFTER_S, until)
            return
        del self._timers[key]
        self._unload(key)
