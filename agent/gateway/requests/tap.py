"""Passes the requests for collected models to the learning worker, with their answers and the feedback on them.

Rule: only a request with ``is_own`` is passed on. No request waits for the worker; if that is slow, it misses some.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlencode

from agent.drivers.processes.learning_client import LearningClient
from agent.foundation.errors import AtollError, NotFound
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.serving.error_responses import OK
from agent.serving.plain_output_conversion import JSON, plain_response
from agent.serving.shared_memory_doorbell import NOT_RUN
from agent.wire.internal.calls import Caller
from agent.wire.internal.learning_messages import TAPPED_BYTES_MAX, TappedRequest, TappedRequests
from agent.wire.messagepack_codec import pack

OVERHEAD_BYTES = 4096
"""Counted for each request besides its bodies, which also limits how many small ones wait."""
CONTENT_TYPE_CHARS_MAX = 500
GATHER_S = 0.05
"""Requests are sent together, so that a small one costs microseconds."""


class Tap:
    """Does nothing until ``models`` has a name."""

    def __init__(self, socket: Path = Path(), models: Collection[str] = ()) -> None:
        self.models = models
        self._client = LearningClient(socket)
        self._waiting: list[TappedRequest] = []
        self._bytes = 0
        self._has_waiting, self._sending = asyncio.Event(), asyncio.Lock()

    def wants(self, request: InferenceRequest) -> bool:
        """Whether the operator has consented to keeping this request."""
        return request.is_own and request.model.name in self.models

    def offer(self, request: InferenceRequest, response: InferenceResponse, content_type: str | None = None) -> None:
        """Pass on a request if it is wanted; with ``content_type``, both bodies are those of ``ask``."""
        if request.original is not None and response.status == OK:
            # Another version may read the same body in another way, so the tensors would not do for a replay.
            body, content_type, signature = request.original
            try:
                answer = plain_response(response.body, response.json_bytes, signature, JSON).body
            except AtollError:  # which the application gets too
                return
            request = replace(request, body=body, header=None)
            response = replace(response, body=answer, json_bytes=None)
        size = len(request.body) + len(response.body) + OVERHEAD_BYTES
        is_new = response.status == OK and not response.is_replayed
        if not (is_new and self.wants(request)) or self._bytes + size > TAPPED_BYTES_MAX:
            return
        if response.body and response.ran is NOT_RUN and (request.routing.residency or request.routing.bounds):
            return  # another site has answered, perhaps because the data may not be here
        caller = request.caller or Caller(request.application)
        self._waiting.append(
            TappedRequest(
                request.id,
                request.application,
                request.model.name,
                request.model.version,
                bytes(request.body),
                bytes(response.body),
                content_type and content_type[:CONTENT_TYPE_CHARS_MAX].encode(errors="replace").decode(),
                None if request.header is None else int(request.header),
                response.json_bytes,
                caller.source,
                caller.moved,
                caller.new_track,
            )
        )
        self._bytes += size
        self._has_waiting.set()

    def mention(self, request: InferenceRequest) -> None:
        """Pass on a request whose answer comes in pieces, without its content. The worker reports why it keeps none."""
        if self.wants(request):
            self.offer(replace(request, body=b"", header=None, original=None), InferenceResponse(OK, b"", None, ""))

    async def feedback(self, model: str, application: str, body: bytes) -> bytes:
        """Give the worker an application's labels, and return its answer.

        Raises:
            AtollError: nothing collects, the request is not known, or a label does not fit.
        """
        if model not in self.models:
            raise NotFound(
                f"this site keeps no requests for model {model!r:.80}",
                mend="its operator can allow that with `collect` in a data set; see docs/train/learning.md",
            )
        await asyncio.shield(self._send())  # the request itself may still be waiting
        query = urlencode({"model": model, "application": application})
        return (await self._client.exchange("POST", f"/feedback?{query}", body))[0]

    async def run(self) -> None:
        """Send what is offered, until cancelled."""
        try:
            while await self._has_waiting.wait():
                await asyncio.sleep(GATHER_S)
                await self._send()
        finally:
            await self._client.close()

    async def _send(self) -> None:
        async with self._sending:
            waiting, self._waiting, self._bytes = self._waiting, [], 0
            self._has_waiting.clear()
            if waiting:
                with suppress(AtollError):  # the control process reports a worker that is down
                    await self._client.exchange("POST", "/requests", pack(TappedRequests(tuple(waiting))))
