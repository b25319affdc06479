"""Answers the gateway's requests for a pipeline. Each connection has a thread, and all share the model."""

import inspect
import json
import time
import traceback
from collections.abc import Generator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, get_args

from agent.features.pipelines.workers.pipeline import Pipeline, for_each
from agent.foundation.errors import AtollError, UsageError
from agent.logic.serving.python_function_signature import LISTS, list_length, read_signature, with_lists
from agent.logic.serving.request import InferRequest, RequestParser
from agent.workers.python_models.function_model import FunctionModel
from agent.workers.runtime.code_values import check_image
from agent.workers.runtime.exceptions import RunFailed, Terminated
from agent.workers.runtime.request_state import GatewayConnection, Work
from agent.workers.runtime.session import NOTES_CHARS_MAX
from agent.workers.runtime.tensors import all_elements, send_answer


class PipelineRequests(FunctionModel):
    """Runs a pipeline on requests."""

    def __init__(self, pipeline: Pipeline, name: str, version: str, site: str) -> None:
        """``site``: this site's name, for answers."""
        declared = read_signature(pipeline.declaration, name, version)
        notes: tuple[tuple[str, str], ...]
        notes = (*declared.signature.notes, ("task", pipeline.settings["task"]), (LISTS, json.dumps(pipeline.lists)))
        if size := pipeline.settings.get("size"):  # streams scale their frames down to it
            sides = [size.get(side) or size["shortest_edge"] for side in ("height", "width")]
            notes += (("image_size", json.dumps(sides)),)
        super().__init__(
            replace(declared, signature=replace(declared.signature, notes=notes + _classes_note(pipeline)))
        )
        self._pipeline, self._site = pipeline, site
        self._never_null = {
            parameter.name
            for parameter in inspect.signature(pipeline.declaration).parameters.values()
            if parameter.default is not parameter.empty and type(None) not in get_args(parameter.annotation)
        }
        """The options for which null means the default."""

    def answers(self, arguments: Mapping[str, Any]) -> Generator[Any]:
        """Yield the only answer."""
        yield self._pipeline.answer(**arguments)

    def result(self, request: InferRequest, body: memoryview) -> Any:
        """Return the answer, or a list of answers for lists; the other inputs hold for each item.

        Raises:
            UsageError: an input is wrong, or the lists differ in length.
        """
        lists = {
            tensor.spec.name: all_elements(tensor, body)
            for tensor in request.inputs
            if tensor.spec.name in self._pipeline.lists and list_length(tensor.spec.name, tensor.shape) is not None
        }
        shared = {
            tensor.spec.name: self._argument(tensor, body) for tensor in request.inputs if tensor.spec.name not in lists
        }
        shared = {name: value for name, value in shared.items() if value is not None or name not in self._never_null}
        if not lists:
            return self._pipeline.answer(**shared)
        if len({*map(len, lists.values())}) > 1:
            raise UsageError(
                "the lists differ in length",
                why=", ".join(f"{name} has {len(elements)}" for name, elements in lists.items()),
                mend="send equally many, or a single value that holds for all",
            )
        for name, files in lists.items():
            if self._declared.kinds.inputs[name] == "image":
                list(for_each(check_image, ({"content": file, "name": name} for file in files)))
        return self._pipeline.answer_list(  # decodes one image at a time
            shared | {name: self._value(name, element) for name, element in zip(lists, row, strict=True)}
            for row in zip(*lists.values(), strict=True)
        )

    def _value(self, name: str, element: memoryview | str) -> Any:
        if self._declared.kinds.inputs[name] == "image":
            return self._pipeline.read_image(element, name)
        return super()._value(name, element)

    def serve(self, link: GatewayConnection) -> None:
        """Answer requests until the gateway closes its end."""
        parser = RequestParser(with_lists(self.signature))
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
            found = self.result(request, body)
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


def _classes_note(pipeline: Pipeline) -> tuple[tuple[str, str], ...]:
    """Name a classifier's classes as an ONNX file does, so that a misspelt label can be refused."""
    classes = pipeline.settings.get("labels", ())
    is_classifier = pipeline.settings["task"] in ("text-classification", "image-classification") and len(classes) > 1
    text = json.dumps(classes, ensure_ascii=False)
    if pipeline.settings["task"] == "object-detection" and len(text) <= NOTES_CHARS_MAX:
        return (("box_labels", text),)  # for streams; people may label boxes with other classes
    return (("labels", text),) if is_classifier and len(text) <= NOTES_CHARS_MAX else ()
