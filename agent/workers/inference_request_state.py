"""Data of one gateway connection, one request and one run in a worker that runs models."""

import contextlib
import math
import select
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from agent.drivers.shared_memory import SharedSlots
from agent.foundation.errors import AtollError, Malformed
from agent.serving.error_responses import DeadlineExceeded, error_body, status_of
from agent.serving.shared_memory_doorbell import (
    NOT_RUN,
    RING_BYTES_MAX,
    AnswerRing,
    InferRing,
    MoreRing,
    Ring,
    RunStats,
    unpack_ring,
)
from agent.workers.inference_exceptions import Terminated

STATUS_CANCELLED = 499
"""Status of a cancelled request; nobody reads it (nginx's "client closed request")."""


@dataclass(slots=True, eq=False)
class GatewayConnection:
    """The connection to one gateway."""

    doorbell: socket.socket
    slots: SharedSlots
    listeners: int = 0
    """Threads that serve this gateway."""
    pending: set[int] = field(default_factory=set)
    """Numbers of unanswered requests."""
    is_over: bool = False
    """True when the gateway has closed its end."""
    closing: threading.Lock = field(default_factory=threading.Lock)
    on_more: Callable[[int, float], None] = lambda *_: None
    """Called by ``receive`` with a request's number and new deadline (see ``MoreRing``) when the gateway has taken an answer
    that was not the last one."""

    def receive(self, *, is_waiting: bool = True) -> "Work | None":
        """Return the next request; None if the gateway has closed, or none is there and ``is_waiting`` is False.

        Several threads may wait at once: the kernel gives each request to one of them.

        Raises:
            Malformed: the gateway sent an invalid message.
        """
        flags = 0 if is_waiting else socket.MSG_DONTWAIT
        try:
            ring = self._next(flags)
            while isinstance(ring, MoreRing):
                self.on_more(ring.number, ring.deadline)
                ring = self._next(flags)
        except BlockingIOError:
            return None
        if ring is None:
            return None
        if not isinstance(ring, InferRing):
            raise Malformed("a gateway rang an answer")
        if ring.slot >= self.slots.slots or ring.offset + ring.body_bytes > self.slots.slot_bytes:
            raise Malformed("a gateway rang for memory that is not there")
        self.pending.add(ring.number)
        return Work(self, ring, ring.deadline)

    def has_rung(self, seconds: float) -> bool:
        """Wait for a message for some time; return whether there is one, or the gateway has closed."""
        watch = select.poll()
        watch.register(self.doorbell, select.POLLIN)
        return bool(watch.poll(seconds * 1000))

    def _next(self, flags: int = 0) -> Ring | None:
        """Return the next message; None if the gateway has closed."""
        try:
            packet = self.doorbell.recv(RING_BYTES_MAX, flags)
        except BlockingIOError:
            raise
        except OSError:
            packet = b""
        self.is_over = self.is_over or not packet
        return unpack_ring(packet) if packet else None

    def wait_for_more(self, number: int) -> None:
        """Wait until the gateway has taken an answer to request ``number`` that was not the last one, or has closed.

        Raises:
            Malformed: it sent something else.
        """
        while (ring := self._next()) is not None:
            if not isinstance(ring, MoreRing):
                raise Malformed("a gateway rang for a request while another one runs")
            if ring.number == number:
                self.on_more(number, ring.deadline)
                return

    def check_closed(self) -> None:
        """Check whether the gateway has closed, while all threads are busy."""
        watch = select.poll()
        watch.register(self.doorbell, 0)  # a closed connection is always reported
        self.is_over = self.is_over or bool(watch.poll(0))

    def answer(self, ring: AnswerRing) -> None:
        """Send the answer; errors are ignored, since the gateway may have closed."""
        with contextlib.suppress(OSError):
            self.doorbell.send(ring.pack())

    def leave(self) -> None:
        """Record that a serving thread has ended."""
        with self.closing:
            self.listeners -= 1
        self.close_if_idle()

    def close_if_idle(self) -> None:
        """Close socket and shared memory once the gateway has closed and nothing runs."""
        if self.is_over:
            with self.closing:
                if not self.pending and not self.listeners:
                    self.doorbell.close()
                    self.slots.close()


@dataclass(slots=True, eq=False)
class Work:
    """One request from arrival to answer."""

    link: GatewayConnection
    ring: InferRing
    deadline: float
    input_us: int = 0
    """Time to parse the request and build its tensors."""
    rows: int = 1
    """Rows of the request; 1 if the model takes no batches."""
    run_at: float = 0.0
    """Start of its run; 0 if it has not run."""
    ended_at: float = 0.0
    """End of its run."""
    is_answered: bool = False
    run_us: int = 0
    """Its share of the run time; 0 if it did not run."""

    @property
    def is_cancelled(self) -> bool:
        """Whether the client no longer waits."""
        ring, link = self.ring, self.link
        return link.is_over or link.slots.is_cancelled(ring.slot, ring.number)

    def answer(
        self,
        status: int,
        json_bytes: int | None,
        body_bytes: int,
        ran: RunStats,
        *,
        is_last: bool = True,
    ) -> None:
        """Tell the gateway that an answer lies in the slot; with the last one, the slot is the gateway's again."""
        ring, link = self.ring, self.link
        self.run_us = ran.run_us // ran.together
        now = time.monotonic()
        ran = replace(
            ran,
            queue_us=max(0, round(((self.run_at or now) - ring.received_at) * 1e6) - self.input_us),
            input_us=self.input_us,
            output_us=round((now - self.ended_at) * 1e6) if self.ended_at else 0,
            rows=self.rows,
        )
        if is_last:
            self.is_answered = True
            link.pending.discard(ring.number)
        link.answer(
            AnswerRing(ring.number, ring.slot, status, json_bytes, body_bytes, ran, is_last)
        )
        if is_last:
            link.close_if_idle()

    def fail(self, error: AtollError | MemoryError, ran: RunStats) -> None:
        """Answer with an error."""
        if isinstance(error, Terminated):
            error = DeadlineExceeded("the deadline passed before the answer was there")
            status = STATUS_CANCELLED if self.is_cancelled else status_of(error)
        elif isinstance(error, MemoryError):
            error = AtollError("the model worker is out of memory")
            status = 503
        else:
            status = status_of(error)
        body = error_body(str(error), getattr(error, "code", ""))
        self.link.slots.slot(self.ring.slot)[: len(body)] = body
        self.answer(status, None, len(body), ran)


def run_stats(work: Work) -> RunStats:
    """Return how long a request has run, also if it failed."""
    if not work.run_at:
        return NOT_RUN
    return RunStats(run_us=max(1, round(((work.ended_at or time.monotonic()) - work.run_at) * 1e6)))


@dataclass(slots=True, eq=False)
class Run:
    """One call of ONNX Runtime, for one request or a batch."""

    works: list[Work]
    options: Any
    """``onnxruntime.RunOptions``: setting its ``terminate`` stops the run."""
    stopped_at: float = math.inf
    """Time at which the run was told to stop."""
    _cpu_clock: int = field(
        default_factory=lambda: time.pthread_getcpuclockid(threading.get_ident())
    )
    """Clock of the CPU time that the thread of this run uses."""
    _stopped_cpu_s: float = 0.0

    def stop(self, now: float) -> None:
        """Tell the run to stop."""
        if self.stopped_at == math.inf:
            self.stopped_at, self._stopped_cpu_s = now, time.clock_gettime(self._cpu_clock)
            self.options.terminate = True

    def cpu_s_since_stop(self) -> float:
        """Return the CPU time that the run has had since it was told to stop."""
        return time.clock_gettime(self._cpu_clock) - self._stopped_cpu_s
