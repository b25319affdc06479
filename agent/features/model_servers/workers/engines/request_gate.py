"""Holds requests back while their engine starts or tries suspects, and finds a moment at which none runs."""

import threading
import time
from collections.abc import Callable, Iterable
from typing import Final

from agent.features.model_servers.logic.culprit_search import CulpritSearch, EngineRequest, Standing
from agent.foundation.errors import Unreachable
from agent.workers.runtime.exceptions import Terminated
from agent.workers.runtime.request_state import SILENCE_S, Work

LOOK_S: Final = 0.05
"""A request that is held back notices its deadline this late."""


class HeldRequest:
    """A request that may not go to its engine yet."""

    def __init__(self, work: Work, keep_alive: Callable[[], None]) -> None:
        self._work, self._keep_alive = work, keep_alive
        self._keepalive_at = time.monotonic() + SILENCE_S

    def go_on_waiting(self) -> None:
        """Tell the gateway in time that the request still waits; raise ``Terminated`` if it is over."""
        if self._work.is_over:
            raise Terminated("the request is over")
        if time.monotonic() >= self._keepalive_at:
            self._keep_alive()
            self._keepalive_at = time.monotonic() + SILENCE_S


class RequestGate:
    """The way to one engine; any thread may call it."""

    def __init__(self) -> None:
        self._lock = threading.Condition()
        self._running = 0
        self._is_open = False
        self._drain_until = 0.0
        self._released: dict[bytes, str] = {}
        """Why the requests for these models do not wait."""
        self.starts = 0
        """How often it has opened."""
        self._search = CulpritSearch()

    def enter(
        self,
        work: Work,
        request: EngineRequest,
        keep_alive: Callable[[], None],
        is_ready: Callable[[], bool] = lambda: True,
    ) -> None:
        """Wait until the engine takes the request, and set its ``start``. ``leave`` must follow.

        ``keep_alive`` tells the gateway that the request still waits. ``is_ready``: a further condition.

        Raises:
            Terminated: the request is over.
            Unreachable: it is to go to another site.
            UsageError: as ``CrashQuarantine.check``.
        """
        held = HeldRequest(work, keep_alive)
        while True:
            with self._lock:
                now = time.monotonic()
                self._search.check(request, now)
                is_open = self._is_open and now >= self._drain_until and not self._search.trials
                if is_open and self.starts > request.lost_start and is_ready():
                    self._admit(request)
                    return
                if request.standing is Standing.FREE and (why := self._released.get(work.ring.key)):
                    raise Unreachable(why, mend="ask again")
                self._lock.wait(LOOK_S)
            held.go_on_waiting()

    def enter_trial(self, start: int) -> EngineRequest | None:
        """Return the next suspect that this start of the engine is to try, if any. ``leave`` must follow."""
        with self._lock:
            if not (self.is_open_for(start) and self._search.trials):
                return None
            self._admit(suspect := self._search.trials[0])
            return suspect

    def _admit(self, request: EngineRequest) -> None:
        self._running += 1
        request.start, request.sent_at = self.starts, time.monotonic()

    def await_verdict(self, work: Work, request: EngineRequest, keep_alive: Callable[[], None]) -> None:
        """Wait until the end that has lost a request is judged; raises as ``enter``."""
        held = HeldRequest(work, keep_alive)
        while True:
            with self._lock:
                if self._lock.wait_for(lambda: request.standing is not Standing.LOST, LOOK_S):
                    self._search.check(request, time.monotonic())
                    return
            held.go_on_waiting()

    def note_harmless(self, request: EngineRequest) -> None:
        """As ``CulpritSearch.note_harmless``."""
        with self._lock:
            self._search.note_harmless(request)

    def note_lost(self, request: EngineRequest) -> None:
        """As ``CulpritSearch.note_lost``."""
        with self._lock:
            self._search.note_lost(request)

    def judge(self, crashed_at: float | None) -> None:
        """As ``CulpritSearch.judge``, for the start that has just ended."""
        with self._lock:
            self._search.judge(self.starts, crashed_at, time.monotonic())

    def note_passed(self) -> None:
        """As ``CulpritSearch.note_passed``."""
        with self._lock:
            self._search.note_passed(time.monotonic())

    def is_open_for(self, start: int) -> bool:
        """Whether the engine that has started as this one in turn still takes requests."""
        return self._is_open and self.starts == start

    def leave(self) -> None:
        """Note that the engine no longer has a request."""
        with self._lock:
            self._running -= 1
            self._lock.notify_all()

    def open(self) -> None:
        """Let requests pass to an engine that has just started."""
        with self._lock:
            self._is_open = True
            self._drain_until = 0.0
            self._released.clear()
            self.starts += 1
            self._lock.notify_all()

    def close(self) -> None:
        """Hold all further requests back."""
        with self._lock:
            self._is_open = False

    def close_when_idle(self, wait_s: float, *, drain_s: float = 0.0) -> bool:
        """Close as soon as no request runs; False if that is not within ``wait_s``.

        ``drain_s``: hold new requests back for so long, because a busy engine may never be idle.
        """
        with self._lock:
            self._drain_until = max(self._drain_until, time.monotonic() + drain_s)
            if self._lock.wait_for(lambda: not self._running, wait_s):
                self._is_open = False
            return not self._is_open

    def release(self, keys: Iterable[bytes], why: str) -> None:
        """Until the engine has started, fail the requests for these models, so that other sites get them."""
        with self._lock:
            if not self._is_open:
                self._released.update(dict.fromkeys(keys, why))
                self._lock.notify_all()
