"""Answers the gateway's requests for a model that is Python code, one after the other."""

import time
import traceback
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from threading import current_thread, main_thread
from typing import Any

from agent.drivers.memory_tuning import trim_heap
from agent.foundation.errors import AtollError, Busy
from agent.serving.request import InferRequest, RequestParser
from agent.workers.code_model import CodeModel
from agent.workers.inference_exceptions import RunFailed, Terminated
from agent.workers.inference_request_state import GatewayConnection, Work, run_stats
from agent.workers.inference_tensors import Array, write_answer
from agent.workers.language_request_json import SILENCE_S
from agent.workers.model_code_cancellation import Interruption

IDLE_S = 2.0
"""Time without a request after which free memory is returned."""


class CodeRequests:
    """Runs the model on requests."""

    def __init__(self, model: CodeModel, interruption: Interruption, site: str) -> None:
        """``site``: this site's name, for answers."""
        self._model, self._interruption, self._site = model, interruption, site
        self._parser = RequestParser(model.signature)
        self._silent_since = 0.0
        """When the request began, or the gateway was last told that the code is at work."""

    def serve(self, link: GatewayConnection) -> None:
        """Answer requests until the gateway closes its end."""
        link.on_more = lambda _, deadline: self._interruption.extend(deadline)
        while (work := _next(link)) is not None:
            try:
                self._answer(work)
            except MemoryError:
                name = self._model.signature.name
                what = f"the code of model {name!r} needs more memory than it may use"
                work.fail(Busy(what, mend="raise serving.code.memory_mib"), run_stats(work))
            except AtollError as error:
                work.fail(error, run_stats(work))
            except Exception as error:  # noqa: BLE001 - what the code has returned or raised may fail when it is read
                with suppress(OSError, ValueError):  # the code may have closed the log
                    traceback.print_exc()
                what = (
                    f"the code of model {self._model.signature.name!r} gave what cannot be answered"
                )
                work.fail(RunFailed(what, why=type(error).__name__), run_stats(work))
        link.leave()

    def _answer(self, work: Work) -> None:
        begun = time.monotonic()
        ring, slots = work.ring, work.link.slots
        if work.is_cancelled or begun >= work.deadline:
            raise Terminated("too late to begin")
        slot = slots.slot(ring.slot)
        body = slot[ring.offset : ring.offset + ring.body_bytes]
        request = self._parser.parse(body, ring.header_bytes)
        if request.timeout_us is not None:
            work.deadline = min(work.deadline, ring.received_at + request.timeout_us / 1e6)
        arguments = self._model.arguments(request, body)
        work.run_at = time.monotonic()
        work.input_us = round((work.run_at - begun) * 1e6)
        self._silent_since = work.run_at
        self._interruption.begin(work.deadline, partial(self._is_given_up, work))
        slots.note_running(ring.slot, ring.key)
        try:
            request, outputs = self._run(work, request, arguments)
        finally:
            slots.note_running(ring.slot, None)
        self._write(work, request, outputs)

    def _run(
        self, work: Work, request: InferRequest, arguments: dict[str, Any]
    ) -> tuple[InferRequest, Sequence[Array]]:
        """Call the code; return what belongs into the last answer. Answers before it are sent here."""
        with closing(self._model.answers(arguments)) as answers:
            for found in answers:
                work.ended_at = time.monotonic()
                outputs = self._model.outputs(found, request.outputs)
                if not self._model.is_stream:
                    return request, outputs
                self._write(work, request, outputs, is_last=False)
                work.link.wait_for_more(work.ring.number)
                if work.is_cancelled:
                    raise Terminated("the client no longer waits")
        work.ended_at = time.monotonic()
        return replace(request, outputs=()), ()

    def _is_given_up(self, work: Work) -> bool:
        """Return whether nobody waits for the answer; otherwise say from time to time that the code is at work."""
        work.link.check_closed()
        if work.is_cancelled:
            return True
        may_speak = work.ring.takes_several and not self._model.is_stream
        is_silent = time.monotonic() > self._silent_since + SILENCE_S
        if may_speak and is_silent and current_thread() is main_thread():
            self._silent_since = time.monotonic()
            work.answer(200, None, 0, run_stats(work), is_last=False)
            work.link.wait_for_more(work.ring.number)
        return False

    def _write(
        self,
        work: Work,
        request: InferRequest,
        outputs: Sequence[Array],
        *,
        is_last: bool = True,
    ) -> None:
        signature = self._model.signature
        answer = write_answer(
            work.link.slots.slot(work.ring.slot), request, outputs,
            model=signature.name, version=signature.version, served_by=self._site,
        )  # fmt: skip
        work.answer(200, answer.json_bytes, answer.body_bytes, run_stats(work), is_last=is_last)


def _next(link: GatewayConnection) -> Work | None:
    """Wait for a request; if none comes soon, return free memory to the system meanwhile."""
    if not link.has_rung(IDLE_S):
        trim_heap()
    return link.receive()
