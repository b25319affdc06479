"""The queue of one gateway's requests in the model worker, with batching.

An idle runner reads requests directly from the doorbell socket; the kernel gives each to one thread. When all
other runners are busy, a runner that finishes reads what has arrived meanwhile and takes the next request by
``serving.fair_queue``.

The gateway joins requests that it expects to be short in one packet, so one runner gets them all. If that runner's
request takes long after all, the others are *stranded* while idle runners wait at the socket. The watchdog then starts
a thread for them.

If the operator allows a batching delay, only one runner at a time reads and waits (Schmidt et al. 2000,
"Leader/Followers"). It stops waiting as soon as a request for another model arrives.

Requests that join a batch overtake others. So they must have the same priority, their applications are charged,
and their total run time is limited while others wait, except on a GPU, where they add little to the run.
"""

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from agent.logic.serving.batch_selection import BatchSettings, share
from agent.logic.serving.fair_queue import FairQueue, QueueTurn
from agent.workers.runtime.request_state import GatewayConnection, Work

JUMP_US_MAX = 10_000
"""Limit for the typical run time of requests that overtake others in a batch: too short to notice, and enough
for sixty-four requests of models that gain from batching."""


class GpuInbox:
    """Prepared requests on their way to the GPU's runner, which reads them like those of a gateway.

    Each still holds its slot, which bounds their number.
    """

    is_over = False

    def __init__(self) -> None:
        self._works: deque[Work] = deque()
        self._arrived = threading.Condition()

    def put(self, work: Work) -> None:
        """Add a request."""
        with self._arrived:
            self._works.append(work)
            self._arrived.notify()

    def has_message(self, seconds: float | None) -> bool:
        """Wait for a request for some time; return whether there is one."""
        with self._arrived:
            return bool(self._arrived.wait_for(lambda: self._works, seconds))

    def receive_all(self, *, is_waiting: bool = True) -> list[Work]:
        """Return the next request; none if there is none and ``is_waiting`` is False."""
        return [self._works.popleft()] if self.has_message(None if is_waiting else 0) else []


class WorkQueue:
    """Bounded by the gateway's slots."""

    def __init__(
        self,
        link: GatewayConnection | GpuInbox,
        runners: int,
        rows_max: Callable[[bytes], int],
        batching: BatchSettings = BatchSettings(),  # noqa: B008 - frozen
    ) -> None:
        """``rows_max(key)``: how many rows of a model to run together now; 1 = no batching."""
        self._link, self._runners, self._rows_max = link, runners, rows_max
        self._batching = batching
        self._jump_us_max = None if isinstance(link, GpuInbox) else JUMP_US_MAX
        self._leading: contextlib.AbstractContextManager[object] = (
            threading.Lock() if batching.delay_s else contextlib.nullcontext()
        )
        self._fetched: FairQueue[Work] = FairQueue()
        self._idle = 0
        """Runners without work."""
        self._at_socket = 0
        """Runners that wait at the socket; while there are any, nothing is read into the queue."""
        self._lock = threading.Lock()

    def take(self, done: Sequence[Work] = ()) -> list[Work]:
        """Wait for a request; return it with others for the same model that run in its batch.

        Empty when the gateway has closed. ``done``: the runner's last requests, whose real run time corrects
        their charge.
        """
        with self._lock:
            self._idle += 1
            self._settle(done)
        with self._leading:
            first = self._first()
            if first is None:
                return []
            found = [first]
            if (rows_max := self._rows_max(first.ring.key)) > 1:
                if self._batching.delay_s:
                    self._await_batch(first, rows_max)
                found += self._take_matching(first, rows_max)
        with self._lock:
            self._idle -= 1
        return found

    @property
    def has_stranded(self) -> bool:
        """Whether requests wait in the queue although a runner waits at the socket."""
        return self._at_socket > 0 and len(self._fetched) > 0

    def take_stranded(self, done: Sequence[Work] = ()) -> list[Work]:
        """As ``take``, for a thread that is no runner: one request, or none if none is stranded."""
        with self._lock:
            self._settle(done)
            found = self._fetched.pop() if self.has_stranded else None
        return [] if found is None else [found[1]]

    def _settle(self, done: Sequence[Work]) -> None:
        for work in done:
            if work.is_answered:  # else it waits until its model is reloaded
                self._fetched.settle(work.ring.turn, work.run_us)

    def _first(self) -> Work | None:
        with self._lock:
            self._fetch()
            found = self._fetched.pop()
            if found is not None:
                return found[1]
            self._at_socket += 1
            if self._idle == self._runners:
                self._fetched.clear_debts()
        works = self._link.receive_all()
        with self._lock:
            self._at_socket -= 1
            if len(works) == 1 and not self._fetched:
                self._fetched.charge_unqueued(works[0].ring.turn)
                return works[0]
            self._push(works)
            found = self._fetched.pop()
        return None if found is None else found[1]

    def _fetch(self) -> None:
        if self._at_socket == 0:
            while works := self._link.receive_all(is_waiting=False):
                self._push(works)

    def _push(self, works: Sequence[Work]) -> None:
        for work in works:
            self._fetched.push(work.ring.turn, work)

    def _await_batch(self, first: Work, most: int) -> None:
        """Wait until the batch is full, its delay is over, or another request waits."""
        until = min(first.ring.received_at + self._batching.delay_s, first.deadline)
        while (left_s := until - time.monotonic()) > 0:
            with self._lock:
                self._fetch()
                matching = len(self._matching(first))
                others = len(self._fetched) - matching
            if others or self._batching.is_enough(1 + matching, most) or self._link.is_over:
                return
            self._link.has_message(left_s)

    def _matching(self, first: Work) -> list[tuple[QueueTurn, Work]]:
        key, priority = first.ring.key, first.ring.turn.priority
        return self._fetched.matching(priority, lambda work: work.ring.key == key)

    def _take_matching(self, first: Work, most: int) -> list[Work]:
        """Take the requests that join the first one's batch."""
        with self._lock:
            self._fetch()
            if not self._fetched:
                return []
            matching = self._matching(first)
            available = 1 + len(matching)
            if not self._batching.delay_s:  # after a delay this runner takes them all
                available = share(available, runners=self._runners - self._at_socket, rows_max=most)
            count = self._batching.taken(available, most) - 1
            left_us = self._jump_us_max if len(self._fetched) > len(matching) else None
            taken: list[Work] = []
            for turn, work in matching[:count]:
                if left_us is not None:
                    left_us -= turn.cost_us
                    if left_us < 0:
                        break
                self._fetched.take(turn, work)
                taken.append(work)
            return taken
