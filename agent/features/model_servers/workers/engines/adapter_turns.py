"""Lets adapters take turns at an engine that computes for only so many of them at a time.

Engines stay with an adapter for as long as that has a request, so busy ones would keep all others waiting, and the
engine's queue would make it seem full. Here, the adapter whose request has waited longest is next. Its turn is for all
the requests that it has waiting then. Later ones join them, unless it has to make room: for each adapter that waits,
the running one with the fewest requests gets no further ones.
"""

import threading
from collections import Counter
from collections.abc import Callable

from agent.features.model_servers.workers.engines.request_gate import LOOK_S, HeldRequest
from agent.workers.runtime.request_state import Work


class AdapterTurns:
    """The turns at one engine; any thread may call it."""

    def __init__(self, adapters_max: int) -> None:
        """``adapters_max``: how many have their turn at once."""
        self._adapters_max = adapters_max
        self._lock = threading.Condition()
        self._waiting: dict[int, bytes] = {}
        """The model of each request, oldest first. The worker's slots limit their number."""
        self._running: dict[int, bytes] = {}

    def take(self, work: Work, keep_alive: Callable[[], None]) -> None:
        """Wait for the turn of the request's model. ``give_back`` must follow, also after an error.

        ``keep_alive`` tells the gateway that the request still waits.

        Raises:
            Terminated: the request is over.
        """
        with self._lock:
            self._waiting[id(work)] = work.ring.key
            self._admit()
        held = HeldRequest(work, keep_alive)
        while True:
            with self._lock:
                if self._lock.wait_for(lambda: id(work) in self._running, LOOK_S):
                    return
            held.go_on_waiting()

    def give_back(self, work: Work) -> None:
        """Note that the engine no longer has the request, or will not get it. It may be called again."""
        with self._lock:
            self._running.pop(id(work), None)
            self._waiting.pop(id(work), None)
            self._admit()

    def _admit(self) -> None:
        running = Counter(self._running.values())
        outside = [model for model in dict.fromkeys(self._waiting.values()) if model not in running]
        free = self._adapters_max - len(running)
        # The sort is stable, so among equals the adapter with the oldest running request leaves.
        leaving = sorted(running, key=running.__getitem__)[: max(0, len(outside) - free)]
        admitted = {*outside[:free], *running}.difference(leaving)
        for number in [number for number, model in self._waiting.items() if model in admitted]:
            self._running[number] = self._waiting.pop(number)
        self._lock.notify_all()
