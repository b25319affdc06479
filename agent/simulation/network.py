"""Virtual time and an unreliable network; the same seed gives the same trace.

Ties in time are broken by insertion, never by identity or hash. The vocabulary of faults follows
tigerbeetle's packet simulator: loss, duplication, delay (which reorders), one-way cuts, pauses.
"""

import heapq
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from itertools import count
from random import Random
from typing import Generic, TypeVar

A = TypeVar("A", bound=Hashable)


@dataclass(slots=True)
class Faults:
    """Faults of the network; may be changed during a simulation."""

    loss: float = 0.0
    """Probability that a message is dropped."""
    duplicate: float = 0.0
    """Probability that a message is delivered twice."""
    delay_min_s: float = 0.002
    delay_mean_s: float = 0.010
    """Mean of the random (exponential) delay that is added to ``delay_min_s`` and reorders messages."""


class Network(Generic[A]):
    """Delivers messages between addresses and runs actions at virtual times (seconds)."""

    def __init__(self, rng: Random, deliver: Callable[[A, A, object], None], faults: Faults | None = None) -> None:
        """``deliver(source, target, payload)`` is called when a message arrives."""
        self.now = 0.0
        self.faults = faults if faults is not None else Faults()
        self.posted = 0
        self.delays: dict[tuple[A, A], float] = {}
        """One-way distance of (source, target) in seconds, added to the delay of the faults."""
        self._rng, self._deliver = rng, deliver
        self._heap: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
        self._order = count()
        self._cuts: set[tuple[A, A]] = set()
        self._paused: dict[A, float] = {}

    def post(self, source: A, target: A, payload: object) -> None:
        """Send a message; it may be lost, duplicated, delayed or cut off (checked at sending and arrival)."""
        self.posted += 1
        faults, rng = self.faults, self._rng
        copies = 2 if rng.random() < faults.duplicate else 1
        for _ in range(copies):
            if rng.random() < faults.loss:
                continue
            delay_s = self.delay_s(source, target)
            if not self._cuts or (source, target) not in self._cuts:
                self.call_at(self.now + delay_s, self._arrive, source, target, payload)

    def delay_s(self, source: A, target: A) -> float:
        """Draw the delay of one message."""
        delay_s = self.faults.delay_min_s
        if self.delays:
            delay_s += self.delays.get((source, target), 0.0)
        if self.faults.delay_mean_s > 0:
            delay_s += self._rng.expovariate(1 / self.faults.delay_mean_s)
        return delay_s

    def _arrive(self, source: A, target: A, payload: object) -> None:
        if self._cuts and (source, target) in self._cuts:
            return
        if self._paused and (until := self._paused.get(target, 0.0)) > self.now:
            self.call_at(until, self._arrive, source, target, payload)
            return
        self._deliver(source, target, payload)

    def call_at(self, at: float, action: Callable[..., None], *arguments: object) -> None:
        """Run ``action(*arguments)`` at virtual time ``at`` (now, if that has passed)."""
        when = at if at > self.now else self.now  # noqa: FURB136 - faster than max
        heapq.heappush(self._heap, (when, next(self._order), action, arguments))

    def run_until(self, deadline: float) -> None:
        """Advance virtual time to ``deadline`` and run everything due until then."""
        heap = self._heap
        while heap and heap[0][0] <= deadline:
            self.now, _, action, arguments = heapq.heappop(heap)
            action(*arguments)
        self.now = deadline

    def one_way_s(self, source: A, target: A) -> float:
        """Return the average delay of a message."""
        usual_s = self.faults.delay_min_s + self.faults.delay_mean_s
        return usual_s + self.delays.get((source, target), 0.0)

    def cut(self, sources: Iterable[A], targets: Iterable[A]) -> None:
        """Drop all messages from the sources to the targets (one way)."""
        others = list(targets)
        self._cuts.update((a, b) for a in sources for b in others if a != b)

    def is_connected(self, a: A, b: A) -> bool:
        """Whether both directions between two sites are open, as TCP requires."""
        return (a, b) not in self._cuts and (b, a) not in self._cuts

    def heal(self) -> None:
        """End all cuts."""
        self._cuts.clear()

    def pause(self, site: A, until: float) -> None:
        """Deliver nothing to ``site`` before ``until`` (a stopped process: messages wait)."""
        self._paused[site] = until

    def paused_until(self, site: A) -> float:
        """Return when the site continues; 0.0 if it runs."""
        if not self._paused:
            return 0.0
        until = self._paused.get(site, 0.0)
        return until if until > self.now else 0.0
