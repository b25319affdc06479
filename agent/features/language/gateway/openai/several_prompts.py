"""Answers a completion with a list of prompts, as evaluation harnesses and LangChain send it.

Each prompt becomes a request of its own.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

import orjson
from aiohttp import web

from agent.drivers.system.clock import monotonic_s
from agent.features.language.gateway.openai.text_exchange import (
    content_of,
    not_passed_on,
    response_of,
    text_of,
    with_content,
)
from agent.features.language.logic.openai_response_bodies import TextResponse, joined_answers
from agent.foundation.errors import UsageError
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.inference import InferenceHandler
from agent.logic.routing.decisions.routing_context import extended_deadline
from agent.logic.serving.error_responses import OK

PROMPTS_MAX: Final = 256
"""Harnesses send up to 64. The answers wait in the gateway until the last one is there."""
AT_ONCE: Final = 4
"""Half of what a model generates together, so that one request does not fill the site."""


def has_several_prompts(content: dict[str, Any]) -> bool:
    """Whether ``prompt`` is a list of several texts, or of several lists of tokens."""
    prompt = content.get("prompt")
    return isinstance(prompt, list) and len(prompt) > 1 and isinstance(prompt[0], str | list)


async def answer_each(
    state: SiteState,
    inference: InferenceHandler,
    content: dict[str, Any],
    form: TextResponse,
    request: web.Request,
    asked: InferenceRequest,
    outcome: RequestOutcome,
) -> web.Response:
    """Answer with the choices of all prompts in their order, or with the first error; ``content`` is emptied."""
    waiting = enumerate(_requests(content))
    found: dict[int, InferenceResponse] = {}

    async def work() -> InferenceResponse | None:
        """Ask for one prompt after the other; return an answer that is an error."""
        for index, prompt in waiting:
            deadline = extended_deadline(asked.deadline, asked.text_until, monotonic_s())
            part = replace(asked, id=f"{asked.id[:60]}-{index}", deadline=deadline)
            answer = await inference.last_answer(with_content(request, part, prompt, stream=False), outcome)
            outcome.add_part(answer)
            if answer.status != OK:
                return answer
            found[index] = answer
            if sum(len(each.body) for each in found.values()) > state.limits.request_bytes_max:
                raise UsageError("the answers are too large together", mend="send fewer prompts")
        return None

    # The request holds one place. Taking more would make the application's other requests fail.
    has_one_place = outcome.permit is not None and outcome.permit.limits_concurrency
    tasks = [asyncio.create_task(work()) for _ in range(1 if has_one_place else AT_ONCE)]
    try:
        for done in asyncio.as_completed(tasks):
            if (failed := await done) is not None:
                outcome.answered(failed)
                return response_of(asked, failed)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    answers = [found[index] for index in sorted(found)]
    outcome.answered(answers[0])
    response = response_of(asked, answers[0])
    response.body = form.whole(joined_answers(content_of(text_of(answer)) for answer in answers))
    return response


def _requests(content: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Return a request for each prompt. They wait as JSON, which takes a tenth of the memory."""
    prompts = content.pop("prompt")
    if len(prompts) > PROMPTS_MAX:
        raise UsageError(
            f"prompt is a list of {len(prompts)}", why=f"the limit is {PROMPTS_MAX}", mend="send several requests"
        )
    try:
        shared, *own = (orjson.dumps(part) for part in (content, *prompts))
    except orjson.JSONEncodeError as error:
        raise not_passed_on(error) from None
    content.clear()
    return (orjson.loads(shared) | {"prompt": orjson.Fragment(prompt)} for prompt in own)
