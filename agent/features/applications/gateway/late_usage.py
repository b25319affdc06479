"""Bills the work of ``stopped_work`` after its request has ended, and exchanges it with other sites."""

import asyncio
from collections import deque
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Final

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import link_limit_s
from agent.gateway.core.inference_dataclasses import InferenceRequest, Run
from agent.gateway.core.outcome_reports import OUTCOME_HEADER, read_report
from agent.gateway.core.peer_calls import ID_HEADER, STOPPED_PATH, TENANT_HEADER, PeerClient
from agent.gateway.core.request_outcomes import NO_USAGE, RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.stopped_work import (
    STOPPING_S_MAX,
    UNKNOWN,
    UNWINDING_S,
    SpentUsage,
    StoppedAttempt,
    add_up,
    wait_for_run,
)
from agent.gateway.core.stopped_work_observer import StoppedWorkObserver
from agent.logic.serving.called_models import subtract_calls
from agent.logic.serving.fair_queue import QueueTurn
from agent.wire.gateway_control_messages import RemoteSite

REQUESTS_MAX: Final = 4096
"""Requests that wait for their figures, and those whose figures wait for another site: twice a site's streams."""
SAME_ID_MAX: Final = 64
"""Clients choose the ids of requests, and may repeat them."""
ARRIVAL_PAUSES_S: Final = (UNWINDING_S, 0.2, 1.0)
"""Another site's question may overtake the closing of its request's connection."""
ASKING_S_MAX: Final = STOPPING_S_MAX + 5.0
TOGETHER_S: Final = 0.5
"""An attempt that was cancelled longer before its request's end has lost against another attempt."""

_Key = tuple[SiteId, str, str]
"""The site that has forwarded a request, the tenant, and the request's id."""


class LateUsage(StoppedWorkObserver):
    """The requests that have just ended before their models did: the client has left, or the deadline has passed."""

    def __init__(self, state: SiteState, peers: PeerClient) -> None:
        super().__init__(state, peers)
        self._billing: set[asyncio.Task[SpentUsage]] = set()
        self._kept: dict[_Key, deque[list[StoppedAttempt]]] = {}

    def note_run(self, run: Run, outcome: RequestOutcome, turn: QueueTurn) -> None:
        """Note a run that was cancelled or has timed out."""
        state, request = self._state, run.request
        links = [*state.workers.values(), *(process.link for process in state.code.processes.values())]
        end = next((link.watch_end(turn) for link in links if link.holds(turn)), None)
        ask = partial(wait_for_run, end, outcome.ran, run.called)
        run.stopped_attempts.append(StoppedAttempt(request.id, request.model.name, state.view.name, monotonic_s(), ask))

    def note_forward(self, request: InferenceRequest, receiver: SiteId, whole: RequestOutcome) -> None:
        """Note a forward that was cancelled or has timed out after it had left."""
        if (remote := self._state.remote(receiver)) is not None:
            ask = partial(self._ask_site, remote, {ID_HEADER: request.id, TENANT_HEADER: request.tenant})
            stopped = StoppedAttempt(request.id, request.model.name, remote.name, monotonic_s(), ask)
            whole.stopped_attempts.append(stopped)

    def note_call(self, request: InferenceRequest, outcome: RequestOutcome) -> None:
        """Note a call of another model that was cancelled. If it has had tokens, its caller knows them."""
        if request.cause is not None and outcome.usage == NO_USAGE:
            model = request.cause.request.model.name
            calls = (replace(attempt, model=model, called_model=attempt.model) for attempt in outcome.stopped_attempts)
            request.cause.stopped_attempts.extend(calls)

    def keep(self, sender: SiteId, tenant: str, request_id: str, outcome: RequestOutcome) -> None:
        """Keep the attempts at a request for the site that has forwarded it, and has not waited for its end."""
        self._kept.setdefault((sender, tenant, request_id), deque(maxlen=SAME_ID_MAX)).append(outcome.stopped_attempts)
        if len(self._kept) > REQUESTS_MAX:
            del self._kept[next(iter(self._kept))]

    async def hand_over(self, sender: SiteId, tenant: str, request_id: str) -> SpentUsage:
        """Return what was done for a request of that site, only once."""
        for pause_s in ARRIVAL_PAUSES_S:
            await asyncio.sleep(pause_s)
            if kept := self._kept.get((sender, tenant, request_id)):
                return await add_up(kept.pop())
        return UNKNOWN

    def bill(self, outcome: RequestOutcome) -> None:
        """Add to usage and limits later what ``outcome`` lacks. Call it before that is counted."""
        model = outcome.model
        if model is None:
            return
        if outcome.has_begun and model.kind.takes_text:  # each piece has brought its figures
            if _limits_concurrency(outcome) and len(self._billing) < REQUESTS_MAX:
                self._await_end(outcome, model.name)
            return
        if not (outcome.has_begun or outcome.has_parts):  # keepalives also come while a server hangs
            outcome.compute_us = 0
        if outcome.stopped_attempts and not outcome.site:
            outcome.site = outcome.stopped_attempts[0].site
        now = wall_s()
        if len(self._billing) >= REQUESTS_MAX:
            self._count(outcome, UNKNOWN, now)
            return

        def count(task: asyncio.Task[SpentUsage]) -> None:
            self._state.usage.under_way -= outcome.is_awaited
            self._count(outcome, UNKNOWN if task.cancelled() else task.result(), now)

        self._state.usage.under_way += outcome.is_awaited
        self._await_end(outcome, model.name).add_done_callback(count)

    def _await_end(self, outcome: RequestOutcome, model: str) -> asyncio.Task[SpentUsage]:
        """Keep the request's place until its model has stopped, or a client that hangs up could start any number."""
        task = asyncio.create_task(_add_up_last(outcome.stopped_attempts, model, monotonic_s()))
        self._billing.add(task)
        task.add_done_callback(self._billing.remove)
        if _limits_concurrency(outcome):
            limits = self._state.application_limits
            limits.take_place(outcome.account)
            task.add_done_callback(lambda _: limits.free_place(outcome.account))
        return task

    def _count(self, outcome: RequestOutcome, spent: SpentUsage, now: float) -> None:
        usage = NO_USAGE.plus(spent.ran)
        compute_us = spent.ran.compute_us
        if not outcome.has_parts:
            usage = usage.minus(outcome.usage)
            compute_us = max(0, compute_us - outcome.compute_us)
        called = subtract_calls(spent.ran.called, outcome.called)
        rest = replace(outcome, usage=usage, compute_us=compute_us, called=called)
        is_unmeasured = spent.is_partial and not outcome.is_unmeasured
        self._state.usage.note(rest, now, requests=0, is_unmeasured=is_unmeasured)
        if tokens := usage.prompt_tokens + usage.answer_tokens:
            self._state.metrics.of_application(outcome.application).add_tokens(usage)
            self._state.application_limits.charge(outcome.account, tokens)

    async def _ask_site(self, remote: RemoteSite, headers: dict[str, str]) -> SpentUsage:
        deadline = monotonic_s() + link_limit_s(ASKING_S_MAX, remote.link_s)
        try:
            answer = await self._peers.call(
                remote, "POST", STOPPED_PATH, headers=headers, body=b"", deadline=deadline, is_long=True
            )
        except AtollError:
            return UNKNOWN
        return SpentUsage(read_report(answer.headers.get(OUTCOME_HEADER)), is_partial=answer.status != HTTPStatus.OK)


def _limits_concurrency(outcome: RequestOutcome) -> bool:
    return outcome.permit is not None and outcome.permit.limits_concurrency


async def _add_up_last(attempts: list[StoppedAttempt], model: str, left_s: float) -> SpentUsage:
    await asyncio.sleep(UNWINDING_S)
    since_s = left_s - TOGETHER_S
    last = [attempt for attempt in attempts if attempt.stopped_s >= since_s]
    of_model = [attempt for attempt in last if attempt.model == model]
    if last and not of_model:  # another model's tokens must not be billed as this one's
        return UNKNOWN
    return await add_up(of_model)
