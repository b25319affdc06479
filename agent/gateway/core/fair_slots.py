"""Assigns places to requests in the order of ``serving.fair_queue``.

A place is a slot of a model worker, or a process that runs the code of a model. No flow (one application at one
priority) may hold all slots: one in eight stays free for urgent requests and other applications. It may hold all of a
few processes while no other application is expected, because each idle one wastes a large part of the site's computing
power. At a site with several applications, one application's further priorities may take only half of what stays
free.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

from agent.drivers.system.clock import monotonic_s
from agent.logic.serving.admission import application_requests_max
from agent.logic.serving.error_responses import deadline_exceeded
from agent.logic.serving.fair_queue import FairQueue, Priority, QueueTurn, flow_requests_max

Place = TypeVar("Place")
Key = TypeVar("Key")
_PRIORITIES = tuple(Priority)


def add_count(counts: dict[Key, int], key: Key, more: int) -> None:
    """Change a count, and remove it at 0. A ``Counter`` takes several times as long for keys that come and go."""
    if count := counts.pop(key, 0) + more:
        counts[key] = count


class FairSlots(Generic[Place]):
    """The free places, and the requests that wait for one."""

    def __init__(self, places: Iterable[Place] = (), flow_max: Callable[[int], int] = flow_requests_max) -> None:
        """``flow_max`` returns how many of a number of places one flow may hold."""
        self._free = deque(places)
        self._total, self._flow_max = len(self._free), flow_max
        self._held_max = flow_max(self._total)
        self._held: dict[int, int] = {}
        """Places by flow."""
        self._is_shared = False
        self._waiting: FairQueue[asyncio.Future[Place]] = FairQueue()

    def __len__(self) -> int:
        """Number of places, free or not."""
        return self._total

    @property
    def waiting(self) -> int:
        """Number of requests that wait for a place."""
        return len(self._waiting)

    def are_reserved(self, turn: QueueTurn) -> bool:
        """Whether places are free, but only for other flows."""
        return bool(self._free) and not self._may_hold(turn.application, turn.priority)

    def has_place(self, turn: QueueTurn) -> bool:
        """Whether a place is free for this request. Then no waiting request is allowed to take it."""
        self._is_shared |= turn.is_shared
        return bool(self._free) and self._may_hold(turn.application, turn.priority)

    def take_free(self, turn: QueueTurn) -> Place:
        """Take the place that ``has_place`` has found."""
        self._waiting.charge_unqueued(turn)
        flow = _flow(turn.application, turn.priority)
        self._held[flow] = self._held.get(flow, 0) + 1
        return self._free.popleft()

    async def take(self, turn: QueueTurn, deadline: float) -> Place:
        """Wait for a place until ``deadline`` (monotonic seconds).

        Raises:
            DeadlineExceeded: there was none in time.
            Exception: what ``fail`` was given.
        """
        if self.has_place(turn):
            return self.take_free(turn)
        waiter: asyncio.Future[Place] = asyncio.get_running_loop().create_future()
        self._waiting.push(turn, waiter)
        try:
            async with asyncio.timeout(max(deadline - monotonic_s(), 0.0)):
                return await waiter
        except (TimeoutError, asyncio.CancelledError) as error:
            if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                self.give_back(turn, waiter.result(), used_us=0)
            else:
                self._waiting.remove(turn, waiter)
            if isinstance(error, TimeoutError):
                raise deadline_exceeded() from None
            raise

    def give_back(self, turn: QueueTurn, place: Place, *, is_removed: bool = False, used_us: int | None = None) -> None:
        """Give the place of a request to the next one, unless it was removed meanwhile.

        ``used_us``: how long the request has really held the place, so that long requests cost their application more;
        None: as long as was expected.
        """
        if used_us is not None:
            self._waiting.settle(turn, used_us)
        add_count(self._held, _flow(turn.application, turn.priority), -1)
        if not is_removed:
            self._free.appendleft(place)  # the next request takes it, as its memory is still there
        if self._waiting:
            self._assign()
        if not (self._held or self._waiting):
            self._waiting.clear_debts()

    def exchange(self, place: Place, is_wanted: Callable[[Place], bool]) -> Place:
        """Return a free place that is wanted instead of one that was just taken; without any, return that one."""
        for other in self._free:
            if is_wanted(other):
                self._free.remove(other)
                self._free.append(place)
                return other
        return place

    def add(self, place: Place) -> None:
        """Add a new place."""
        self._resize(1)
        self._free.append(place)
        self._assign()

    def remove(self, place: Place) -> bool:
        """Remove a place, and return whether it was free. A request that holds it still gives it back."""
        self._resize(-1)
        try:
            self._free.remove(place)
        except ValueError:
            return False
        return True

    def fail(self, error: Callable[[], Exception]) -> None:
        """Fail all requests that wait."""
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_exception(error())
        self._waiting = FairQueue()

    def limit_flows(self, flow_max: Callable[[int], int]) -> None:
        """Change how many of a number of places one flow may hold."""
        self._flow_max, self._held_max = flow_max, flow_max(self._total)
        self._assign()

    def _resize(self, by: int) -> None:
        """Change the number of places. The limit for each flow never falls: a lost process is soon replaced."""
        self._total += by
        self._held_max = max(self._held_max, self._flow_max(self._total))

    def _may_hold(self, application: int, priority: Priority) -> bool:
        if self._is_shared and len(self._free) <= self._total - self._held_max:  # only the reserve is left
            held = sum(self._held.get(_flow(application, other), 0) for other in _PRIORITIES)
            if held >= application_requests_max(self._total, self._held_max):
                return False
        return self._held.get(_flow(application, priority), 0) < self._held_max

    def _assign(self) -> None:
        while self._free and self._waiting:
            found = self._waiting.pop(self._may_hold)
            if found is None:
                return
            turn, waiter = found
            if not waiter.done():
                add_count(self._held, _flow(turn.application, turn.priority), 1)
                waiter.set_result(self._free.popleft())


class ServerSlots(FairSlots[None]):
    """The places at the servers of an upstream. They are all alike, and their number follows the healthy servers."""

    def resize(self, total: int) -> None:
        """Change the number of places; requests beyond it go on."""
        if total != self._total:
            self._total, self._held_max = total, self._flow_max(total)
            self._free = deque([None] * (total - sum(self._held.values())))
            self._assign()

    def give_back(self, turn: QueueTurn, place: None, *, is_removed: bool = False, used_us: int | None = None) -> None:
        """As ``FairSlots.give_back``."""
        is_removed |= sum(self._held.values()) > self._total
        super().give_back(turn, place, is_removed=is_removed, used_us=used_us)


def _flow(application: int, priority: Priority) -> int:
    return application << 2 | priority
