"""Asks this site's models about samples, at low priority. These requests never leave the site, and are not tapped."""

import asyncio
from itertools import count, takewhile
from pathlib import Path
from typing import Any, Final

import numpy as np
import orjson

from agent.drivers.processes.gateway_client import GatewayClient
from agent.serving.model_signature import FREE, PYTHON, Signature, signature_of_metadata
from agent.serving.named.model_names import TEXT, names_of
from agent.serving.plain_input_conversion import infer_request
from agent.serving.plain_output_conversion import JSON
from agent.serving.python_function_signature import kinds_of
from agent.streams.answers import Result
from agent.streams.model_requests import ModelRequest, frame_request, window_request
from agent.wire.internal.calls import Caller
from agent.workers.learning.observations import Input
from agent.workers.learning.pictures import Picture

APPLICATION: Final = "learning"
SIGNATURES_MAX: Final = 256
"""One for each data set that a site may have."""


class LocalModels:
    """Each method raises the ``AtollError`` that an application would get."""

    def __init__(self, socket: Path) -> None:
        self._client = GatewayClient(socket)
        self._signatures: dict[tuple[str, str], Signature] = {}

    async def signature(self, model: str, version: str) -> Signature:
        """Return the inputs and outputs of a version that this site serves."""
        if (model, version) not in self._signatures:
            if len(self._signatures) >= SIGNATURES_MAX:
                self._signatures.clear()
            answer = await self._client.metadata(f"{model}:{version}", Caller(APPLICATION, "low"))
            self._signatures[model, version] = signature_of_metadata(answer.body)
        return self._signatures[model, version]

    async def ask(self, model: str, given: Input, pins: tuple[str, ...] = ()) -> Result:
        """Ask a model in the form that it takes; ``pins``: ``NAME:VERSION`` of it, or of models that it calls."""
        caller = Caller(APPLICATION, "low", pins=pins)
        signature = signature_of_metadata((await self._client.metadata(model, caller)).body)
        model = f"{signature.name}:{signature.version}"
        request = await asyncio.to_thread(_request, signature, given)
        if request.content_type:
            answer = await self._client.ask(model, caller, request.body, request.content_type)
        else:
            answer = await self._client.infer(model, caller, request.header, request.parts)
        return request.result(answer.body, answer.json_bytes)


def _request(signature: Signature, given: Input) -> ModelRequest:
    if isinstance(given, Picture):
        return frame_request(signature, given.pixels())
    names, kinds = names_of(signature), kinds_of(signature).inputs
    # Models have their own names for their only text.
    is_text = [type(one) for one in given.values()] == [str]
    if names is not None and names.columns:
        if is_text and [one.type for one in names.columns] == [TEXT]:
            given = {names.columns[0].name: next(iter(given.values()))}
    elif tensors := _tensors(signature, given):
        return _plain_request(signature, tensors)
    elif is_text or "tensor" not in kinds.values():
        named = {name: value for name, value in given.items() if name in kinds}
        return _plain_request(signature, named or (next(iter(given.values())) if is_text else given))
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
            found[spec.name] = np.array([cells[one] for one in columns], object).reshape(shape).tolist()
        except (KeyError, ValueError):
            return {}
    return found
