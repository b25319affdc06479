"""Gives a request to this site's stand-in (``site.models.stand_ins``) if the sites with the default version fail.

Every route uses ``try_versions``, which also waits for a model without a copy (``cold_start``). A caller never gets
parts of the answers of two versions.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from http import HTTPStatus
from typing import TypeVar

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.foundation.read_only_dataclass import copy_with
from agent.foundation.state_machine_interface import NEVER
from agent.gateway.core.inference_dataclasses import InferenceRequest, extended_deadline
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.cold_start import with_copy
from agent.gateway.requests.replaced_version import find_successor
from agent.routing.site_eligibility import RoutingRequest
from agent.serving.error_responses import DeadlineExceeded, KeyReused, deadline_exceeded

STAND_IN_SHARE = 0.25
"""At least this share of a request's time is kept for the stand-in, in case the link to the new version is dead."""
LOOK_S = 0.1
WAITING_MAX = 256
"""Requests that wait for a stand-in to load; more would take the connections that other models need."""

_Response = TypeVar("_Response")


async def try_versions(
    state: SiteState, request: InferenceRequest, attempt: Callable[[InferenceRequest], Awaitable[_Response]]
) -> _Response:
    """Call ``attempt``, and again for the stand-in or the next version if that fails; ``request.model`` is that then.

    Versions may differ in their kind, inputs and classes, so ``attempt`` must include all that depends on those.
    """
    model = request.routing.model
    has_stand_in = request.is_default and model.name in state.view.stand_ins
    if has_stand_in and state.eligibility(request.routing).removed:
        return await _try_with_stand_in(state, request, attempt)
    unchanged = None
    if request.is_default and not (request.may_be_repeated or model.key in state.view.local):
        request.may_be_repeated = True
        unchanged = copy_with(request)  # an attempt may convert the body for its version
    try:
        return await (with_copy(state, request, attempt) if model.follows_demand else attempt(request))
    except AtollError as error:
        if unchanged is None or (routing := await find_successor(state, request, error)) is None:
            raise
    request.routing = unchanged.routing = routing
    return await try_versions(state, unchanged, attempt)


async def _try_with_stand_in(
    state: SiteState, request: InferenceRequest, attempt: Callable[[InferenceRequest], Awaitable[_Response]]
) -> _Response:
    fallback = _Fallback(state, request)
    may_repeat = request.idempotency_key is None
    first = replace(request, is_default=False, on_answer=fallback.note_answer)
    try:
        response = await (fallback.watch(attempt(first)) if may_repeat else attempt(first))
    except (Unreachable, Busy, DeadlineExceeded, KeyReused) as error:  # the stand-in may have answered this key before
        if (isinstance(error, DeadlineExceeded) and not may_repeat) or not await fallback.switch(first.text_until):
            raise
    else:
        is_late = getattr(response, "status", None) == HTTPStatus.GATEWAY_TIMEOUT
        if not (is_late and may_repeat and await fallback.switch(first.text_until)):
            return response
    return await attempt(replace(request, is_default=False))


class _Fallback:
    """Decides when one request changes to the stand-in."""

    def __init__(self, state: SiteState, request: InferenceRequest) -> None:
        self._state = state
        self._request = request
        self._has_answered = self._is_given_up = False
        self._timer: asyncio.TimerHandle | None = None

    def note_answer(self) -> None:
        """The default version has begun to answer, so it gets all the time that is left."""
        if self._is_given_up:  # the cancellation is on its way, so no byte may reach the caller
            raise deadline_exceeded()
        self._has_answered = True

    async def watch(self, attempt: Awaitable[_Response]) -> _Response:
        """Await the default version, but raise ``DeadlineExceeded`` if the stand-in should take over."""
        view = self._state.view
        request = self._request
        left_s = request.deadline - monotonic_s()
        kept_s = max(STAND_IN_SHARE * left_s, 2 * view.local[view.stand_ins[request.model.name]].service_us / 1e6)
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._look(limit, request.deadline - kept_s if kept_s <= left_s / 2 else NEVER)
                return await attempt
        except TimeoutError:
            if not limit.expired():
                raise
            raise deadline_exceeded() from None
        finally:
            if self._timer is not None:
                self._timer.cancel()

    def _look(self, limit: asyncio.Timeout, give_up_at: float) -> None:
        """End the wait for the default version if the stand-in should take over; otherwise look again soon."""
        if self._has_answered:
            return
        router = self._state.router
        routing = self._request.routing
        now_s = monotonic_s()
        is_late = now_s >= give_up_at
        loop = asyncio.get_running_loop()
        if self._ready() is None or (not is_late and router.with_stand_in(routing, now_s) is routing):
            pause_s = LOOK_S
            if not is_late:
                pause_s = min(LOOK_S, give_up_at - now_s + 0.001)
            self._timer = loop.call_later(pause_s, self._look, limit, give_up_at)
            return
        if is_late:
            self._report_silent_site(now_s)
        self._is_given_up = True
        limit.reschedule(loop.time())

    def _report_silent_site(self, now_s: float) -> None:
        """A health check of the router's first choice spares further requests the wait."""
        router = self._state.router
        candidates = router.candidates(self._request.routing, {}, now_s)
        if not candidates:
            return
        first_choice = candidates[0][0]
        if first_choice.remote:
            router.checks.connect_failed(first_choice.remote, now_s)

    async def switch(self, text_until: float) -> bool:
        """Make it a request for the stand-in, once that is loaded; False if it cannot answer."""
        state = self._state
        request = self._request
        if self._has_answered:  # the stand-in begins anew
            request.deadline = extended_deadline(request.deadline, text_until, monotonic_s())
        while (routing := self._ready()) is None:
            is_full = state.waiting_for_stand_ins >= WAITING_MAX
            if is_full or not self._is_loading() or monotonic_s() + LOOK_S >= request.deadline:
                return False
            state.waiting_for_stand_ins += 1
            try:
                await asyncio.sleep(LOOK_S)
            finally:
                state.waiting_for_stand_ins -= 1
        request.routing = routing
        return True

    def _ready(self) -> RoutingRequest | None:
        """Return the routing to the stand-in, if that may and can answer now."""
        routing = self._request.routing
        stand_in = self._state.view.stand_in(routing.model.name)
        if stand_in is None or (routing.stays_here and stand_in.kind.needs_upstream):
            return None
        routing = replace(routing, model=stand_in)
        return None if self._state.eligibility(routing).removed else routing

    def _is_loading(self) -> bool:
        state = self._state
        model = state.local(state.view.stand_ins.get(self._request.model.name, b""))
        if model is None or state.shutdown.is_begun:
            return False
        return model.is_about_to_be_ready or model.awaits_code or (model.is_ready and not state.is_up(model.key))
