"""The gateway's connection to one model worker: slots in shared memory, and a socket ("doorbell") that announces them.

A request keeps its slot until the worker has answered, even if the caller disconnects, as the worker may still write
there. When the worker ends, all its requests fail at once and the memory is released.

The code of a model may give several answers to a request. It writes each one when the gateway has taken the former out
of the slot.

Short requests that arrive in the same turn of the loop are announced in one packet, and so run as one batch.
"""

import asyncio
import contextlib
import logging
import math
import socket
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass

from agent.drivers.processes.shared_memory import ALIGNMENT, SharedSlots
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.shielding import shield
from agent.foundation.errors import Malformed, Unreachable
from agent.foundation.read_only_dataclass import read_only
from agent.gateway.core.fair_slots import FairSlots
from agent.gateway.core.idle_slot_memory import IdleSlotMemory
from agent.logic.routing.decisions.routing_context import extended_deadline
from agent.logic.serving.error_responses import OK, TooLarge, deadline_exceeded
from agent.logic.serving.fair_queue import QueueTurn
from agent.logic.serving.shared_memory_doorbell import (
    JOINED_MAX,
    NOT_RUN,
    PACKET_BYTES_MAX,
    AnswerRing,
    InferRing,
    MoreRing,
    RunStats,
    join_rings,
    unpack_rings,
)

CAUSE_TIMEOUT_S = 0.2
"""How long to wait for the cause of a worker's end. The control process knows it within milliseconds, on a busy machine
within ten times that, and a late response is better than a 503."""
GRACE_S = 2.0
"""Time after the deadline for the worker to answer; it ends itself if native code does not stop."""
JOINED_US_MAX = 1000
"""Expected run time of the requests in one packet. One thread runs them all, so more work goes to another thread."""
JOINED_BODY_BYTES_MAX = 16 << 10
"""A larger request is announced at once, so that the worker begins while the gateway copies the next one."""


_log = logging.getLogger(__name__)


class WorkerGone(Unreachable):
    """The worker has ended, before it got the request or while it had it."""

    def __init__(self, *, was_running: bool = False) -> None:
        """``was_running``: the model was running the request, which may be why the worker ended."""
        super().__init__("the model worker has stopped", why="it is being restarted")
        self.was_running = was_running


class WorkerChanged(WorkerGone):
    """The worker had ended, or had given up the model, before it began with the request."""


@read_only
class Reply:
    """A worker's response, copied out of its slot."""

    status: int
    json_bytes: int | None
    body: bytes
    ran: RunStats = NOT_RUN
    is_last: bool = True
    """False if more answers to the same request follow."""


@dataclass(slots=True, eq=False)
class _Call:
    number: int
    answered: asyncio.Future[Reply]
    """The next answer."""
    slot: int
    used_bytes: int
    turn: QueueTurn
    late_at: float
    """When ``_deadline_passed`` is due, monotonic seconds."""
    is_late: bool = False
    """The worker has not answered in time."""
    answer_to: memoryview | None = None
    is_paused: bool = False
    """The worker waits for ``MoreRing`` before it writes the next answer."""
    extended: float = 0.0
    """Deadline since the last answer was taken, monotonic seconds; 0: it is the first one."""
    ended: asyncio.Future[RunStats] | None = None
    """See ``watch_end``."""


class WorkerLink:
    """The gateway's end of the connection; exists as long as the worker process."""

    def __init__(
        self,
        index: int,
        doorbell: socket.socket,
        slots: SharedSlots,
        grace_s: float = GRACE_S,
        *,
        joins_rings: bool = False,
    ) -> None:
        """Take ownership of ``doorbell`` and ``slots``; needs a running loop.

        ``grace_s``: how long after the deadline the worker may still answer. ``joins_rings``: it takes packets of
        several requests.
        """
        doorbell.setblocking(False)
        self.index = index
        self.models: set[bytes] = set()
        """Keys of the models that the worker has loaded."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when the worker is late with a request, or the connection is closed."""
        self.on_left: Callable[[QueueTurn], None] = lambda _: None
        """Called when a request has left its slot."""
        self._doorbell = doorbell
        self._slots = slots
        self._memory = IdleSlotMemory(slots, self._is_used)
        self._grace_s = grace_s
        self._loop = asyncio.get_running_loop()
        self._places = FairSlots(range(slots.slots))
        self._calls: dict[int, _Call] = {}
        self._number = 0
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        """When the one timer of all calls fires.

        Timers are slow to create, and nearly all calls end long before theirs.
        """
        self._joins_rings = joins_rings
        self._unsent: list[bytes] = []
        """Requests that are announced at the next turn of the loop."""
        self._unsent_us = 0
        self._expects_others = False
        """Whether requests have overlapped lately. A single client's request is announced without waiting a turn."""
        self.is_up = True
        """Whether the worker can take requests."""
        self._is_blameless: asyncio.Future[bool] = self._loop.create_future()
        self._loop.add_reader(doorbell.fileno(), self._read_doorbell)

    @property
    def slots(self) -> int:
        """How many requests the worker can hold at once."""
        return self._slots.slots

    @property
    def runners(self) -> int:
        """How many requests the worker runs at once; 1 until it has reported that."""
        return (self._slots.runners or 1) if self.is_up else 1

    @property
    def has_room(self) -> bool:
        """Whether a language model's worker could begin with another request; its memory may be full."""
        return self.is_up and self._slots.runners > 0

    @property
    def busy(self) -> int:
        """Requests that the worker has or that wait for a slot."""
        return len(self._calls) + self._places.waiting

    @property
    def is_late(self) -> bool:
        """Whether the worker has not answered a request in time."""
        return any(call.is_late for call in self._calls.values())

    def holds(self, turn: QueueTurn) -> bool:
        """Whether the request with this turn has a slot."""
        return any(call.turn is turn for call in self._calls.values())

    def watch_end(self, turn: QueueTurn) -> asyncio.Future[RunStats]:
        """Return the last figures of a cancelled request that still has a slot. They never come if the worker ends."""
        call = next(call for call in self._calls.values() if call.turn is turn)
        call.ended = self._loop.create_future()
        return call.ended

    def reserve_nothing(self) -> None:
        """Let one application have all slots, because its requests have passed another queue."""
        self._places.limit_flows(lambda slots: slots)

    async def infer(
        self,
        body: bytes,
        header_bytes: int | None,
        key: bytes,
        deadline: float,
        turn: QueueTurn,
        received_at: float | None = None,
        answer_to: memoryview | None = None,
        *,
        is_quiet: bool = False,
    ) -> Reply:
        """Run a request and return the worker's reply, the first one if there are several.

        Cancelling the call tells the worker to stop.

        Args:
            body: the request's body, as the caller sent it.
            header_bytes: length of its JSON part; None if it is all JSON.
            key: key of the model version.
            deadline: monotonic seconds.
            turn: the request's place in the queue.
            received_at: start of the reported queue time, if the request has waited before.
            answer_to: memory for the body of a successful reply that fits, instead of new memory.
            is_quiet: the run may use the idle cores.

        Raises:
            WorkerGone: the worker ended, before it got the request or while it had it.
            DeadlineExceeded: there was no free slot or no reply in time.
            TooLarge: the body does not fit into a slot.
        """
        call = await self._begin(
            body, header_bytes, key, deadline, turn, received_at, is_quiet=is_quiet, is_call=answer_to is not None
        )
        call.answer_to = answer_to
        try:
            return await call.answered
        finally:
            self._abandon(call)

    async def stream(
        self,
        body: bytes,
        header_bytes: int | None,
        key: bytes,
        deadline: float,
        turn: QueueTurn,
        received_at: float | None = None,
        text_until: float = 0.0,
    ) -> AsyncGenerator[Reply, None]:
        """Run a request and yield every reply; arguments and errors as for ``infer``.

        Closing the generator tells the worker to stop. ``text_until``: see ``InferenceRequest``.
        """
        call = await self._begin(body, header_bytes, key, deadline, turn, received_at, takes_several=True)
        try:
            while True:
                reply = await call.answered
                yield reply
                if reply.is_last:
                    return
                if call.is_late:
                    raise deadline_exceeded()
                if not self.is_up:
                    raise WorkerGone(was_running=True)
                call.answered = self._loop.create_future()
                if text_until:
                    call.extended = extended_deadline(deadline, text_until, monotonic_s())
                self._continue(call)
        finally:
            self._abandon(call)

    def close(self) -> None:
        """Fail all requests of a worker that has ended, and release the memory."""
        if not self.is_up:
            return
        self.is_up = False
        self._loop.remove_reader(self._doorbell.fileno())
        self._doorbell.close()
        if self._timer is not None:
            self._timer.cancel()
        for call in self._calls.values():
            if not call.answered.done():
                was_running = self._slots.is_running(call.slot)
                call.answered.set_exception(WorkerGone(was_running=was_running))
        self._places.fail(WorkerGone)
        self._calls.clear()
        self._memory.close()
        self._slots.close()
        self.on_change()

    def set_cause(self, *, is_blameless: bool) -> None:
        """Take the control process's report: ``is_blameless`` if the worker's requests did not end it."""
        if not self._is_blameless.done():
            self._is_blameless.set_result(is_blameless)

    async def is_blameless(self) -> bool:
        """Return whether the worker was ended from outside, and not by the request that it ran.

        The doorbell closes before the control process knows the cause. False if that is unknown after
        ``CAUSE_TIMEOUT_S``.
        """
        try:
            async with asyncio.timeout(CAUSE_TIMEOUT_S):
                return await shield(self._is_blameless)
        except TimeoutError:
            return False

    async def _begin(
        self,
        body: bytes,
        header_bytes: int | None,
        key: bytes,
        deadline: float,
        turn: QueueTurn,
        received_at: float | None = None,
        *,
        takes_several: bool = False,
        is_quiet: bool = False,
        is_call: bool = False,
    ) -> _Call:
        """Write the request into a slot and announce it; arguments and errors as for ``infer``."""
        offset = -(header_bytes or 0) % ALIGNMENT  # so that the first binary tensor is aligned
        if offset + len(body) > self._slots.slot_bytes:
            raise TooLarge(
                f"body of {len(body)} bytes is too large",
                why=f"a request has {self._slots.slot_bytes - ALIGNMENT} bytes at most",
            )
        if not self.is_up:
            raise WorkerGone
        arrived_at = monotonic_s()
        if self._places.has_place(turn):
            slot, now = self._places.take_free(turn), arrived_at
        else:
            slot, now = await self._places.take(turn, deadline), monotonic_s()
            if not self.is_up:  # just after the slot became free
                raise WorkerGone
        self._slots.slot(slot)[offset : offset + len(body)] = body
        self._number += 1
        late_at = max(deadline, now) + self._grace_s
        call = _Call(self._number, self._loop.create_future(), slot, len(body), turn, late_at)
        ring = InferRing(
            call.number,
            slot,
            offset,
            len(body),
            header_bytes,
            key,
            deadline,
            received_at or arrived_at,
            turn,
            takes_several,
            is_quiet,
            is_call,
        )
        if self._joins_rings and turn.cost_us < JOINED_US_MAX and len(body) <= JOINED_BODY_BYTES_MAX:
            self._send_with_others(ring.pack(), turn.cost_us)
        else:
            self._send(ring.pack())
        self._calls[call.number] = call
        if late_at < self._timer_at:
            self._check_by(late_at)
        return call

    def _send_with_others(self, packed: bytes, cost_us: int) -> None:
        if not (self._calls or self._expects_others):
            self._send(packed)
            return
        if len(self._unsent) >= JOINED_MAX or self._unsent_us + cost_us > JOINED_US_MAX:
            self._send_unsent()
        if not self._unsent:
            self._loop.call_soon(self._send_unsent)
        self._unsent.append(packed)
        self._unsent_us += cost_us

    def _send_unsent(self) -> None:
        unsent, self._unsent, self._unsent_us = self._unsent, [], 0
        self._expects_others = len(self._calls) > 1
        if unsent:
            with contextlib.suppress(WorkerGone):  # the closed doorbell fails the requests
                self._send(join_rings(unsent))

    def _check_by(self, due_at: float) -> None:
        if due_at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = due_at
            self._timer = self._loop.call_later(due_at - monotonic_s(), self._check_calls)

    def _check_calls(self) -> None:
        now, self._timer_at = monotonic_s(), math.inf
        for call in tuple(self._calls.values()):
            if call.late_at <= now and self.is_up:
                self._deadline_passed(call, now)
        self._check_by(min((call.late_at for call in self._calls.values()), default=math.inf))

    def _is_used(self, slot: int) -> bool:
        return any(call.slot == slot for call in self._calls.values())

    def _abandon(self, call: _Call) -> None:
        """Tell the worker to stop if it has not given its last answer yet: nobody waits for it."""
        if call.number in self._calls:
            self._slots.cancel(call.slot, call.number)
            if call.is_paused:
                self._continue(call)

    def _continue(self, call: _Call) -> None:
        """Wake the worker, so that it writes its next answer or notices the cancellation."""
        call.is_paused = False
        with contextlib.suppress(WorkerGone):  # the closed doorbell fails the request
            self._send(MoreRing(call.number, call.extended).pack())

    def _deadline_passed(self, call: _Call, now: float) -> None:
        call.late_at = call.extended + self._grace_s
        if call.late_at > now:
            return
        call.is_late = True
        if call.is_paused:
            # The worker waits for a caller that does not read, and only has to be told to stop.
            self._abandon(call)
            call.late_at = now + self._grace_s
            return
        call.late_at = math.inf
        if not call.answered.done():
            call.answered.set_exception(deadline_exceeded())
        self.on_change()

    def _send(self, packet: bytes) -> None:
        try:
            self._doorbell.send(packet)
        except OSError as error:
            raise WorkerGone from error

    def _read_doorbell(self) -> None:
        """Read all messages that have arrived. A turn of the loop per message would add a tenth to a small request."""
        expected = max(1, len(self._calls) - len(self._unsent))  # each call has one message at a time
        while expected > 0:
            try:
                packet = self._doorbell.recv(PACKET_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:
                packet = b""
            if not packet:
                self.close()
                return
            expected -= self._receive(packet)

    def _receive(self, packet: bytes) -> int:
        """Handle a packet, and return the number of its messages."""
        try:
            rings = unpack_rings(packet)
        except Malformed as error:
            _log.warning("worker %d sent an invalid message: %s", self.index, error)
            return 1
        for ring in rings:
            if isinstance(ring, AnswerRing) and (call := self._calls.get(ring.number)) is not None:
                self._answered(call, ring)
            else:
                _log.warning("worker %d answered a request that it does not have", self.index)
        return len(rings)

    def _answered(self, call: _Call, ring: AnswerRing) -> None:
        is_awaited = not call.answered.done()
        if is_awaited:
            answer, target = self._slots.slot(call.slot)[: ring.body_bytes], call.answer_to
            if target is None or ring.status != OK or len(answer) > len(target):
                body = answer.tobytes()
            else:
                body = target[: len(answer)]  # type: ignore[assignment]
                target[: len(answer)] = answer
            reply = Reply(ring.status, ring.json_bytes, body, ring.ran, ring.is_last)
            call.answered.set_result(reply)
        call.used_bytes = max(call.used_bytes, ring.body_bytes)
        if not ring.is_last:
            call.is_paused = True
            if not is_awaited:
                self._continue(call)
            return
        del self._calls[call.number]
        if call.ended is not None:
            call.ended.set_result(ring.ran)
        self._memory.left(call.slot, call.used_bytes)
        self._places.give_back(call.turn, call.slot)
        self.on_left(call.turn)
