"""Answers the gateway's requests for a model that is Python code, one after the other."""

import time
import traceback
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from threading import current_thread, main_thread
from typing import Any

from agent.drivers.system.memory_tuning import trim_heap
from agent.foundation.errors import AtollError
from agent.logic.serving.error_responses import MemoryShortage
from agent.logic.serving.request import InferRequest, RequestParser
from agent.workers.python_models.cancellation import Interruption
from agent.workers.python_models.code_model import CodeModel
from agent.workers.runtime.exceptions import RunFailed, Terminated
from agent.workers.runtime.request_state import GatewayConnection, Work
from agent.workers.runtime.tensors import Array, send_answer

IDLE_S = 2.0
"""Time without a request after which free memory is returned."""


class CodeRequests:
    """Runs the model on requests."""

    def __init__(self, model: CodeModel, interruption: Interruption, site: str) -> None:
        """``site``: this site's name, for answers."""
        self._model, self._interruption, self._site = model, interruption, site
        self._parser = RequestParser(model.signature)

    def serve(self, link: GatewayConnection) -> None:
        """Answer requests until the gateway closes its end."""
        link.on_more = self._interruption.extend
        while (work := _next(link)) is not None:
            try:
                self._answer(work)
            except MemoryError:
                name = self._model.signature.name
                what = f"the code of model {name!r} needs more memory than it may use"
                work.fail(MemoryShortage(what, mend="raise serving.code.memory_mib"))
            except AtollError as error:
                work.fail(error)
            except Exception as error:  # noqa: BLE001 - what the code has returned or raised may fail when it is read
                with suppress(OSError, ValueError):  # the code may have closed the log
                    traceback.print_exc()
                what = f"the code of model {self._model.signature.name!r} gave a result that cannot be sent"
                work.fail(RunFailed(what, why=type(error).__name__))
        link.leave()

    def _answer(self, work: Work) -> None:
        begun = time.monotonic()
        if work.is_over:
            raise Terminated("too late to begin")
        request, body = work.parse(self._parser)
        arguments = self._model.arguments(request, body)
        work.begin_run()
        work.input_us = round((work.run_at - begun) * 1e6)
        self._interruption.begin(work.deadline, partial(self._is_given_up, work))
        try:
            request, outputs = self._run(work, request, arguments)
        finally:
            work.mark_running(False)
        send_answer(work, request, outputs, self._model.signature, self._site, work.stats())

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
                send_answer(work, request, outputs, self._model.signature, self._site, work.stats(), is_last=False)
                work.wait_until_taken()
                if work.is_cancelled:
                    raise Terminated("the client no longer waits")
        work.ended_at = time.monotonic()
        return replace(request, outputs=()), ()

    def _is_given_up(self, work: Work) -> bool:
        """Return whether nobody waits for the answer; otherwise send a keepalive if one is due."""
        work.link.check_closed()
        if work.is_cancelled:
            return True
        takes_keepalive = work.ring.takes_several and not self._model.is_stream
        if takes_keepalive and work.needs_keepalive and current_thread() is main_thread():
            work.send_keepalive()
            work.wait_until_taken()
        return False


def _next(link: GatewayConnection) -> Work | None:
    """Wait for a request; if none comes soon, return free memory to the system meanwhile."""
    if not link.has_message(IDLE_S):
        trim_heap()
    return link.receive()
