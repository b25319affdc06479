"""Asks a stream's model about one input, whichever version serves it at the moment."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
from numpy.typing import NDArray

from agent.drivers.processes.gateway_client import Answer, GatewayClient
from agent.features.streams.logic.image_size import SizeRequirement
from agent.features.streams.logic.model_requests import ModelRequest, frame_fit
from agent.features.streams.logic.zone_crops import zone_request
from agent.foundation.errors import AtollError, Busy, NotFound, Refused
from agent.logic.serving.model_answers import Result, read_answer
from agent.logic.serving.model_signature import Signature, signature_of_metadata
from agent.wire.internal.calls import Caller

UNAVAILABLE = (Busy, NotFound, Refused)
"""Errors that say nothing about the input."""


class InputRejected(AtollError):
    """The model has failed on one input. The text may repeat parts of that input."""


class StreamModel:
    """Keeps the model's signature until another version answers, or a request fails."""

    def __init__(self, client: GatewayClient, name: str, field: str = "") -> None:
        self._client, self.name, self.field = client, name, field
        self._signature: Signature | None = None
        self.fit = SizeRequirement()
        """What the latest version needs of a frame."""

    async def signature(self, caller: Caller) -> Signature:
        """Return the inputs and outputs of the model."""
        if self._signature is None:
            self._signature = signature_of_metadata((await self._client.metadata(self.name, caller)).body)
            self.fit = frame_fit(self._signature)
        return self._signature

    def forget_signature(self) -> None:
        """Have the next call ask for it again."""
        self._signature = None

    async def ask(self, caller: Caller, request_for: Callable[[Signature], ModelRequest]) -> tuple[Result, Answer]:
        """Return the model's result. A failed request is made once more, as a new version may take other inputs.

        Raises:
            InputRejected: the model has failed twice.
            AtollError: one of ``UNAVAILABLE``, or an error of ``request_for`` or of reading the answer.
        """
        try:
            return await self._ask(caller, request_for)
        except AtollError:
            self._signature = None
        return await self._ask(caller, request_for)

    async def with_zones(
        self, result: Result, caller: Caller, pixels: NDArray[np.uint8], zones: Mapping[str, Sequence[Sequence[float]]]
    ) -> Result:
        """Add an answer for each zone, unless boxes tell where things are. Raises as ``ask``."""
        if result.detections is not None:
            return result
        requests = {name: partial(zone_request, pixels=pixels, corners=corners) for name, corners in zones.items()}
        return replace(result, zones={name: (await self.ask(caller, ask))[0] for name, ask in requests.items()})

    async def _ask(self, caller: Caller, request_for: Callable[[Signature], ModelRequest]) -> tuple[Result, Answer]:
        signature = await self.signature(caller)
        request = request_for(signature)
        try:
            if request.content_type:
                answer = await self._client.ask(self.name, caller, request.body, request.content_type)
            else:
                answer = await self._client.infer(self.name, caller, request.header, request.parts)
        except UNAVAILABLE:
            raise
        except AtollError as error:
            raise InputRejected(str(error)) from None
        if answer.version != signature.version:
            raise Busy(f"model {self.name!r} is changing its version")
        return request.result(answer.body, answer.json_bytes, partial(read_answer, field=self.field)), answer
