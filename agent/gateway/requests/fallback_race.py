"""Lets a model and its fallbacks try one request. The answer that begins first wins, and the others are stopped.

A late model goes on while the next one tries, because that one may refuse or hang.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from copy import copy
from dataclasses import fields, replace
from functools import partial
from typing import Generic, TypeVar

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, extended_deadline
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.requests.fallback_watch import FallbackWatch, late_error
from agent.routing.site_eligibility import RoutingRequest
from agent.serving.error_responses import CALL_LIMITED, INTERNAL_ERROR, OK, SERVER_ERROR, KeyReused, status_of
from agent.serving.request_endings import FAULTS, TIMED_OUT, Ending, ending_of

_Response = TypeVar("_Response")
_log = logging.getLogger(__name__)


class ModelAttempt(Generic[_Response]):
    """One model's try, with its own copies of the request and the outcome."""

    def __init__(self, asked: InferenceRequest, outcome: RequestOutcome, watch: FallbackWatch) -> None:
        self.asked = asked
        self.outcome = outcome
        self.watch = watch
        self.result: _Response | Exception | None = None
        """None until it has ended by itself."""
        self.status = 0

    @property
    def is_answered(self) -> bool:
        """Whether its answer has begun, or is complete."""
        return self.watch.has_begun or self.status == OK

    @property
    def is_final(self) -> bool:
        """Whether the caller gets its result, whatever other models might say."""
        if self.is_answered or self.asked.is_fallback:
            return self.is_answered
        if isinstance(self.result, Exception) and not isinstance(self.result, AtollError):
            return True
        if self.asked.idempotency_key is not None:  # no model has run it, or a fallback has, and keeps its answer
            return not isinstance(self.result, Busy | Unreachable | KeyReused)
        return ending_of(self.status) not in (*FAULTS, Ending.OVERLOADED)


class FallbackRace(Generic[_Response]):
    """The attempts at one request. Call ``decide``, then ``deliver``, and in any case ``close``."""

    def __init__(
        self,
        request: InferenceRequest,
        outcome: RequestOutcome,
        ask: Callable[[InferenceRequest, RequestOutcome], Awaitable[_Response]],
    ) -> None:
        self._request = request
        self._outcome = outcome
        self._ask = ask
        self._tasks: dict[ModelAttempt[_Response], asyncio.Task[None]] = {}
        self._has_changed = asyncio.Event()
        self._winner: ModelAttempt[_Response] | None = None

    @property
    def first(self) -> ModelAttempt[_Response]:
        """The attempt of the model that the caller has named."""
        return next(iter(self._tasks))

    async def decide(
        self,
        fallbacks: list[RoutingRequest],
        make_watch: Callable[[RoutingRequest, list[RoutingRequest]], FallbackWatch],
        *,
        waits_for_first: bool,
    ) -> ModelAttempt[_Response]:
        """Return the attempt whose result the caller gets; if all have failed, the first, or one that met a limit.

        ``make_watch`` takes a model's routing and those that are left after it.
        """
        untried = list(fallbacks)
        self._start(self._request.routing, make_watch(self._request.routing, untried))
        while self._winner is None:
            running = self._list_running()
            awaited = [attempt for attempt in running if waits_for_first or attempt is not self.first]
            if untried and all(attempt.watch.is_overdue for attempt in awaited):
                routing = untried.pop(0)
                self._start(routing, make_watch(routing, untried))
            elif running:
                self.first.watch.is_alone = not untried and running == [self.first]
                self._has_changed.clear()
                await self._has_changed.wait()
            else:
                limited = (attempt for attempt in self._tasks if attempt.status == CALL_LIMITED)
                self._winner = next(limited, self.first)  # its tokens are billed
        return self._winner

    async def deliver(self) -> _Response:
        """Wait for the winner's end, and return or raise its result."""
        assert self._winner is not None
        await self._tasks[self._winner]
        result = self._winner.result
        assert result is not None
        if isinstance(result, Exception):
            raise result
        return result

    async def close(self, note_failure: Callable[[RequestOutcome, int], None]) -> None:
        """Stop what still runs, and make the request and its outcome those of one attempt, so that it counts once.

        ``note_failure`` gets the outcome and status of each other attempt that has failed, or has lost by its delay.
        """
        kept = self._winner or next(iter(self._list_running()), self.first)
        try:
            if running := [task for task in self._tasks.values() if not task.done()]:
                for task in running:
                    if not task.cancelling():
                        task.cancel()
                await asyncio.wait(running)
        finally:
            self._adopt(kept)
            for attempt in self._tasks:
                if attempt is not kept and attempt.status not in (0, OK):
                    note_failure(attempt.outcome, attempt.status)

    def _list_running(self) -> list[ModelAttempt[_Response]]:
        return [attempt for attempt, task in self._tasks.items() if attempt.result is None and not task.done()]

    def _start(self, routing: RoutingRequest, watch: FallbackWatch) -> None:
        request = self._request
        asked = replace(request, routing=routing, watch=watch, attempts=[], stopped=[])
        if self._tasks:
            asked.is_fallback = True
            asked.deadline = extended_deadline(request.deadline, self.first.asked.text_until, monotonic_s())
            if request.answer_to is not None:  # two answers must not share it; one that does not fit gets new memory
                asked.answer_to = memoryview(bytearray())
            if routing.model.kind.takes_text:  # the first attempt holds the tokens of the text already
                asked.permit = None
        outcome = copy(self._outcome)
        outcome.model = routing.model
        outcome.routing = routing
        attempt = ModelAttempt[_Response](asked, outcome, watch)
        watch.start(asked, on_overdue=self._has_changed.set, on_begun=partial(self._choose, attempt))
        self._tasks[attempt] = asyncio.create_task(self._run(attempt))

    async def _run(self, attempt: ModelAttempt[_Response]) -> None:
        asked = attempt.asked
        outcome = attempt.outcome
        try:
            result = await self._ask(asked, outcome)
        except AtollError as error:
            attempt.result = error
            attempt.status = status_of(error)
            outcome.error = str(error)
        except Exception as error:  # noqa: BLE001 - ``deliver`` raises it, unless another model can still answer
            attempt.result = error
            attempt.status = SERVER_ERROR
            outcome.error = INTERNAL_ERROR
            if not attempt.is_final:
                _log.exception("the fallback %s has failed", asked.model.name)
        else:
            attempt.result = result
            attempt.status = outcome.status
            if isinstance(result, InferenceResponse):
                attempt.status = result.work.error_status or result.status
        finally:
            attempt.watch.end()
            outcome.took_s = monotonic_s() - outcome.begun_s
            self._has_changed.set()
        if attempt.is_final:
            self._choose(attempt)

    def _choose(self, winner: ModelAttempt[_Response]) -> None:
        """Stop all others in the same turn of the loop, so that no two can write to the caller."""
        if self._winner is not None:
            return
        self._winner = winner
        self._has_changed.set()
        for attempt in self._list_running():
            if attempt is not winner:
                attempt.watch.lose()
                self._tasks[attempt].cancel()
                if attempt.watch.is_late:
                    attempt.status = TIMED_OUT
                    attempt.outcome.error = str(late_error(attempt.asked))

    def _adopt(self, attempt: ModelAttempt[_Response]) -> None:
        request = self._request
        asked = attempt.asked
        request.routing = asked.routing
        request.is_fallback = asked.is_fallback
        request.stopped = asked.stopped
        request.deadline = asked.deadline
        if attempt.result is not None:
            request.deadline = extended_deadline(asked.deadline, asked.text_until, monotonic_s())
        for field in fields(RequestOutcome):
            setattr(self._outcome, field.name, getattr(attempt.outcome, field.name))
