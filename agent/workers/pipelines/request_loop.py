"""Answers the gateway's requests for a pipeline. Each connection has a thread, and all share the model."""

import time
import traceback
from collections.abc import Generator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from agent.foundation.errors import AtollError
from agent.serving.python_function_signature import read_signature
from agent.serving.request import RequestParser
from agent.workers.pipelines.pipeline import Pipeline
from agent.workers.python_models.function_model import FunctionModel
from agent.workers.runtime.exceptions import RunFailed, Terminated
from agent.workers.runtime.request_state import GatewayConnection, Work
from agent.workers.runtime.tensors import send_answer


class PipelineRequests(FunctionModel):
    """Runs a pipeline on requests."""

    def __init__(self, pipeline: Pipeline, name: str, version: str, site: str) -> None:
        """``site``: this site's name, for answers."""
        declared = read_signature(pipeline.answer, name, version)
        notes = (*declared.signature.notes, ("task", pipeline.settings["task"]))
        super().__init__(replace(declared, signature=replace(declared.signature, notes=notes)))
        self._pipeline, self._site = pipeline, site

    def answers(self, arguments: Mapping[str, Any]) -> Generator[Any]:
        """Yield the only answer."""
        yield self._pipeline.answer(**arguments)

    def serve(self, link: GatewayConnection) -> None:
        """Answer requests until the gateway closes its end."""
        parser = RequestParser(self.signature)
        while (work := link.receive()) is not None:
            try:
                self._answer(work, parser)
            except (AtollError, MemoryError) as error:
                work.fail(error)
            except Exception as error:  # noqa: BLE001 - of a library, and other requests go on
                traceback.print_exc()
                what = f"model {self.signature.name!r} failed on this input"
                work.fail(RunFailed(what, why=type(error).__name__))
        link.leave()

    def _answer(self, work: Work, parser: RequestParser) -> None:
        begun = time.monotonic()
        if work.is_over:
            raise Terminated("too late to begin")
        request, body = work.parse(parser)
        self._pipeline.request.check = partial(_check, work)
        work.begin_run()  # decoding an image may end the process, too
        work.input_us = round((work.run_at - begun) * 1e6)
        try:
            found = self._pipeline.answer(**self.arguments(request, body))
        finally:
            work.mark_running(False)
        work.ended_at = time.monotonic()
        outputs = self.outputs(found, request.outputs)
        send_answer(work, request, outputs, self.signature, self._site, work.stats())


def _check(work: Work) -> None:
    """Raise ``Terminated`` if nobody waits for the answer; otherwise send a keepalive if one is due."""
    work.link.check_closed()
    if work.is_over:
        raise Terminated("nobody waits for the answer")
    if work.ring.takes_several and work.needs_keepalive:
        work.send_keepalive()
        work.wait_until_taken()
