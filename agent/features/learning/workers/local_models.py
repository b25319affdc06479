"""Asks this site's models about samples, at low priority. These requests never leave the site, and are not tapped."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import count, takewhile
from pathlib import Path
from typing import Any, Final

import numpy as np
import orjson

from agent.drivers.processes.gateway_client import GatewayClient
from agent.features.learning.logic.learning_messages import TappedRequest
from agent.features.learning.workers.images import RequestImage
from agent.features.learning.workers.observations import Input, read_observations
from agent.features.streams.logic.model_requests import ModelRequest, frame_request
from agent.features.streams.logic.window_requests import window_request
from agent.foundation.errors import AtollError
from agent.logic.serving.model_answers import Result
from agent.logic.serving.model_signature import FREE, PYTHON, Signature, signature_of_metadata
from agent.logic.serving.named.model_names import TEXT, names_of
from agent.logic.serving.plain_input_conversion import infer_request
from agent.logic.serving.plain_output_conversion import JSON
from agent.logic.serving.predictions import read_prediction
from agent.logic.serving.python_function_signature import kinds_of
from agent.wire.internal.calls import Caller

APPLICATION: Final = "learning"
SIGNATURES_MAX: Final = 256
"""One for each data set that a site may have."""


class LocalModels:
    """Each method raises the ``AtollError`` that an application would get."""

    def __init__(self, socket: Path) -> None:
        self._client = GatewayClient(socket)
        self._signatures: dict[tuple[str, str], Signature] = {}
        self.outside: tuple[str, ...] = ()
        """As ``LearningSettings.outside``."""

    async def signature(self, model: str, version: str) -> Signature:
        """Return the inputs and outputs of a version that this site serves."""
        if (model, version) not in self._signatures:
            if len(self._signatures) >= SIGNATURES_MAX:
                self._signatures.clear()
            answer = await self._client.metadata(f"{model}:{version}", Caller(APPLICATION, "low"))
            self._signatures[model, version] = signature_of_metadata(answer.body)
        return self._signatures[model, version]

    async def replay(
        self, request: TappedRequest, pins: tuple[str, ...], field: str = "", classes: Sequence[str] = ()
    ) -> list[Result]:
        """Send a request again, unchanged and by its own route, and return the result for each row.

        If the answer cannot be divided into rows, there is one result, with a ``problem``.
        """
        caller, signature = await self._pinned(request.model, pins)
        model, body = f"{signature.name}:{signature.version}", request.body
        if request.content_type is not None:
            answer = await self._client.ask(model, caller, body, request.content_type)
        else:
            header = body[: request.header_bytes]
            answer = await self._client.infer(model, caller, header, [body[len(header) :]])
        request = replace(request, answer=answer.body, answer_header_bytes=answer.json_bytes)
        try:
            seen = await asyncio.to_thread(read_observations, request, signature, 0.0, field, classes)
        except AtollError as error:
            return [Result(problem=error.what)]
        return [row.result for row in seen]

    async def refusal(self, request: TappedRequest, pins: tuple[str, ...]) -> str:
        """Say what a version takes that has refused a request. Its own error may quote the request."""
        _, signature = await self._pinned(request.model, pins)
        names, kinds = names_of(signature), kinds_of(signature).inputs
        takes = ", ".join(
            spec.name + (f" as {spec.datatype.name} {[*spec.shape]}" if kinds[spec.name] == "tensor" else "")
            for spec in signature.inputs
        )
        if names is not None and names.columns and request.content_type is not None:
            takes = "the columns " + ", ".join(f"{column.name} ({column.type})" for column in names.columns)
        return f"it refuses a request that the served version answers; it takes {takes:.300}"

    async def ask(
        self,
        model: str,
        given: Input,
        pins: tuple[str, ...] = (),
        field: str = "",
        classes: Sequence[str] = (),
        *,
        is_bound: bool = False,
    ) -> Result:
        """Ask a model in the form that it takes; ``pins``: ``NAME:VERSION`` of it, or of models that it calls.

        ``is_bound``: the input has a residency, so no public upstream may get it.
        """
        caller, signature = await self._pinned(model, pins)
        caller = replace(caller, barred=self.outside if is_bound else ())
        caller.require_allowed(model)
        model = f"{signature.name}:{signature.version}"
        request = await asyncio.to_thread(_request, signature, given)
        if request.content_type:
            answer = await self._client.ask(model, caller, request.body, request.content_type)
        else:
            answer = await self._client.infer(model, caller, request.header, request.parts)
        read = partial(read_prediction, classes=classes)
        result = request.result(answer.body, answer.json_bytes, partial(read, field=field))
        # A teacher need not have the fields of the model that it teaches.
        return request.result(answer.body, answer.json_bytes, read) if result.problem and not pins else result

    async def _pinned(self, model: str, pins: tuple[str, ...]) -> tuple[Caller, Signature]:
        caller = Caller(APPLICATION, "low", pins=pins)
        return caller, signature_of_metadata((await self._client.metadata(model, caller)).body)


def _request(signature: Signature, given: Input) -> ModelRequest:
    if isinstance(given, RequestImage):
        return frame_request(signature, given.pixels())
    names, kinds = names_of(signature), kinds_of(signature).inputs
    # Models have their own names for their only text.
    texts = [cell for cell in given.values() if isinstance(cell, str)]
    is_text = len(texts) == 1 and (len(given) == 1 or "text" in kinds.values())
    if names is not None and names.columns:
        if len(texts) == 1 and [column.type for column in names.columns] == [TEXT]:
            given = {names.columns[0].name: texts[0]}
        return window_request(signature, [given])  # by name, even if there is only one column
    if tensors := _tensors(signature, given):
        return _plain_request(signature, tensors)
    if is_text or "tensor" not in kinds.values():
        named = {name: value for name, value in given.items() if name in kinds}
        return _plain_request(signature, named or (texts[0] if is_text else given))
    return window_request(signature, [given], [*given])


def _plain_request(signature: Signature, value: Any) -> ModelRequest:
    body, length = infer_request(orjson.dumps(value), JSON, signature)
    return ModelRequest(signature, [body[length:]], body[:length], scale=None)


def _tensors(signature: Signature, cells: dict[str, Any]) -> dict[str, Any]:
    """Put the columns ``x_0``, ``x_1``, ... back into the shape of each input ``x``; empty if they do not fit."""
    found, kinds = {}, kinds_of(signature).inputs
    for spec in signature.inputs:
        columns = [*takewhile(cells.__contains__, (f"{spec.name}_{at}" for at in count()))] or [spec.name]
        if kinds.get(spec.name) != "tensor" or (signature.platform == PYTHON and spec.shape == (FREE,)):
            return {}
        shape = (1, *spec.shape[1:]) if signature.takes_batches else spec.shape
        try:
            found[spec.name] = np.array([cells[column] for column in columns], object).reshape(shape).tolist()
        except (KeyError, ValueError):
            return {}
    return found
