"""What a request holds of its application's limits."""

import asyncio
from typing import NamedTuple

from agent.drivers.system.clock import monotonic_s
from agent.features.applications.logic.limits.allowance import Allowance
from agent.features.applications.logic.limits.responses import write_headers
from agent.features.applications.logic.limits.slots import Waiter
from agent.logic.routing.text_length import TOKEN_BYTES, TextOutline
from agent.logic.serving.error_responses import OverLimit
from agent.logic.serving.token_cost import CHOICES_MAX
from agent.wire.gateway_control_messages import KnownModel
from agent.wire.limit_messages import Limit


class SlotWait(NamedTuple):
    """A request's wait for a slot of ``requests_at_once``."""

    waiter: Waiter
    ended: asyncio.Future[OverLimit | None]


class LimitPermit:
    """A request that was admitted or waits for a slot, with the tokens that are held for it until it ends."""

    __slots__ = ("_answer_tokens", "_is_call", "_is_guess", "allowance", "model", "tokens", "wait")

    def __init__(self, allowance: Allowance, model: KnownModel, tokens: int, *, is_call: bool = False) -> None:
        self._is_call = is_call
        self.allowance = allowance
        self.model = model
        self.tokens: int | None = tokens
        """None once the request has ended."""
        self.wait: SlotWait | None = None
        """Set as long as the request is not admitted."""
        self._answer_tokens = tokens
        self._is_guess = True

    def expect(self, text: TextOutline) -> None:
        """Hold what the request may take, now that it is read. Those that are divided call this for each part."""
        if self.tokens is None:
            return
        answer_tokens = (text.answer_max or self._answer_tokens) * min(text.answers, CHOICES_MAX)
        more = len(text.prompt) // TOKEN_BYTES + answer_tokens
        if self._is_guess:
            more -= self.tokens
            self._is_guess = False
        self._hold(more)

    def release(self, tokens: int) -> None:
        """Hold less for a model's code, because one of its calls holds these tokens now."""
        self._hold(-min(tokens, self.tokens or 0))

    def _hold(self, more: int) -> None:
        if self.tokens is None:
            return
        self.tokens += more
        if self._is_call:
            self.allowance.hold_for_calls(more)
        else:
            self.allowance.hold(0, more)

    @property
    def limits_concurrency(self) -> bool:
        """Whether the application has ``requests_at_once``."""
        return Limit.REQUESTS_AT_ONCE in self.allowance.meters

    def write_headers(self) -> dict[str, str]:
        """Return the response's headers that say what is left."""
        return write_headers(self.allowance, monotonic_s())
