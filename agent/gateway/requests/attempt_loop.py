"""The one loop that carries out what ``routing.decisions.choose`` decides. No other module repeats a request.

An attempt that has no rival runs in the caller's task, so a request that is answered quickly needs no task of its own.
Only further attempts beside it get tasks. Each event is decided on at once, within the same turn of the event loop, so
two attempts can never both write to the caller.
"""

import asyncio
from abc import ABC, abstractmethod
from typing import Any, Final

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError
from agent.foundation.state_machine_interface import NEVER
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.decisions.attempt_log import (
    Attempt,
    AttemptLog,
    Deliver,
    Fail,
    Hold,
    Reason,
    Start,
    Step,
    Verdict,
)
from agent.logic.routing.decisions.bookkeeping import record
from agent.logic.routing.decisions.choose import choose

TIMER_S_MIN: Final = 0.001
"""The event loop's timers count milliseconds, and one that fired early would only be set again."""
_STARTS: Final = {
    Reason.FASTER: "away",
    Reason.FAILOVER: "retried",
    Reason.RETRY: "retried",
    Reason.HEDGE: "hedged",
    Reason.HUNG: "left silent",
    Reason.SUSPECTED: "left silent",
}
_REFUSALS: Final = {Reason.RETRY: "retry refused", Reason.HEDGE: "hedge refused"}
"""The labels of ``GatewayMetrics.routing``."""
_HEDGES: Final = (Reason.HEDGE, Reason.HUNG, Reason.SUSPECTED)


class AttemptLoop(ABC):
    """The attempts at one request. A subclass says how to perform an attempt, and what its result means."""

    # Class attributes, because most requests never set them.
    winner: Attempt | None = None
    """The attempt whose result the caller gets."""
    _error: Exception | None = None
    _inline: Attempt | None = None
    """The attempt that runs in the caller's task."""
    _caller: "asyncio.Task[Any] | None" = None
    _has_interrupted = False
    _tasks: "dict[Attempt, asyncio.Task[None]] | None" = None
    _timer: asyncio.TimerHandle | None = None
    _changed: "asyncio.Future[None] | None" = None
    _is_over = False

    def __init__(self, state: SiteState, request: InferenceRequest, log: AttemptLog) -> None:
        self.state = state
        self.request = request
        self.log = log

    @abstractmethod
    async def perform(self, attempt: Attempt) -> Any:
        """Return the attempt's response, or raise its error."""

    @abstractmethod
    def judge(self, attempt: Attempt, result: Any) -> Verdict:
        """Say what a response or an exception means for the request."""

    def stopping(self, attempt: Attempt) -> None:  # noqa: B027 - optional
        """Note that a running attempt is about to be cancelled for another one."""

    async def run(self) -> Any:
        """Return the winner's response, or raise its error."""
        try:
            attempt = self._advance(may_run_inline=True)
            while attempt is not None:
                await self._run_inline(attempt)
                attempt = self._advance(may_run_inline=True)
            while self._error is None and (self.winner is None or self.winner.verdict is None):
                self._changed = asyncio.get_running_loop().create_future()
                await self._changed
            return self._result()
        except BaseException:
            self._forget_errors()
            raise
        finally:
            self._is_over = True
            if self.state.held_requests:
                self.state.held_requests.discard(self)
            if self._timer is not None:
                self._look_at(NEVER, 0.0)
            if self._tasks:
                await self._cancel_tasks(self._tasks)

    def _result(self) -> Any:
        if self._error is not None:
            raise self._error
        assert self.winner is not None
        if isinstance(self.winner.result, Exception):
            raise self.winner.result
        return self.winner.result

    def advance(self) -> None:
        """Decide again, because something has happened."""
        self._advance(may_run_inline=False)
        if self._changed is not None and not self._changed.done() and (self.winner or self._error):
            self._changed.set_result(None)

    def _advance(self, *, may_run_inline: bool) -> Attempt | None:
        """Carry out the next step; return its attempt if the caller's task is to run it."""
        if self.winner is not None or self._error is not None or self._is_over:
            return None
        now = monotonic_s()
        step: Step
        try:
            step = choose(self.request, self.log, self.state, now)
        except Exception as error:  # noqa: BLE001 - ``run`` raises it; a timer's callback could not
            self._error = error
            return None
        self.log.chosen_at = now
        if step.refused is not None:
            self.state.metrics.routing[_REFUSALS[step.refused]] += 1
        if isinstance(step, (Deliver, Fail)):
            self._finish(step)
            return None
        if step.stops is not None:
            self._stop(step.stops)
        if step.look_at != NEVER or self._timer is not None:
            self._look_at(step.look_at, now)
        return self._start(step, now, may_run_inline=may_run_inline) if isinstance(step, Start) else None

    def _finish(self, step: Deliver | Fail) -> None:
        if isinstance(step, Fail):
            self._error = step.error
        else:
            self.winner = step.winner
            if step.winner.reason in _HEDGES and self.log.models is None:
                self.state.metrics.routing["hedge won"] += 1
        if self._timer is not None:
            self._look_at(NEVER, 0.0)
        for attempt in self.log.attempts:
            if attempt.verdict is None and attempt is not self.winner:
                self._stop(attempt)

    def _start(self, step: Start, now: float, *, may_run_inline: bool) -> Attempt | None:
        attempt = record(self.request, self.log, self.state, step, now)
        if step.reason is not Reason.NEXT and self.log.models is None:
            self.state.metrics.rerun += step.reason is Reason.RERUN
            if step.reason in _STARTS:
                self.state.metrics.routing[_STARTS[step.reason]] += 1
        if may_run_inline:
            return attempt
        if self._tasks is None:
            self._tasks = {}
        self._tasks[attempt] = asyncio.create_task(self._run_beside(attempt))
        return None

    def _stop(self, attempt: Attempt) -> None:
        self.stopping(attempt)
        attempt.verdict = Verdict.CANCELLED
        if attempt is self._inline:
            assert self._caller is not None
            self._has_interrupted = True
            self._caller.cancel()
        elif self._tasks is not None:
            self._tasks[attempt].cancel()

    async def _run_inline(self, attempt: Attempt) -> None:
        """Run an attempt in this task. ``_stop`` interrupts it as ``asyncio.timeout`` would."""
        caller = self._caller = asyncio.current_task()
        assert caller is not None
        cancelling = caller.cancelling()
        self._inline = attempt
        try:
            try:
                result = await (self._hold(attempt) if isinstance(attempt.target, Hold) else self.perform(attempt))
            except Exception as error:  # noqa: BLE001 - ``run`` raises it if no other attempt does better
                self._end(attempt, error)
            else:
                self._end(attempt, result)
            if self._has_interrupted:
                await asyncio.sleep(0)  # the cancellation may still be on its way, and must not hit the caller
                caller.uncancel()
        except asyncio.CancelledError:
            if not self._has_interrupted or caller.uncancel() > cancelling:
                raise
        finally:
            self._inline = self._caller = None
            self._has_interrupted = False

    async def _run_beside(self, attempt: Attempt) -> None:
        try:
            result = await (self._hold(attempt) if isinstance(attempt.target, Hold) else self.perform(attempt))
        except Exception as error:  # noqa: BLE001 - as in ``_run_inline``
            self._end(attempt, error)
        except asyncio.CancelledError:
            if attempt.verdict is None and not self._is_over:  # not by this loop, so nobody else would notice
                self._end(attempt, AtollError("the request was cut off"))
                self.advance()
            raise
        else:
            self._end(attempt, result)
        self.advance()

    def _end(self, attempt: Attempt, result: Any) -> None:
        if attempt.verdict is None:
            attempt.result = result
            attempt.verdict = self.judge(attempt, result)

    async def _hold(self, attempt: Attempt) -> None:
        assert isinstance(attempt.target, Hold)
        held, awaited = self.state.held, attempt.target.awaited
        held[awaited] += 1
        self.state.held_requests.add(self)
        try:
            await self.wait_until_stopped(attempt.target)
        finally:
            held[awaited] -= 1

    async def wait_until_stopped(self, _hold: Hold) -> None:
        """Never return. A subclass may tell others meanwhile what the request waits for."""
        await asyncio.get_running_loop().create_future()

    def _look_at(self, at: float, now: float) -> None:
        """Have ``advance`` called at this time, and when a site is suspected."""
        if self._timer is not None:
            self._timer.cancel()
        if at == NEVER:
            self._timer = None
            self.state.waiting_requests.discard(self)
        else:
            self._timer = asyncio.get_running_loop().call_later(max(at - now, TIMER_S_MIN), self.advance)
            self.state.waiting_requests.add(self)

    def _forget_errors(self) -> None:
        """An error's traceback leads back to this log, and the cycle would keep the request's body in memory."""
        self._error = None
        for attempt in self.log.attempts:
            if isinstance(attempt.result, Exception):
                attempt.result = None

    @staticmethod
    async def _cancel_tasks(tasks: "dict[Attempt, asyncio.Task[None]]") -> None:
        running = [task for task in tasks.values() if not task.done()]
        for task in running:
            if not task.cancelling():
                task.cancel()
        if running:
            await asyncio.wait(running)
