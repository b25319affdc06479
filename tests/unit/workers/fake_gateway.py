"""The gateway's end of a connection to a worker."""

import json
import os
import time
from contextlib import contextmanager

from agent.drivers.processes.shared_memory import SharedSlots, doorbell_pair
from agent.logic.serving.fair_queue import Priority, QueueTurn
from agent.logic.serving.shared_memory_doorbell import (
    PACKET_BYTES_MAX,
    AnswerRing,
    InferRing,
    MoreRing,
    join_rings,
    unpack_rings,
)
from agent.workers.runtime.request_state import GatewayConnection

TURN = QueueTurn(0, 1, Priority.NORMAL, 1000)


def text_request(content) -> bytes:
    """Return the body of a request for a language model."""
    tensor = {"name": "request", "datatype": "BYTES", "shape": [1], "data": [json.dumps(content)]}
    return json.dumps({"inputs": [tensor]}).encode()


class FakeGateway:
    """Sends requests over ``link``, which is the worker's end, and reads their answers."""

    def __init__(self, slots=1, slot_bytes=1 << 20):
        (self.doorbell, theirs), self.slots = doorbell_pair(), SharedSlots.create(slots, slot_bytes)
        self.doorbell.settimeout(30)
        self.link = GatewayConnection(theirs, SharedSlots(os.dup(self.slots.fileno())), listeners=1)
        self.number, self.is_quiet = 0, False
        self.unsent = None
        """A list, in ``joined``."""
        self.unread = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.doorbell.close()
        self.slots.close()

    def send(self, body=b"", *, slot=0, key=b"12345678", left_s=30.0, takes_several=False) -> int:
        """Send a request, and return its number."""
        self.slots.slot(slot)[: len(body)] = body
        self.number += 1
        now = time.monotonic()
        ring = InferRing(
            self.number, slot, 0, len(body), None, key, now + left_s, now, TURN, takes_several, self.is_quiet
        )
        if self.unsent is None:
            self.doorbell.send(ring.pack())
        else:
            self.unsent.append(ring.pack())
        return self.number

    @contextmanager
    def joined(self):
        """Send the block's requests in one packet."""
        self.unsent = []
        yield
        self.doorbell.send(join_rings(self.unsent))
        self.unsent = None

    def answer(self):
        """Return the next answer and its JSON; None if it is empty."""
        self.unread = self.unread or unpack_rings(self.doorbell.recv(PACKET_BYTES_MAX))
        ring = self.unread.pop(0)
        assert isinstance(ring, AnswerRing)
        return ring, json.loads(bytes(self.slots.slot(ring.slot)[: ring.body_bytes]) or "null")

    def text_answer(self):
        """Return status and content of a language model's next answer, and whether it is the last."""
        ring, answer = self.answer()
        if ring.status == 200:
            answer = json.loads(answer["outputs"][0]["data"][0])
        return ring.status, answer, ring.is_last

    def take_piece(self, deadline=None) -> None:
        self.doorbell.send(MoreRing(self.number, deadline or time.monotonic() + 30).pack())
