"""Plays a process that runs the code of a model, step by step, over real memory and sockets."""

import asyncio
import os
from typing import Any

from agent.drivers.processes.shared_memory import SharedSlots, doorbell_pair
from agent.gateway.core.code_worker_pool import GRACE_S, CodeProcess
from agent.gateway.core.model_to_model_connection import CallsLink
from agent.gateway.core.worker_link import WorkerLink
from agent.logic.serving.shared_memory_doorbell import (
    RING_BYTES_MAX,
    AnswerRing,
    CallRing,
    InferRing,
    MoreRing,
    RunStats,
    unpack_ring,
)

SLOT_BYTES = 8192


class CodeProcessScript:
    """The process's side; ``process`` is the gateway's."""

    def __init__(
        self, index: int = 1000, *, answer: Any = None, residency=(), grace_s: float = GRACE_S, slots=1
    ) -> None:
        self.slots = SharedSlots.create(slots, SLOT_BYTES)
        self.calls_slots = SharedSlots.create(8, SLOT_BYTES)
        requests, self.doorbell = doorbell_pair()
        calls, self.calls_doorbell = doorbell_pair()
        self.doorbell.setblocking(False)
        self.calls_doorbell.setblocking(False)
        self.stuck: list[int] = []
        self.process = CodeProcess(
            WorkerLink(index, requests, SharedSlots(os.dup(self.slots.fileno())), grace_s),
            CallsLink(calls, SharedSlots(os.dup(self.calls_slots.fileno())), residency, answer),
            lambda: self.stuck.append(index),
        )
        self._number = 0

    async def heard(self) -> InferRing:
        ring = await _received(self.doorbell)
        assert isinstance(ring, InferRing)
        self.slots.note_running(ring.slot, ring.key)
        return ring

    async def told_to_continue(self) -> None:
        assert isinstance(await _received(self.doorbell), MoreRing)

    def body(self, ring: InferRing) -> bytes:
        return bytes(self.slots.slot(ring.slot)[ring.offset : ring.offset + ring.body_bytes])

    def answer(self, ring: InferRing, body: bytes = b"", status: int = 200, **more: Any) -> None:
        self.slots.slot(ring.slot)[: len(body)] = body
        self.slots.note_running(ring.slot, None)
        ran = RunStats(run_us=2000)
        self.doorbell.send(AnswerRing(ring.number, ring.slot, status, None, len(body), ran, **more).pack())

    def is_cancelled(self, ring: InferRing) -> bool:
        return self.slots.is_cancelled(ring.slot, ring.number)

    def call(self, model: str, body: bytes = b"", slot: int = 0) -> None:
        """Call another model, as its code would."""
        name, offset = model.encode(), 64
        memory = self.calls_slots.slot(slot)
        memory[: len(name)] = name
        memory[offset : offset + len(body)] = body
        self._number += 1
        ring = CallRing(self._number, slot, len(name), offset, len(body), len(body))
        self.calls_doorbell.send(ring.pack())

    async def called(self) -> tuple[int, bytes]:
        """Return status and body of the next answer to a call."""
        ring = await _received(self.calls_doorbell)
        assert isinstance(ring, AnswerRing)
        return ring.status, bytes(self.calls_slots.slot(ring.slot)[: ring.body_bytes])

    def end(self) -> None:
        """End as a process does that the kernel ends."""
        self.doorbell.close()
        self.calls_doorbell.close()

    def close(self) -> None:
        self.process.close()
        self.end()
        self.slots.close()
        self.calls_slots.close()


async def _received(doorbell: Any) -> Any:
    async with asyncio.timeout(5):
        return unpack_ring(await asyncio.get_running_loop().sock_recv(doorbell, RING_BYTES_MAX))
