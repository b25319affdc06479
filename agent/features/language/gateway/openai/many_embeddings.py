"""Answers a request for more embeddings than one answer of a worker or of another site can hold.

The texts go to the model in parts, one after the other. 2,048 vectors of 768 numbers take 20 MB as JSON.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from http import HTTPStatus
from typing import Any, Final

import orjson
from aiohttp import web

from agent.drivers.system.clock import monotonic_s
from agent.features.language.gateway.openai.text_exchange import (
    not_passed_on,
    response_of,
    text_of,
    upstream_body,
    with_content,
)
from agent.features.language.logic.api_limits import TEXTS_MAX
from agent.features.language.logic.encoder_request import BASE64_NUMBER_BYTES, ITEM_BYTES, ONLY_FIRST
from agent.features.language.logic.openai_response_bodies import list_response
from agent.foundation.errors import AtollError, Busy
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.rest.gateway_parts import Gateway
from agent.logic.routing.decisions.routing_context import extended_deadline
from agent.logic.serving.error_responses import OK, TooLarge
from agent.logic.serving.language_tasks import EMBED

BODIES_MAX: Final = 16
"""Memory for all joined answers, in bodies of the largest size. By default, 2,048 vectors of 8,192 numbers fit."""
PARTS_PER_BODY: Final = 4
"""Parts are smaller than they could be, because the gateway answers nobody else while it parses one."""
NUMBER_BYTES: Final = 15
"""A float32 in JSON, with its comma; most are shorter."""
UNKNOWN_VECTOR_BYTES: Final = 128 << 10
"""Assumed until a vector's size is known: 5,000 numbers of float64."""


def has_several_texts(content: dict[str, Any]) -> bool:
    """Whether ``input`` is a list of several texts, or of several lists of tokens, and no more than the API allows."""
    texts = content.get("input")
    return isinstance(texts, list) and 1 < len(texts) <= TEXTS_MAX and isinstance(texts[0], str | list)


class _Texts:
    """The texts of one request. They wait as JSON, which takes a tenth of the memory."""

    def __init__(
        self,
        inference: InferenceHandler,
        content: dict[str, Any],
        request: web.Request,
        asked: InferenceRequest,
        outcome: RequestOutcome,
    ) -> None:
        """``content`` is emptied."""
        self._inference = inference
        self._request = request
        self._asked = asked
        self._outcome = outcome
        try:
            self._texts = [orjson.Fragment(orjson.dumps(text)) for text in content.pop("input")]
            self._options = orjson.dumps(content)
        except orjson.JSONEncodeError as error:
            raise not_passed_on(error) from None
        content.clear()
        self.count = len(self._texts)

    async def ask_all(self) -> InferenceResponse:
        """Ask for all vectors at once."""
        return await self._ask(self._asked, {"input": self._texts})

    async def ask_part(self, start: int, count: int) -> InferenceResponse:
        """Ask for some vectors. With the first part, the model checks all texts, so that no work is in vain."""
        asked = self._asked
        deadline = extended_deadline(asked.deadline, asked.text_until, monotonic_s())
        part = replace(asked, id=f"{asked.id[:56]}-{start}", deadline=deadline, idempotency_key=None)
        if start == 0 and not asked.model.kind.passes_through:
            answer = await self._ask(part, {"input": self._texts, ONLY_FIRST: count})
            is_older_site = answer.status == HTTPStatus.BAD_REQUEST and ONLY_FIRST.encode() in answer.body
            if not is_older_site:
                return answer
        return await self._ask(part, {"input": self._texts[start : start + count]})

    async def _ask(self, asked: InferenceRequest, fields: dict[str, Any]) -> InferenceResponse:
        asked = with_content(self._request, asked, orjson.loads(self._options), task=EMBED, **fields)
        return await self._inference.last_answer(asked, self._outcome)


class _JoinedAnswer:
    """The answers to the parts, as one list."""

    def __init__(self, model: str, outcome: RequestOutcome) -> None:
        self._outcome = outcome
        self._fields: dict[str, Any] = {"object": "list", "model": model}
        self._usage = Counter[str]()
        self._parts: list[orjson.Fragment] = []
        self.count = 0

    def add(self, answer: InferenceResponse, count: int) -> None:
        """Append the answer for ``count`` texts; raises ``AtollError`` unless it has a vector for each."""
        text = text_of(answer)
        try:
            content = orjson.loads(upstream_body(text) or text)
            items = content.pop("data")
            for position, item in enumerate(items):
                item["index"] = self.count + item.get("index", position)
            usage = content.pop("usage", None) or {}
            self._usage.update({key: value for key, value in usage.items() if isinstance(value, int)})
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise AtollError("the model's answer cannot be read", why=type(error).__name__) from None
        if len(items) != count:
            raise AtollError(f"the model has answered {count} texts with {len(items)} vectors")
        self._fields.update(content)
        self._parts.append(orjson.Fragment(orjson.dumps(items)[1:-1]))
        self.count += count
        self._outcome.add_part(answer)

    def write(self) -> bytes:
        """Return the body of the response."""
        return orjson.dumps({**self._fields, "data": self._parts, "usage": dict(self._usage)})


class ManyEmbeddings:
    """Answers requests with several texts, in parts if need be."""

    def __init__(self, gateway: Gateway) -> None:
        self._state = gateway.state
        self._inference = gateway.inference
        self._metadata = gateway.server_metadata
        self._reserved_bytes = 0

    async def answer(
        self, content: dict[str, Any], request: web.Request, asked: InferenceRequest, outcome: RequestOutcome
    ) -> web.Response:
        """Answer with all vectors in their order, or with the first error; ``content`` is emptied.

        Raises:
            TooLarge, Busy: there is no memory for the answer.
        """
        model = content["model"]
        limit = self._state.limits.request_bytes_max
        vector_bytes = 0
        if len(content["input"]) * UNKNOWN_VECTOR_BYTES > limit:
            vector_bytes = await self._estimate_vector_bytes(content, asked)
        texts = _Texts(self._inference, content, request, asked, outcome)
        if texts.count * (vector_bytes or UNKNOWN_VECTOR_BYTES) <= limit:
            answer = await texts.ask_all()
            if answer.status != HTTPStatus.REQUEST_ENTITY_TOO_LARGE:  # the serving site may have a lower limit
                outcome.answered(answer)
                response = response_of(asked, answer)
                if answer.status == OK:
                    text = text_of(answer)
                    response.body = upstream_body(text) or list_response(text, model)
                return response

        joined = _JoinedAnswer(model, outcome)
        answer = await self._ask_in_parts(texts, joined, vector_bytes)
        outcome.answered(answer)
        response = response_of(asked, answer)
        if answer.status == OK:
            response.body = joined.write()
        return response

    async def _estimate_vector_bytes(self, content: dict[str, Any], asked: InferenceRequest) -> int:
        """Return the size of one vector in the answer; 0 if the model does not state its dimensions."""
        if asked.model.kind.passes_through:
            return 0
        signature = await self._metadata.tensors(asked.routing, asked.id, asked.deadline)
        stated = dict(signature.notes).get("dimensions", "")
        if not stated.isdecimal():
            return 0
        dimensions = int(stated)
        wanted = content.get("dimensions")
        if isinstance(wanted, int) and 0 < wanted < dimensions:
            dimensions = wanted
        number_bytes = BASE64_NUMBER_BYTES if content.get("encoding_format") == "base64" else NUMBER_BYTES
        return round(dimensions * number_bytes) + ITEM_BYTES

    async def _ask_in_parts(self, texts: _Texts, joined: _JoinedAnswer, vector_bytes: int) -> InferenceResponse:
        """Fill ``joined``; return the last answer, or the first error."""
        if not vector_bytes:  # the first text shows it
            answer = await texts.ask_part(0, 1)
            if answer.status != OK:
                return answer
            joined.add(answer, 1)
            vector_bytes = len(answer.body)
        count = max(1, self._state.limits.request_bytes_max // PARTS_PER_BODY // vector_bytes)
        with self._reserve(texts.count, vector_bytes):
            while True:
                count = min(count, texts.count - joined.count)
                answer = await texts.ask_part(joined.count, count)
                if answer.status == OK:
                    joined.add(answer, count)
                elif answer.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE and count > 1:
                    count //= 2
                else:
                    return answer
                if joined.count == texts.count:
                    return answer

    @contextmanager
    def _reserve(self, count: int, vector_bytes: int) -> Iterator[None]:
        bytes_max = BODIES_MAX * self._state.limits.request_bytes_max
        size = count * vector_bytes
        if size > bytes_max:
            raise TooLarge(
                f"the answer for {count} texts would be too large",
                why=f"the limit is {bytes_max} bytes, {BODIES_MAX} times serving.request_bytes_max",
                mend=f'send at most {bytes_max // vector_bytes} at once; "encoding_format": "base64" takes least room',
            )
        if self._reserved_bytes + size > bytes_max:
            raise Busy("too many large requests at once", why="their vectors fill the memory", mend="try again later")
        self._reserved_bytes += size
        try:
            yield
        finally:
            self._reserved_bytes -= size
