"""Passes the requests for collected models to the learning worker, with their answers and the feedback on them.

Rule: only a request with ``is_own`` is passed on. Only the frames of recordings wait for a slow worker. It misses some
of the other requests.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlencode

from agent.drivers.processes.worker_client import WorkerClient
from agent.drivers.system.shielding import shield
from agent.features.learning.logic.learning_messages import PERSONS_MAX, TAPPED_BYTES_MAX, TappedRequest, TappedRequests
from agent.features.learning.logic.learning_routes import FEEDBACK_PATH, REQUESTS_PATH
from agent.features.learning.logic.request_keys import id_in, keys_in
from agent.foundation.errors import AtollError, NotFound
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.peer_calls import ID_HEADER
from agent.gateway.requests.headers import PERSON_HEADER
from agent.gateway.requests.request_tap import RequestTap
from agent.logic.bundles.persons import written_key
from agent.logic.serving.error_responses import OK
from agent.logic.serving.plain_output_conversion import JSON, plain_response
from agent.logic.serving.shared_memory_doorbell import NOT_RUN
from agent.logic.serving.tenants import CLAIMED
from agent.wire.internal.calls import Caller
from agent.wire.messagepack_codec import pack
from agent.wire.origin import Origin

OVERHEAD_BYTES = 4096
"""Counted for each request besides its bodies, which also limits how many small ones wait."""
CONTENT_TYPE_CHARS_MAX = 500
GATHER_S = 0.05
"""Requests are sent together, so that a small one costs microseconds."""
RECORDED_BYTES_MAX = TAPPED_BYTES_MAX // 4
"""Recordings leave the rest of the queue to requests that cannot wait."""


class Tap(RequestTap):
    """Does nothing until ``models`` has a name."""

    def __init__(
        self, socket: Path = Path(), models: Collection[str] = (), person_fields: tuple[str, ...] = ()
    ) -> None:
        super().__init__(socket, models, person_fields)
        self._client = WorkerClient(socket, "learning worker")
        self._waiting: list[TappedRequest] = []
        self._bytes = 0
        self._has_waiting, self._sending = asyncio.Event(), asyncio.Lock()

    def wants(self, request: InferenceRequest) -> bool:
        """Whether the operator has consented to keeping this request."""
        return request.is_own and request.model.name in self.models

    async def make_room(self) -> None:
        """Wait until the worker has taken a long queue, or has failed to."""
        if self._bytes > RECORDED_BYTES_MAX:
            await shield(self._send())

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
        routing = (request if request.cause is None else request.cause.request).routing
        labels = dict.fromkeys(bound.label for bound in (*routing.bounds, *request.routing.bounds))
        own = Origin("source" if caller.source else "request", caller.source, routing.residency)
        ids, persons = self._identify(request)
        size += sum(len(field) + len(key) for field, key in persons)
        self._waiting.append(
            TappedRequest(
                request.id,
                _name_in_samples(request.application),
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
                (own, *(Origin("request", "", label) for label in labels)),
                ids,
                self.person_fields,
                persons,
                caller.device,
                caller.measured_at,
                caller.recorded_at,
            )
        )
        self._bytes += size
        self._has_waiting.set()

    def _identify(self, request: InferenceRequest) -> tuple[tuple[str, ...], tuple[tuple[str, str], ...]]:
        """Return ``ids`` and ``persons`` of ``TappedRequest``. The worker itself reads the body that it gets."""
        first = request if request.cause is None else request.cause.request
        if request.cause and request.cause.identified:
            return request.cause.identified
        headers = first.headers or {}
        # The site replaces an id with unusual characters, but the application knows only its own.
        ids = [first.id, written_key(headers.get(ID_HEADER))]
        persons = [("", written_key(headers.get(PERSON_HEADER))), *(first.caller.persons if first.caller else ())]
        if request.cause:
            body, content_type = first.original[:2] if first.original else (bytes(first.body), None)
            header_bytes = None if first.header is None else int(first.header)
            ids.insert(0, "" if first.original else id_in(body, header_bytes))
            for field in self.person_fields:
                keys = dict.fromkeys(keys_in(body, content_type, header_bytes, field))
                persons += [(field, key) for key in keys if len(keys) <= PERSONS_MAX]
        own_ids = tuple(name for name in dict.fromkeys(ids) if name not in ("", request.id))
        identified = own_ids, tuple(person for person in persons if person[1])
        if request.cause:
            request.cause.identified = identified
        return identified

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
                mend="its operator can allow that with `collect` in a dataset; see docs/train/learning.md",
            )
        await shield(self._send())  # the request itself may still be waiting
        query = urlencode({"model": model, "application": _name_in_samples(application)})
        return (await self._client.exchange("POST", f"{FEEDBACK_PATH}?{query}", body))[0]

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
                    await self._client.exchange("POST", REQUESTS_PATH, pack(TappedRequests(tuple(waiting))))


def _name_in_samples(application: str) -> str:
    """A program that needs no token may send the feedback of the application that its header names, and vice versa."""
    return application.removeprefix(CLAIMED)
