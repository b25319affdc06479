"""Answers requests of OpenAI's Responses API and Anthropic's Messages API (``agent.serving.language.translation``)."""

from contextlib import aclosing
from typing import Any, Final

import orjson
from aiohttp import web

from agent.drivers.system.clock import wall_s
from agent.foundation.errors import AtollError, UsageError
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.openai.text_exchange import (
    content_of,
    headers_of,
    not_passed_on,
    response_of,
    text_of,
    with_content,
)
from agent.gateway.requests.inference import InferenceHandler, last_answer, takes_no_key
from agent.gateway.rest.answer_streams import EVENTS, Encoding, send_answers
from agent.serving.error_responses import OK
from agent.serving.language.translation.answer_blocks import AnswerBlocks
from agent.serving.language.translation.routes import (
    NATIVE,
    Route,
    server_request,
    site_request,
    upstream_request,
)

ENVELOPE_BYTES: Final = 1024
"""More than the tensor's JSON adds to a request."""


async def answer_translated(
    state: SiteState,
    inference: InferenceHandler,
    route: Route,
    content: dict[str, Any],
    request: web.Request,
    asked: InferenceRequest,
    outcome: RequestOutcome,
) -> web.StreamResponse:
    """Answer the request with this ``content``, which is emptied."""
    if asked.idempotency_key is not None:
        raise takes_no_key(asked.model.name)
    is_stream = content.get("stream") or False
    if not isinstance(is_stream, bool):
        raise UsageError("stream is neither true nor false", why=f"given {is_stream!r:.40}")
    if route.count is not None:
        content.pop("stream", None)
        is_stream = False
    try:
        if asked.model.kind.needs_upstream:
            bytes_max = state.limits.request_bytes_max - ENVELOPE_BYTES
            chat = upstream_request(route, content, bytes_max, is_stream=is_stream)
        elif asked.model.kind.passes_through:
            chat = server_request(route, route.with_defaults(content), is_stream=is_stream)
        else:
            chat = site_request(route, content)
        blocks = route.answer(content, asked.id, int(wall_s()))
    except orjson.JSONEncodeError as error:
        raise not_passed_on(error) from None
    content.clear()
    asked = with_content(request, asked, chat, stream=is_stream)
    if not is_stream:
        last = await last_answer(inference, asked)
        outcome.answered(last)
        whole = response_of(asked, last)
        if last.status == OK:
            whole.body = _whole(route, blocks, content_of(text_of(last)))
        return whole
    async with aclosing(inference.stream(asked)) as answers:
        first = await anext(answers)
        outcome.answered(first)
        if first.status != OK:
            return response_of(asked, first)
        response = web.StreamResponse(headers=headers_of(asked, first))
        encoding = Encoding(EVENTS, lambda answer: _events(blocks, answer))
        await send_answers(
            request, response, first, answers, encoding, outcome, asked, state.shutdown
        )
    return response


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
