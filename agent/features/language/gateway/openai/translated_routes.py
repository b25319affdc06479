"""Answers requests of OpenAI's Responses API and Anthropic's Messages API.

``agent.features.language.logic.translation`` translates them.
"""

import asyncio
import os
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

import orjson
from aiohttp import web

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.language.gateway.openai.text_exchange import (
    content_of,
    not_passed_on,
    response_of,
    text_of,
    with_content,
)
from agent.features.language.logic.translation.answer_blocks import AnswerBlocks
from agent.features.language.logic.translation.recent_items import RecentItems, items_of_body, items_of_events
from agent.features.language.logic.translation.routes import (
    NATIVE,
    Route,
    server_request,
    site_request,
    upstream_request,
)
from agent.foundation.errors import AtollError, UsageError
from agent.foundation.read_only_dataclass import copy_with
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import NO_USAGE, RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.inference import InferenceHandler, takes_no_key
from agent.gateway.rest.answer_streams import EVENTS, AnswerStream, Encoding
from agent.logic.serving.error_responses import OK

ENVELOPE_BYTES: Final = 1024
"""An upper bound for the bytes that the tensor's JSON adds to a request."""
EXPIRE_EVERY_S: Final = 60.0
CALLER_TOKEN: Final[web.RequestKey[bytes]] = web.RequestKey("caller_token", bytes)
"""The hash of the request's token, or of its application's entry; all requests without a token share one value.

A token's name would not identify the caller, because names can be reused.
"""


class ItemMemory:
    """Gives ``RecentItems`` the time, also while no requests come."""

    def __init__(self) -> None:
        self._items = RecentItems()
        self._timer: asyncio.TimerHandle | None = None

    def remember(self, request: web.Request, items: Iterable[Any]) -> None:
        """Keep items of the response to this request."""
        for item in items:
            self._items.remember(request[CALLER_TOKEN], item, monotonic_s())
        if self._timer is None and self._items:
            self._expire()

    def resolved(self, request: web.Request, given: list[Any], bytes_max: int) -> list[Any]:
        """As ``RecentItems.resolved``."""
        return self._items.resolved(request[CALLER_TOKEN], given, monotonic_s(), bytes_max)

    def _expire(self) -> None:
        self._items.expire(monotonic_s())
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(EXPIRE_EVERY_S, self._expire) if self._items else None


async def answer_translated(
    state: SiteState,
    inference: InferenceHandler,
    memory: ItemMemory,
    route: Route,
    content: dict[str, Any],
    request: web.Request,
    asked: InferenceRequest,
    outcome: RequestOutcome,
) -> web.StreamResponse:
    """Answer the request with this ``content``, which is emptied."""
    if asked.idempotency_key is not None:
        raise takes_no_key(asked.model.name)
    is_stream = _is_stream(route, content)
    remembers = route.stores and route.count is None and content.get("store") is not False
    if route.stores and isinstance(given := content.get("input"), list):
        content["input"] = memory.resolved(request, given, state.limits.request_bytes_max)
    try:
        chat = _chat(state, route, content, asked, is_stream=is_stream)
        blocks = route.answer(content, asked.id, int(wall_s()))
        # Clients choose and repeat the ids of requests, and logs show them.
        blocks.item_key = os.urandom(16).hex()
    except orjson.JSONEncodeError as error:
        raise not_passed_on(error) from None
    content.clear()
    asked = with_content(request, asked, chat, stream=is_stream)
    if not is_stream:
        last = await _ask_whole(inference, route, asked, outcome)
        whole = response_of(asked, last)
        if last.status == OK:
            whole.body = body = _whole(route, blocks, content_of(text_of(last)))
            if remembers:
                memory.remember(request, items_of_body(body))
        return whole

    def encode(answer: InferenceResponse) -> bytes:
        events = _events(blocks, answer)
        if remembers:
            memory.remember(request, items_of_events(events))
        return events

    return await AnswerStream(request, asked, outcome, Encoding(EVENTS, encode)).send(
        partial(inference.stream, asked, outcome), partial(response_of, asked), state.shutdown
    )


async def _ask_whole(
    inference: InferenceHandler, route: Route, asked: InferenceRequest, outcome: RequestOutcome
) -> InferenceResponse:
    """Return the last answer. Counting a prompt's tokens uses none, also if the client leaves."""
    billed = outcome if route.count is None else copy_with(outcome, stopped_attempts=[])
    last = await inference.last_answer(asked, billed)
    outcome.answered(last)
    if route.count is not None:
        outcome.usage = NO_USAGE
    return last


def _is_stream(route: Route, content: dict[str, Any]) -> bool:
    is_stream = content.get("stream") or False
    if not isinstance(is_stream, bool):
        raise UsageError("stream is neither true nor false", why=f"given {is_stream!r:.40}")
    if route.count is not None:
        content.pop("stream", None)
    return is_stream and route.count is None


def _chat(
    state: SiteState, route: Route, content: dict[str, Any], asked: InferenceRequest, *, is_stream: bool
) -> dict[str, Any]:
    """Return the request in the form for the model's kind."""
    if asked.model.kind.needs_upstream:
        bytes_max = state.limits.request_bytes_max - ENVELOPE_BYTES
        return upstream_request(route, content, bytes_max, is_stream=is_stream)
    if asked.model.kind.passes_through:
        return server_request(route, route.with_defaults(content), is_stream=is_stream)
    return site_request(route, content)


def _whole(route: Route, blocks: AnswerBlocks, piece: dict[str, Any]) -> bytes:
    if piece.get(NATIVE):
        return str(piece["written"]).encode()
    if "written" in piece:
        blocks.add_completion(piece["written"])
    else:
        blocks.add_piece(piece)
    if route.count is None:
        blocks.end()
        return blocks.whole()
    if not blocks.usage.prompt:
        raise AtollError("the model server does not count tokens", why="its answer has no usage")
    return orjson.dumps({**route.count, "input_tokens": blocks.usage.prompt})


def _events(blocks: AnswerBlocks, answer: InferenceResponse) -> bytes:
    if answer.status != OK:
        return blocks.failure(answer.status, answer.body)
    piece = content_of(text_of(answer))
    if piece.get(NATIVE):
        return blocks.pass_on(str(piece["written"]).encode())
    if "written" in piece:
        blocks.add_events(piece["written"])
    else:
        blocks.add_piece(piece)
    if answer.is_last:
        blocks.end()
    return blocks.events()
