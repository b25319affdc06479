"""Sends requests to a model's worker, one at a time, over the connection that a gateway would have."""

import socket
from typing import Any

from agent.drivers.processes.shared_memory import ALIGNMENT, SharedSlots
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Malformed
from agent.logic.serving.error_responses import OK
from agent.logic.serving.fair_queue import Priority, QueueTurn
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.model_signature import signature_of_metadata
from agent.logic.serving.plain_input_conversion import infer_request
from agent.logic.serving.plain_output_conversion import JSON, plain_response
from agent.logic.serving.python_function_signature import kinds_of
from agent.logic.serving.shared_memory_doorbell import RING_BYTES_MAX, AnswerRing, InferRing, MoreRing, unpack_ring
from agent.wire.accuracy_messages import AskedWorker
from agent.workers.accuracy.errors import RowFailed, Unmeasurable

ROW_S_MAX = 600.0
"""Time for one row: the worker has the lowest priority, and may generate a text."""
GRACE_S = 10.0
ANSWERS_MAX = 100_000
"""Pieces of one answer."""
ERROR_CHARS_MAX = 1000
_TURN = QueueTurn(0, 1, Priority.NORMAL, 1)


class ModelLink:
    """One loaded model."""

    def __init__(self, worker: AskedWorker) -> None:
        """Take over the descriptors; call it before the sandbox closes."""
        self.signature = signature_of_metadata(worker.loaded.metadata)
        self.kinds = kinds_of(self.signature)
        self._key, self._number = worker.loaded.key, 0
        self._doorbell = socket.socket(fileno=worker.doorbell)
        self._doorbell.settimeout(ROW_S_MAX + GRACE_S)
        self._slots = SharedSlots(worker.memory)

    def ask(self, body: bytes, content_type: str = JSON) -> list[Any]:
        """Return the answers, as JSON values, that ``/ask`` would give to this body.

        Raises:
            RowFailed, Unmeasurable: as ``infer``.
        """
        try:
            request = infer_request(body, content_type, self.signature)
        except AtollError as error:
            raise RowFailed(str(error)) from None
        return self.values(self.infer(*request))

    def values(self, answers: list[tuple[bytes, int | None]]) -> list[Any]:
        """Convert what ``infer`` has returned to JSON values; raises ``RowFailed``."""
        try:
            plain = [plain_response(*answer, self.signature, JSON) for answer in answers if answer[0]]
            return [read_json(converted.body) for converted in plain if not converted.is_empty]
        except (AtollError, ValueError) as error:
            raise RowFailed(str(error)) from None

    def infer(self, body: bytes, json_bytes: int | None) -> list[tuple[bytes, int | None]]:
        """Return each answer to a request of the Open Inference Protocol, with the length of its JSON part.

        Raises:
            RowFailed: the answer is an error.
            Unmeasurable: the worker has ended, or does not answer.
        """
        slot, offset = self._slots.slot(0), -(json_bytes or 0) % ALIGNMENT
        if offset + len(body) > len(slot):
            raise RowFailed(f"the request has {len(body)} bytes, which is too much")
        slot[offset : offset + len(body)] = body
        self._number += 1
        now = monotonic_s()
        message: InferRing | MoreRing = InferRing(
            self._number, 0, offset, len(body), json_bytes, self._key, now + ROW_S_MAX, now, _TURN, self.kinds.is_stream
        )
        answers = []
        for _ in range(ANSWERS_MAX):
            ring = self._exchange(message)
            content = bytes(slot[: ring.body_bytes])
            if ring.status != OK:
                text = content[:ERROR_CHARS_MAX].decode(errors="replace")
                raise RowFailed(f"status {ring.status}: {text}")
            answers.append((content, ring.json_bytes))
            if ring.is_last:
                return answers
            message = MoreRing(self._number)
        raise Unmeasurable("its response to a row does not end")

    def _exchange(self, message: InferRing | MoreRing) -> AnswerRing:
        try:
            self._doorbell.send(message.pack())
            ring = unpack_ring(self._doorbell.recv(RING_BYTES_MAX))
        except TimeoutError:
            raise Unmeasurable(f"it does not respond to a row within {ROW_S_MAX:g} s") from None
        except (OSError, Malformed):
            ring = None
        if not isinstance(ring, AnswerRing):
            raise Unmeasurable("its process has ended while it processed a row")
        return ring
