"""Sends a model server's text to the gateway, as the one tensor of a language model's answer."""

from typing import Any

import orjson

from agent.features.language.workers.request_json import element
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.request import InferRequest
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.workers.runtime.request_state import Work
from agent.workers.runtime.tensors import send_answer, write_answer


class AnswerWriter:
    """Most answers differ only in their text, so the JSON around it is encoded once."""

    def __init__(self, signature: Signature, site: str) -> None:
        self._signature = signature
        self._site = site
        self._around: list[bytes] = []

    def send(self, work: Work, request: InferRequest, content: dict[str, Any], ran: RunStats, *, is_last: bool) -> None:
        """As ``send_answer``."""
        slot = work.slot
        if request.id is None and not request.outputs[0].is_binary:
            before, after = self._around or self._encode_around(slot, request)
            body = before + orjson.dumps(orjson.dumps(content).decode()) + after
            if len(body) <= len(slot):
                slot[: len(body)] = body
                work.answer(200, None, len(body), ran, is_last=is_last)
                return
        send_answer(work, request, [element(content)], self._signature, self._site, ran, is_last=is_last)

    def _encode_around(self, slot: memoryview, request: InferRequest) -> list[bytes]:
        model = self._signature
        length = write_answer(
            slot, request, [element({})], model=model.name, version=model.version, served_by=self._site
        )
        self._around = bytes(slot[: length.body_bytes]).rsplit(b'"{}"', 1)
        return self._around
