"""Adds up the tokens of the models that code calls for one request, and lists what each model has done.

The code's own answers carry the sum, so it reaches the site that the application has asked, and counts once there.
"""

from dataclasses import replace
from typing import Any

from agent.foundation.errors import AtollError
from agent.gateway.core.limit_stage import RunLimits
from agent.logic.serving.called_models import CalledModel, add_calls
from agent.logic.serving.error_responses import CALL_LIMITED, OverLimit, status_of
from agent.logic.serving.shared_memory_doorbell import NOT_RUN, RunStats


def describe_call(
    model: str, site: str, ran: RunStats, *, error_status: int = 0, is_fallback: bool = False
) -> tuple[CalledModel, ...]:
    """Return the entry of one call, and those of the calls that it has caused. Each token is in one of them."""
    prompt_tokens = max(0, ran.prompt_tokens + ran.cached_tokens - sum(inner.prompt_tokens for inner in ran.called))
    answer_tokens = max(0, ran.answer_tokens - sum(inner.answer_tokens for inner in ran.called))
    tokens = prompt_tokens + answer_tokens
    own = CalledModel(
        model,
        site,
        error_status=0 if tokens else error_status,
        fallbacks=int(is_fallback),
        prompt_tokens=prompt_tokens,
        cached_tokens=max(0, ran.cached_tokens - sum(inner.cached_tokens for inner in ran.called)),
        answer_tokens=answer_tokens,
        estimated_tokens=tokens if ran.is_estimate else 0,
        compute_us=ran.compute_us,
        unmeasured=int(not (ran.compute_us or error_status)),
    )
    return own, *ran.called


class CalledTokens:
    """The tokens of one run's calls."""

    def __init__(self) -> None:
        self._calls: dict[int, tuple[RunStats, tuple[CalledModel, ...]]] = {}
        """By the number of the call. The request's deadline limits how many there are."""
        self.limits: RunLimits[Any] | None = None
        """Set with the first call that may take tokens, if the application has a limit of them."""

    def note(self, number: int, ran: RunStats, called: tuple[CalledModel, ...]) -> None:
        """Take the latest figures of a call, which include its earlier ones; ``called``: from ``describe_call``."""
        known, _ = self._calls.get(number, (NOT_RUN, ()))
        if ran.has_tokens or not known.has_tokens:  # the error that ends a stream may come without the figures
            self._calls[number] = ran, called

    def note_error(self, number: int, model: str, error: AtollError) -> None:
        """Take a call that has ended without an answer."""
        status = CALL_LIMITED if isinstance(error, OverLimit) else status_of(error)
        self.note(number, NOT_RUN, describe_call(model, "", NOT_RUN, error_status=status))

    def add_to(self, ran: RunStats) -> RunStats:
        """Return the figures of the code's run with the tokens so far."""
        if not self._calls:
            return ran
        calls = [call for call, _ in self._calls.values()]
        return replace(
            ran,
            prompt_tokens=sum(call.prompt_tokens for call in calls),
            cached_tokens=sum(call.cached_tokens for call in calls),
            answer_tokens=sum(call.answer_tokens for call in calls),
            is_estimate=any(call.is_estimate for call in calls),
            called=add_calls(entry for _, called in self._calls.values() for entry in called),
        )
