"""The connection over which the code of a model calls other models: a doorbell and shared memory of its own.

The gateway knows which request the process has, as it has one at a time. Its calls belong to that request, and end with
it. A process that has not loaded its model yet calls for the operator of the site.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from agent.drivers.processes.shared_memory import SharedSlots
from agent.foundation.errors import AtollError, Malformed, Refused
from agent.foundation.frozen_struct import Struct
from agent.gateway.core.called_tokens import CalledTokens
from agent.gateway.core.idle_slot_memory import IdleSlotMemory
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, Run
from agent.logic.serving.error_responses import CANCELLED, INTERNAL_ERROR, SERVER_ERROR, TooLarge, error_body, status_of
from agent.logic.serving.shared_memory_doorbell import RING_BYTES_MAX, AnswerRing, CallRing, unpack_ring

STREAMS_MAX = 16
"""Streams that one process may have open; each takes a place of a language model."""

_log = logging.getLogger(__name__)


class Call(Struct):
    """A call of another model."""

    number: int
    """Index among the calls made for the same request."""
    model: str
    """``NAME`` or ``NAME:VERSION``."""
    body: bytes
    """Empty if the code asks for the model's metadata. A view of the shared memory, which the code can change."""
    header_bytes: int
    """Length of the body's JSON part."""
    answer_to: memoryview
    """Memory into which the answer is written."""
    request: InferenceRequest | None
    """The request that the code is answering; None if it is being loaded."""
    residency: tuple[str, ...]
    """Where the calls of code that is being loaded may be answered."""
    stays_here: bool = False
    """See ``AttachWorker``."""
    send_piece: Callable[[InferenceResponse], Awaitable[None]] | None = None
    """Takes each answer before the last; None if the code wants only the last."""
    run: Run | None = None
    """The run of ``request``."""


class _Stream:
    """A call whose pieces the code takes one by one. It holds no slot in between."""

    def __init__(self, call: Call, answer: Callable[[Call], Awaitable[InferenceResponse]]) -> None:
        self._pieces: asyncio.Queue[InferenceResponse | Exception] = asyncio.Queue(1)
        call = replace(call, body=bytes(call.body), send_piece=self._pieces.put)
        self.task = asyncio.create_task(self._run(call, answer))

    async def _run(self, call: Call, answer: Callable[[Call], Awaitable[InferenceResponse]]) -> None:
        try:
            await self._pieces.put(await answer(call))
        except Exception as error:  # noqa: BLE001 - ``take`` raises it
            await self._pieces.put(error)

    async def take(self) -> InferenceResponse:
        piece = await self._pieces.get()
        if isinstance(piece, Exception):
            raise piece
        return piece


class CallsLink:
    """The gateway's end of the connection; exists as long as the process."""

    def __init__(
        self,
        doorbell: socket.socket,
        slots: SharedSlots,
        residency: tuple[str, ...],
        answer: Callable[[Call], Awaitable[InferenceResponse]],
        *,
        stays_here: bool = False,
    ) -> None:
        """Take ownership of ``doorbell`` and ``slots``; needs a running loop.

        ``residency``, ``stays_here``: see ``Call``.
        """
        doorbell.setblocking(False)
        self._doorbell, self._slots = doorbell, slots
        self._memory = IdleSlotMemory(slots, lambda _: self._may_call)
        self._residency, self._answer, self._stays_here = residency, answer, stays_here
        self._running: dict[int, asyncio.Task[InferenceResponse]] = {}
        """Calls by slot."""
        self._streams: dict[int, _Stream] = {}
        self._request: InferenceRequest | None = None
        self._current: Run | None = None
        self._is_loading = True
        self._number = 0
        self._is_closed = False
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(doorbell.fileno(), self._read_doorbell)

    @property
    def _may_call(self) -> bool:
        """Whether the code may write into the memory now."""
        return self._request is not None or self._is_loading

    def begin(self, run: Run) -> None:
        """Attribute all further calls to this run."""
        self._free_tokens()
        self._request, self._current, self._number = run.request, run, 0
        if run.request.routing.model.kind.calls_models:
            run.called = CalledTokens()

    def extend(self, deadline: float) -> None:
        """Extend the deadline of further calls to that of their request."""
        if self._request is not None:
            self._request = replace(self._request, deadline=deadline)

    def end(self) -> None:
        """Cancel all calls, as their request has ended or the model is loaded."""
        self._free_tokens()
        self._request, self._current, self._is_loading = None, None, False
        for task in self._running.values():
            task.cancel()
        while self._streams:
            self._stop(next(iter(self._streams)))

    def _free_tokens(self) -> None:
        called = None if self._current is None else self._current.called
        if called is not None and called.limits is not None:
            called.limits.close()

    def _stop(self, number: int) -> None:
        if (stream := self._streams.pop(number, None)) is not None:
            stream.task.cancel()

    def close(self) -> None:
        """Cancel all calls and release the memory."""
        if not self._is_closed:
            self._is_closed = True
            self._loop.remove_reader(self._doorbell.fileno())
            self._doorbell.close()
            self.end()
            self._memory.close()
            self._slots.close()

    def _read_doorbell(self) -> None:
        """Read one message; the loop calls again while there are more."""
        try:
            packet = self._doorbell.recv(RING_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            packet = b""
        if not packet:
            self.close()
            return
        try:
            ring = self._checked(packet)
        except Malformed as error:  # only code that wrote to the socket itself sends this
            _log.warning("the code of a model sent an invalid call, and may call no more: %s", error)
            self.close()
            return
        if ring.is_stop:
            self._stop(ring.stream)
            return
        if ring.body_bytes or not ring.stream:
            self._number += 1
        task = self._running[ring.slot] = self._loop.create_task(self._run(ring, self._number))
        task.add_done_callback(partial(self._ended, ring))

    def _checked(self, packet: bytes) -> CallRing:
        ring = unpack_ring(packet)
        if not isinstance(ring, CallRing):
            raise Malformed("it is not a call")
        if ring.is_stop:
            return ring
        if ring.slot >= self._slots.slots or ring.slot in self._running:
            raise Malformed(f"slot {ring.slot} does not exist or is in use")
        end = max(ring.name_bytes, ring.offset + ring.body_bytes)
        if end > self._slots.slot_bytes or ring.header_bytes > ring.body_bytes:
            raise Malformed("its parts exceed the slot")
        return ring

    def _ended(self, ring: CallRing, task: "asyncio.Task[InferenceResponse]") -> None:
        """Write the answer into the call's slot and announce it."""
        del self._running[ring.slot]
        json_bytes: int | None = None
        is_last = True
        if task.cancelled():
            status, body = CANCELLED, error_body("the request that made this call has ended")
        elif (error := task.exception()) is None:
            response = task.result()
            status, json_bytes, body = response.status, response.json_bytes, response.body
            is_last = response.is_last
        elif isinstance(error, AtollError):
            status, body = status_of(error), error_body(str(error))
        else:
            _log.error("a call of another model failed", exc_info=error)
            status, body = SERVER_ERROR, error_body(INTERNAL_ERROR)
        if ring.stream and is_last:
            self._stop(ring.stream)
        if not self._is_closed:
            if isinstance(body, bytes):  # else it is there already
                self._slots.slot(ring.slot)[: len(body)] = body
            self._memory.left(ring.slot, max(ring.offset + ring.body_bytes, len(body)))
            answer = AnswerRing(ring.number, ring.slot, status, json_bytes, len(body), is_last=is_last)
            with contextlib.suppress(OSError):  # the closed doorbell ends the connection
                self._doorbell.send(answer.pack())

    async def _run(self, ring: CallRing, number: int) -> InferenceResponse:
        if not self._may_call:
            raise Refused(
                "the code of a model may call other models only while it answers a request",
                mend="wait for the calls of other threads before you return",
            )
        slot = self._slots.slot(ring.slot)
        name = str(slot[: ring.name_bytes], "utf-8", "replace")
        body = slot[ring.offset : ring.offset + ring.body_bytes]
        call = Call(
            number,
            name,
            body,  # type: ignore[arg-type]
            ring.header_bytes,
            slot,
            self._request,
            self._residency,
            self._stays_here,
            run=self._current,
        )
        if ring.stream:
            response = await self._find_stream(ring.stream, call).take()
        else:
            response = await self._answer(call)
        if len(response.body) > self._slots.slot_bytes:
            raise TooLarge(f"the answer of model {name!r} is too large")
        return response

    def _find_stream(self, number: int, call: Call) -> _Stream:
        """Return the stream that a call begins or continues."""
        if number not in self._streams:
            if not call.body:
                raise Refused("the stream has ended with the request that began it")
            if len(self._streams) >= STREAMS_MAX:
                raise Refused(f"the code has {STREAMS_MAX} open streams", mend="read one to its end first")
            self._streams[number] = _Stream(call, self._answer)
        return self._streams[number]
