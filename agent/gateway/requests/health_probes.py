"""Tries failing models again with copies of requests that were answered elsewhere.

Such a request is known to be good, and no client waits for its copy. Copies obey labels and are audited.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding.forwarding import Forwarding
from agent.logic.routing.decisions.attempt_log import AttemptLog
from agent.logic.routing.decisions.routing_context import may_repeat
from agent.logic.serving.error_responses import OK
from agent.logic.serving.outlier_detection import WARM_UP_S

TRIALS_MAX: Final = 16
"""Copies that are under way at once; each keeps a body in memory."""

_Run = Callable[[InferenceRequest], Awaitable[None]]


class HealthProbes:
    """Sends the copies that ``serving.outlier_detection`` asks for."""

    def __init__(self, state: SiteState, forwarding: Forwarding, run_here: _Run) -> None:
        self._state = state
        self._forwarding = forwarding
        self._run_here = run_here
        self._tasks: set[asyncio.Task[None]] = set()

    def offer(self, request: InferenceRequest, log: AttemptLog, last: InferenceResponse) -> None:
        """Take a request that has just ended with this answer."""
        state = self._state
        attempts = [attempt.health for attempt in log.attempts if attempt.health is not None]
        if last.status != OK or last.is_failure or not attempts:
            return
        # The answer to a model's call may have overwritten the body.
        if request.is_call or not may_repeat(request) or state.shutdown.is_begun:
            return
        now_s = monotonic_s()
        asked = {attempt.host for attempt in attempts}
        detection = state.health.detection
        due = [host for host in detection.due(now_s, is_stream=request.is_stream) if host not in asked]
        cold = detection.cold_hosts(attempts, now_s) if request.model.kind.passes_through else []
        for host in (*cold, *due):
            site, key = host
            if key != request.model.key or len(self._tasks) >= TRIALS_MAX:
                continue
            if (run := self._way_to(site, request)) is None:
                continue
            allowed_s = detection.start_copy(host, now_s - attempts[-1].begun_at, now_s)
            if host in cold:
                allowed_s = WARM_UP_S
            copy = replace(
                request,
                body=bytes(request.body),
                deadline=now_s + min(allowed_s, state.limits.deadline_max_s),
                text_until=now_s + allowed_s if request.text_until or host in cold else 0.0,
                is_own=False,  # the original is the sample for a data set that collects
            )
            state.metrics.routing["trial copy"] += 1
            task = asyncio.create_task(_drop_answer(run, copy, allowed_s))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def _way_to(self, site: SiteId, request: InferenceRequest) -> _Run | None:
        state = self._state
        if site == state.view.site:
            return None if state.eligibility(request.routing).removed else self._run_here
        candidate = state.router.eligible_site(request.routing, site)
        if candidate is None or candidate.remote is None or candidate.remote.is_metered:
            return None
        return partial(self._forwarding.send_copy, candidate)


async def _drop_answer(run: _Run, copy: InferenceRequest, allowed_s: float) -> None:
    with suppress(AtollError, TimeoutError):  # its outcome is recorded
        async with asyncio.timeout(allowed_s):
            await run(copy)
