"""Data of one gateway connection, one request and one run in a worker that runs models."""

import math
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Self

from agent.drivers.processes.shared_memory import SharedSlots
from agent.foundation.errors import AtollError, Malformed
from agent.logic.serving.error_responses import DeadlineExceeded, MemoryShortage, error_body, status_of
from agent.logic.serving.request import InferRequest, RequestParser
from agent.logic.serving.shared_memory_doorbell import (
    NOT_RUN,
    PACKET_BYTES_MAX,
    AnswerRing,
    InferRing,
    MoreRing,
    Ring,
    RunStats,
    unpack_ring,
    unpack_rings,
)
from agent.workers.runtime.busy_time import TimeShare, get_busy_time
from agent.workers.runtime.exceptions import Terminated

STATUS_CANCELLED = 499
"""Status of a cancelled request; nobody reads it (nginx's "client closed request")."""
SILENCE_S = 20.0
"""After this time without a piece of the answer, an empty one is sent, so that neither the gateway nor a client gives
up.
"""


def open_connection(descriptors: Sequence[int]) -> tuple[socket.socket, SharedSlots]:
    """Open the doorbell and the shared memory of ``AttachGateway``, and close further descriptors."""
    doorbell, memory, *unused = descriptors
    for descriptor in unused:  # only Python models call other models
        os.close(descriptor)
    return socket.socket(fileno=doorbell), SharedSlots(memory)


@dataclass(slots=True, eq=False)
class GatewayConnection:
    """The connection to one gateway."""

    doorbell: socket.socket
    slots: SharedSlots
    listeners: int = 0
    """Threads that serve this gateway."""
    pending: dict[int, "Work"] = field(default_factory=dict)
    """Unanswered requests by their numbers."""
    is_over: bool = False
    """True when the gateway has closed its end."""
    closing: threading.Lock = field(default_factory=threading.Lock)
    on_more: Callable[[float], None] = lambda _: None
    """Called with a request's new deadline (see ``MoreRing``) when the gateway has taken a piece of its answer."""

    @classmethod
    def for_one_request(cls, descriptors: Sequence[int]) -> Self:
        """Open a connection that one thread serves, and that brings one request at a time."""
        doorbell, slots = open_connection(descriptors)
        slots.runners = 1
        return cls(doorbell, slots, listeners=1)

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
                self._resume(ring)
                ring = self._next(flags)
        except BlockingIOError:
            return None
        return None if ring is None else self._accept(ring)

    def receive_all(self, *, is_waiting: bool = True) -> "list[Work]":
        """As ``receive``, for a worker that gives one answer to each request and takes packets of several."""
        try:
            packet = self._read_packet(0 if is_waiting else socket.MSG_DONTWAIT)
        except BlockingIOError:
            return []
        return list(map(self._accept, unpack_rings(packet))) if packet else []

    def _accept(self, ring: Ring) -> "Work":
        if not isinstance(ring, InferRing):
            raise Malformed("the gateway sent a response instead of a request")
        if ring.slot >= self.slots.slots or ring.offset + ring.body_bytes > self.slots.slot_bytes:
            raise Malformed("the gateway named shared memory that is not there")
        work = self.pending[ring.number] = Work(self, ring, ring.deadline)
        return work

    def _resume(self, ring: MoreRing) -> None:
        if (work := self.pending.get(ring.number)) is not None:
            work.deadline = max(work.deadline, ring.deadline)
            work.is_paused = False
        self.on_more(ring.deadline)

    def has_message(self, seconds: float) -> bool:
        """Wait for a message for some time; return whether there is one, or the gateway has closed."""
        watch = select.poll()
        watch.register(self.doorbell, select.POLLIN)
        return bool(watch.poll(seconds * 1000))

    def _next(self, flags: int = 0) -> Ring | None:
        """Return the next message; None if the gateway has closed."""
        packet = self._read_packet(flags)
        return unpack_ring(packet) if packet else None

    def _read_packet(self, flags: int) -> bytes:
        try:
            packet = self.doorbell.recv(PACKET_BYTES_MAX, flags)
        except BlockingIOError:
            raise
        except OSError:
            packet = b""
        self.is_over = self.is_over or not packet
        return packet

    def wait_for_more(self, number: int) -> None:
        """Wait until the gateway has taken an answer to request ``number`` that was not the last one, or has closed.

        Raises:
            Malformed: it sent something else.
        """
        while (ring := self._next()) is not None:
            if not isinstance(ring, MoreRing):
                raise Malformed("the gateway sent a request while another one runs")
            if ring.number == number:
                self._resume(ring)
                return

    def check_closed(self) -> None:
        """Check whether the gateway has closed, while all threads are busy."""
        watch = select.poll()
        watch.register(self.doorbell, 0)  # a closed connection is always reported
        if watch.poll(0):
            self.is_over = True

    def send(self, packet: bytes) -> None:
        """Send one or several answers; errors are ignored, since the gateway may have closed."""
        try:  # noqa: SIM105 - for every request, and quicker than ``suppress``
            self.doorbell.send(packet)
        except OSError:
            pass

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
    is_paused: bool = False
    """The gateway has not taken the last piece of the answer yet, so nothing may be written into the slot."""
    sent_at: float = 0.0
    """When the last piece of the answer was sent, or the run began."""
    time_share: TimeShare | None = None
    """None for a run in a batch, whose time is divided by rows."""

    @property
    def slot(self) -> memoryview:
        """The shared memory that holds the request, and later the answer."""
        return self.link.slots.slot(self.ring.slot)

    @property
    def is_cancelled(self) -> bool:
        """Whether the client no longer waits."""
        ring, link = self.ring, self.link
        return link.is_over or link.slots.is_cancelled(ring.slot, ring.number)

    @property
    def is_over(self) -> bool:
        """Whether it was cancelled or its deadline has passed."""
        return self.is_cancelled or time.monotonic() >= self.deadline

    @property
    def needs_keepalive(self) -> bool:
        """Whether the gateway has heard nothing of it for ``SILENCE_S``."""
        return time.monotonic() > self.sent_at + SILENCE_S

    def parse(self, parser: RequestParser) -> tuple[InferRequest, memoryview]:
        """Return the request and its body, and apply the request's own time-out to the deadline.

        Raises:
            UsageError: the request is invalid.
        """
        ring = self.ring
        body = self.slot[ring.offset : ring.offset + ring.body_bytes]
        request = parser.parse(body, ring.header_bytes)
        if request.timeout_us is not None:
            self.deadline = min(self.deadline, ring.received_at + request.timeout_us / 1e6)
        return request, body

    def begin_run(self, server: str = "") -> None:
        """Record that the model begins to work on it, in this process or at a model server."""
        self.run_at = self.sent_at = time.monotonic()
        self.mark_running(True)
        if self.time_share is not None:  # an earlier attempt has failed
            self.time_share.busy.leave(self.time_share, self.run_at)
        self.time_share = get_busy_time(server).join(self.run_at)

    def mark_running(self, is_running: bool) -> None:  # noqa: FBT001 - the only argument
        """Note in shared memory whether its model runs, so that a crash is blamed on the right model."""
        self.link.slots.note_running(self.ring.slot, self.ring.key if is_running else None)

    def stats(self) -> RunStats:
        """Return how long it has run, also if it failed."""
        if not self.run_at:
            return NOT_RUN
        ended_at = self.ended_at or time.monotonic()
        return RunStats(run_us=max(1, round((ended_at - self.run_at) * 1e6)))

    def wait_until_taken(self) -> None:
        """Wait until the gateway has taken the last piece of the answer, or has closed."""
        if self.is_paused:
            self.link.wait_for_more(self.ring.number)
            self.is_paused = False

    def send_keepalive(self) -> None:
        """Send an empty piece of the answer, which says that the model is still at work."""
        self.answer(200, None, 0, self.stats(), is_last=False)

    def answer(
        self,
        status: int,
        json_bytes: int | None,
        body_bytes: int,
        ran: RunStats,
        *,
        is_last: bool = True,
        held: list[bytes] | None = None,
    ) -> None:
        """Tell the gateway that an answer lies in the slot; with the last one, the slot is the gateway's again.

        ``held``: the message is added to this list instead, and the caller sends it together with others.
        """
        ring, link = self.ring, self.link
        self.run_us = ran.run_us // ran.together
        now = time.monotonic()
        queue_us = max(0, round(((self.run_at or now) - ring.received_at) * 1e6) - self.input_us)
        output_us = round((now - self.ended_at) * 1e6) if self.ended_at else 0
        compute_us = ran.run_us or ran.compute_us
        if (share := self.time_share) is not None:
            compute_us = min(compute_us, int(1e6 * abs(share.busy.read(now) - share.first_reading_s)) + 1)
            if is_last:
                share.busy.leave(share, now)
        elif ran.together > 1:
            compute_us = ran.run_us * self.rows // (ran.rows_together or 1) or 1
        ran = RunStats(
            queue_us,
            ran.run_us,
            ran.together,
            ran.is_first,
            self.input_us,
            output_us,
            self.rows,
            ran.rows_together,
            ran.prompt_tokens,
            ran.prompt_us,
            ran.answer_tokens,
            ran.cached_tokens,
            ran.is_estimate,
            ran.error_status,
            ran.server,
            compute_us,
        )
        if is_last:
            self.is_answered = True
            link.pending.pop(ring.number, None)
        else:
            self.is_paused, self.sent_at = True, now
        packed = AnswerRing(ring.number, ring.slot, status, json_bytes, body_bytes, ran, is_last).pack()
        if held is None:
            link.send(packed)
        else:
            held.append(packed)
        if is_last and link.is_over:
            link.close_if_idle()

    def fail(self, error: AtollError | MemoryError, ran: RunStats | None = None) -> None:
        """Answer with an error; ``ran`` defaults to ``stats``."""
        if isinstance(error, Terminated):
            error = DeadlineExceeded("the deadline passed before the response was there")
            status = STATUS_CANCELLED if self.is_cancelled else status_of(error)
        elif isinstance(error, MemoryError):
            error = MemoryShortage("the model worker is out of memory")
            status = status_of(error)
        else:
            status = status_of(error)
        body = error_body(str(error), getattr(error, "code", ""))
        self.slot[: len(body)] = body
        self.answer(status, None, len(body), ran or self.stats())


@dataclass(slots=True, eq=False)
class Run:
    """One call of ONNX Runtime, for one request or a batch."""

    works: list[Work]
    options: Any
    """``onnxruntime.RunOptions``: setting its ``terminate`` stops the run."""
    stopped_at: float = math.inf
    """Time at which the run was told to stop."""
    _cpu_clock: int = field(default_factory=lambda: time.pthread_getcpuclockid(threading.get_ident()))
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
