"""Reads tokens and errors from the text of a language model's answers, if their site sends no report, as 0.4 does.

Limits, usage, failover and fallbacks then treat these answers like any others. Only their compute time stays unknown.
"""

from dataclasses import replace
from typing import Any

import orjson

from agent.features.language.logic.answer_reading import AnswerReading
from agent.features.language.logic.several_choices import SeveralChoices, may_have_several
from agent.features.language.logic.token_estimates import estimate_prompt
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.forwarding.text_requests import TextAnswers
from agent.logic.routing.text_length import ELEMENT_BYTES
from agent.logic.serving.error_responses import OK
from agent.logic.serving.request import header_length
from agent.logic.serving.request_endings import BAD_GATEWAY
from agent.logic.serving.shared_memory_doorbell import NOT_RUN, RunStats


class UnreportedAnswers(TextAnswers):
    """The answers of one site to one request to a language model."""

    def __init__(self, request: InferenceRequest) -> None:
        self._request = request
        self._reading: AnswerReading | None = None
        self._content: dict[str, Any] = {}
        self._estimated_prompt = 0

    def complete(self, answer: InferenceResponse) -> InferenceResponse:
        """Return the answer with the figures so far, unless its site has reported them."""
        if answer.ran_elsewhere is not NOT_RUN or answer.status != OK:
            return answer
        piece = _read_element(answer.body, answer.json_bytes, "outputs")
        if not piece:
            return answer
        written = piece.get("written")
        is_passed_on = isinstance(written, str)
        reading = self._reading or self._begin(is_passed_on=is_passed_on)
        if not isinstance(written, str):  # of Atoll's own engine
            choices = piece.get("choices") or [piece]
            reading.read_whole({"choices": [{"delta": choices}], "usage": piece.get("usage")})
        elif written.lstrip().startswith("{"):
            reading.read_whole(_parse(written))
        else:
            reading.read_events(written.encode())

        error_status = reading.error_status
        if answer.is_last and not reading.has_end and (reading.expects_end or not reading.has_text):
            error_status = BAD_GATEWAY  # the stream was cut off
        ran = RunStats(error_status=error_status, server=f"site {answer.served_by}" if is_passed_on else "")
        if reading.has_text or (answer.is_last and not error_status):
            ran = replace(
                ran,
                prompt_tokens=reading.prompt_tokens if reading.has_usage else self._estimated_prompt,
                cached_tokens=reading.cached_tokens,
                answer_tokens=reading.count_answer(self._content),
                is_estimate=not reading.has_usage or reading.unreported_tokens > 0,
            )
        return replace(answer, ran_elsewhere=ran) if ran.is_text else answer

    def _begin(self, *, is_passed_on: bool) -> AnswerReading:
        request = self._request
        content = _read_element(request.body, header_length(request.header, len(request.body)), "inputs")
        self._content = content
        self._estimated_prompt = max(1, estimate_prompt(content))
        self._reading = AnswerReading()
        if is_passed_on and may_have_several(content):
            self._reading.several = SeveralChoices(content)
        return self._reading


def _read_element(body: bytes, json_bytes: int | None, key: str) -> dict[str, Any]:
    """Return the JSON object in the only tensor of a request or an answer; it is empty if there is none."""
    if json_bytes is not None and json_bytes < len(body):
        return _parse(body[json_bytes + ELEMENT_BYTES :])
    try:
        return _parse(_parse(body)[key][0]["data"][0])
    except (LookupError, TypeError):
        return {}


def _parse(text: str | bytes) -> dict[str, Any]:
    try:
        content = orjson.loads(text)
    except orjson.JSONDecodeError:
        return {}
    return content if isinstance(content, dict) else {}
