"""Says which requests may run at a second site, and gives them to one if the first seems to hang."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.shared_state import SiteState
from agent.serving.error_responses import OK, SERVER_ERROR
from agent.serving.request_endings import TIMED_OUT

LOOK_S: Final = 0.25
"""How often a waiting request is checked for being late."""
DEPTH_MAX: Final = 1
"""Deeper calls between models are not repeated, because the repetitions of all levels would multiply."""


def may_repeat(request: InferenceRequest) -> bool:
    """Whether a request that a model has got may run again. Only its first site knows of its idempotency key."""
    return request.idempotency_key is None and not request.routing.hops and request.depth <= DEPTH_MAX


def is_failure(response: InferenceResponse) -> bool:
    """Whether a model has answered with an error that it might not have at another site."""
    status = response.work.error_status or response.status
    return status >= SERVER_ERROR and status != TIMED_OUT


def take_hedge(state: SiteState, request: InferenceRequest) -> bool:
    """Return whether the latest site that has the request is so late that a further one should get it now."""
    running = [attempt for attempt in request.attempts if not attempt.is_over]
    return bool(running) and state.health.detection.take_hedge(running[-1], request.deadline, monotonic_s())


class Hedge:
    """Lets ``second`` answer a request if the first attempt is late."""

    def __init__(
        self,
        state: SiteState,
        request: InferenceRequest,
        second: Callable[[], Awaitable[InferenceResponse]],
        has_second: Callable[[], bool] = lambda: True,
    ) -> None:
        """``has_second``: whether ``second`` can answer by now."""
        self._state = state
        self._request = request
        self._second = second
        self._has_second = has_second
        self._task: asyncio.Task[InferenceResponse | None] | None = None
        self._limit = asyncio.timeout(None)
        self._is_first_running = True
        self.has_won = False

    async def race(self, first: Awaitable[InferenceResponse]) -> InferenceResponse:
        """Return the first good answer of the two, and cancel the other. Without one, ``first`` decides."""
        self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look)
        try:
            try:
                response = await self._await_first(first)
            except (TimeoutError, AtollError):
                if (rescued := await self._await_second()) is None:
                    raise
                return rescued
            if self._task is not None and is_failure(response):
                return await self._await_second() or response
            return response
        finally:
            if self._task is not None and self._task.cancel():
                await asyncio.wait({self._task})

    async def _await_first(self, first: Awaitable[InferenceResponse]) -> InferenceResponse:
        """It runs in the caller's task, so that a timely request pays only for a timer."""
        try:
            async with self._limit:
                return await first
        finally:
            self._is_first_running = False
            self._timer.cancel()

    async def _await_second(self) -> InferenceResponse | None:
        response = None if self._task is None else await self._task
        self.has_won = response is not None
        self._state.metrics.routing["hedge won"] += self.has_won
        return response

    def _look(self) -> None:
        if self._has_second() and take_hedge(self._state, self._request):
            self._state.metrics.routing["left silent"] += 1
            self._task = asyncio.create_task(self._ask_second())
        else:
            self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look)

    async def _ask_second(self) -> InferenceResponse | None:
        try:
            response = await self._second()
        except AtollError:
            return None
        if response.status != OK or is_failure(response):
            return None
        self._state.health.overtake(self._request)
        if self._is_first_running:
            self._limit.reschedule(asyncio.get_running_loop().time())
        return response
