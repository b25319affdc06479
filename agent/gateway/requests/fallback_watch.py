"""Follows one model's attempt at a request that has a fallback, and says when its answer begins or is overdue."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Final

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Refused
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, extended_deadline
from agent.gateway.forwarding.failover import is_failure
from agent.routing.text_length import TOKEN_BYTES, outline
from agent.serving.error_responses import OK, DeadlineExceeded
from agent.serving.fallback_fit import OTHER_SPACE
from agent.serving.language.tasks import EMBED, RERANK
from agent.serving.request import header_length

TEXT_S: Final = 10.0
PROMPT_TOKEN_S: Final = 0.01
ANSWER_TOKEN_S: Final = 0.2
ANSWER_TOKENS_MAX: Final = 600
"""Without ``after_s``, a language model gets the time that one on a CPU needs. A whole answer shows no progress."""
RECORDING_S: Final = 600.0
"""The same for a transcription."""
DEADLINE_SHARE: Final = 0.5
"""The same for other models, as a share of the time until the deadline."""
DEADLINE_SHARE_MAX: Final = 0.75
"""The rest of a fixed deadline is kept for the fallback."""
HELD_MAX: Final = 256
"""Pieces without a token that are held back; with more, the answer counts as begun."""


class FallbackWatch:
    """The ``AttemptWatch`` of one attempt."""

    def __init__(self, after_s: float | None, *, may_embed: bool, keeps_embeddings: bool) -> None:
        """``after_s``: as in the catalog; None if no other model could take over, so that only the deadline holds."""
        self._after_s = after_s
        self._may_embed = may_embed
        self._keeps_embeddings = keeps_embeddings
        """No later model has the same embeddings, so a request for some is never overdue."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_over = False
        self._has_lost = False
        self.has_begun = False
        """The caller gets this answer."""
        self.is_overdue = False
        """Its answer has not begun in time, so the next model should try too."""
        self.is_alone = False
        """It is the first model, and all fallbacks have failed. So nothing is held back any longer."""

    @property
    def is_late(self) -> bool:
        """Whether the attempt is cancelled for its delay."""
        return self.is_overdue and self._has_lost

    def start(self, request: InferenceRequest, *, on_overdue: Callable[[], None], on_begun: Callable[[], None]) -> None:
        """Begin to wait for the answer."""
        self._on_overdue = on_overdue
        self._on_begun = on_begun
        self._allow(request, DEADLINE_SHARE * (request.deadline - monotonic_s()))

    def end(self) -> None:
        """Stop waiting."""
        self._is_over = True
        if self._timer is not None:
            self._timer.cancel()

    def lose(self) -> None:
        """Note that the caller gets another model's answer."""
        self._has_lost = True
        self.end()

    def check(self, request: InferenceRequest, *, is_stream: bool = False) -> None:
        """Take the request in the form that the model gets; raises ``Refused`` if this model may not answer it."""
        if not request.model.kind.takes_text:
            if request.text_until and not is_stream:
                self._allow(request, RECORDING_S)
            return
        text = outline(request.body, header_length(request.header, len(request.body)))
        if text.task == EMBED and not self._may_embed:
            raise Refused(OTHER_SPACE)
        if text.task == EMBED and self._keeps_embeddings:
            self._after_s = None
        usual_s = TEXT_S + PROMPT_TOKEN_S * len(text.prompt) / TOKEN_BYTES
        if not (is_stream and text.is_stream) and text.task not in (EMBED, RERANK):
            answer_max = text.answer_max if text.is_generated else None
            usual_s += ANSWER_TOKEN_S * min(answer_max or ANSWER_TOKENS_MAX, ANSWER_TOKENS_MAX)
        self._allow(request, usual_s)

    async def follow(
        self, request: InferenceRequest, answers: AsyncGenerator[InferenceResponse, None]
    ) -> AsyncGenerator[InferenceResponse, None]:
        """Yield the answers, but none before the first token: until then, another model can take over."""
        async with aclosing(answers):
            self.check(request, is_stream=not request.wants_last_only)
            if not request.wants_last_only:
                for answer in await self._begin(request, answers):
                    yield answer
            async for answer in answers:
                yield answer

    async def _begin(
        self, request: InferenceRequest, answers: AsyncGenerator[InferenceResponse, None]
    ) -> list[InferenceResponse]:
        held = [await anext(answers)]
        while request.model.kind.takes_text and _lacks_tokens(held[-1]) and len(held) < HELD_MAX and not self.is_alone:
            held.append(await anext(answers))
            request.deadline = extended_deadline(request.deadline, request.text_until, monotonic_s())
        if held[-1].status != OK:
            return held[-1:]
        if is_failure(held[-1]):
            raise AtollError(f"the answer of model {request.model.name!r} begins with an error")
        if self._has_lost:  # the cancellation is on its way, so no byte may reach the caller
            raise late_error(request)
        self.has_begun = True
        self.end()
        self._on_begun()
        return held

    def _allow(self, request: InferenceRequest, usual_s: float) -> None:
        if self._is_over or self.is_overdue:
            return
        if self._timer is not None:
            self._timer.cancel()
        if self._after_s is None:
            return
        left_s = max(request.deadline, request.text_until) - monotonic_s()
        allowed_s = min(self._after_s or usual_s, DEADLINE_SHARE_MAX * left_s)
        self._timer = asyncio.get_running_loop().call_later(allowed_s, self._note_overdue)

    def _note_overdue(self) -> None:
        self.is_overdue = True
        self._on_overdue()


def _lacks_tokens(answer: InferenceResponse) -> bool:
    if answer.is_last or answer.status != OK or answer.work.error_status:
        return False
    return not answer.work.answer_tokens


def late_error(request: InferenceRequest) -> DeadlineExceeded:
    """Return the error of a model that another one has overtaken."""
    return DeadlineExceeded(f"model {request.model.name!r} has not begun to answer in time")
