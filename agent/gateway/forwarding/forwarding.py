"""Forwards requests to other sites: chooses the site, retries elsewhere, and stops when the deadline passes.

Inference is idempotent, so a request may be sent to a second site: after a failure, within the retry budget,
and while the first site is late, within the hedge budget (Dean and Barroso 2013, "The tail at scale"). The
budgets keep retries from adding to an overload. Retries cost no budget if the first site has done no work:
it could not be reached, refused the request, or membership has declared it dead. Nor do they if its model has failed,
which is no overload, and soon sets the model aside there (``serving.outlier_detection``).

Only sites that the request's labels allow are candidates, and the audit entry is on disk before the first byte
leaves for any of them. The deadline is never extended.
"""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from aiohttp.hdrs import ACCEPT, RETRY_AFTER

from agent.drivers.mesh.unreachable_reason import NotConnected
from agent.drivers.network.connection_pool import PooledConnection
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import link_limit_s
from agent.foundation.state_machine_interface import NEVER
from agent.gateway.core import forwarded_answer_framing
from agent.gateway.core.code_worker_pool import CodeEnded
from agent.gateway.core.dead_peer_cancellation import PeerGone, PeerMoved
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, extended_deadline
from agent.gateway.core.load_reports import note_load, note_run
from agent.gateway.core.peer_calls import (
    DEPTH_HEADER,
    FAILED_HEADER,
    HOPS_HEADER,
    ID_HEADER,
    IMPATIENT_HEADER,
    LOST_HEADER,
    MODEL_BUSY_HEADER,
    PRIORITY_HEADER,
    RESIDENCY_HEADER,
    SERVED_BY_HEADER,
    TENANT_HEADER,
    THROTTLED_HEADER,
    CertificateExpired,
    NoFreeConnection,
    PeerClient,
    PeerResponse,
)
from agent.gateway.core.request_outcomes import Declined
from agent.gateway.core.request_recorder import Audited, RequestRecorder
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding import failover
from agent.gateway.forwarding.forwarded_answers import ForwardedAnswers, response_of
from agent.gateway.forwarding.unreported_answers import UnreportedAnswers
from agent.routing.policy_residency_labels import forwarded_label
from agent.routing.retry_budget import Budget
from agent.routing.score import Prediction, predict
from agent.routing.site_eligibility import THROTTLED_S, Eligibility, RoutingRequest, evaluate_local
from agent.routing.site_selection import expected, is_text_better_away
from agent.serving.error_responses import (
    OK,
    UNAVAILABLE,
    DeadlineExceeded,
    RequestLost,
    deadline_exceeded,
    error_message,
)
from agent.serving.fair_queue import Priority
from agent.serving.request import HEADER_NAME
from agent.serving.run_times import size_class
from agent.serving.token_authentication import LOCAL
from agent.serving.trace_context import Trace
from agent.wire.gateway_control_messages import RemoteSite
from agent.wire.residency_matching import spelled_for

ATTEMPTS_MAX = 3
"""Sites that may work on one request; more would only add load to an overloaded cluster."""
SITES_MAX = 12
"""Sites tried for one request, including those that could not be reached."""
TRY_ELSEWHERE = frozenset({403, 404, 429, 502, 503})
"""Statuses of a site that may not answer, has lost the model or has no room."""
RETRY_SHARE, RETRIES_SAVED_MAX = 0.2, 10.0
"""Retries per request, and how many may be saved up; Finagle's defaults."""
HEDGE_SHARE, HEDGES_SAVED_MAX = 0.05, 5.0
RETRY_DIGITS_MAX = 6
BUSY = frozenset({429, 503})
NOTHING_RAN = frozenset({403, 404})
HELD_MAX = 256
"""Requests that wait for a restarting site; more would take the connections that other models need."""
HELD_LOOK_S = 0.25
METADATA_TIMEOUT_S = 5.0
TRIALS_MAX = 4
"""Trial copies (``routing.remote_run_times``) that are under way at once; each keeps a body in memory."""

Send = Callable[[RoutingRequest, Eligibility], Awaitable[InferenceResponse]]


class ForwardDeclined(Declined):
    """The other site answered that it does not take the request."""

    def __init__(self, name: str, response: InferenceResponse) -> None:
        """``name``: the site's name."""
        why = error_message(response.body)[:300]
        super().__init__(f"site {name} did not take the request", why=why, response=response)
        self.status = response.status


class ForwardFailed(ForwardDeclined):
    """The other site's model answered with an error, which the client gets unless a further site does better."""

    def __init__(self, name: str, response: InferenceResponse) -> None:
        super().__init__(name, response)
        self.response = replace(response, is_last=True)


class _AuditGate:
    """Keeps a request here until its audit entry is on disk, and notes when it leaves."""

    def __init__(self, audited: Audited | None, on_open: Callable[[float], None], *, may_be_relayed: bool) -> None:
        """``on_open`` is called with the monotonic time.

        ``may_be_relayed``: the entry names the relay, so it must wait for the connection. Else it is begun at once.
        """
        self._audited, self._on_open, self._may_be_relayed = audited, on_open, may_be_relayed
        self.opened_at: float | None = None
        """Monotonic seconds; None while the request is here."""
        if audited is not None and not may_be_relayed:
            audited(None)

    async def await_entry(self, connection: PooledConnection | None) -> None:
        """See ``connection_pool.BEFORE_SENDING``; called again if a stale connection has to be replaced."""
        if self._audited is not None and (connection is not None or not self._may_be_relayed):
            # without the shield, it would be cancelled with the request, and its outcome not recorded
            await asyncio.shield(self._audited(None if connection is None else connection.relay))
        if self.opened_at is None:
            self.opened_at = monotonic_s()
            self._on_open(self.opened_at)


class Forwarding:
    """Sends requests to other sites."""

    def __init__(self, state: SiteState, peers: PeerClient, recorder: RequestRecorder) -> None:
        self._state = state
        self._peers = peers
        self._recorder = recorder
        self._site_latency = state.site_latency
        self._retries = Budget(RETRY_SHARE, RETRIES_SAVED_MAX, RETRIES_SAVED_MAX)
        self._under_way = Counter[tuple[SiteId, bytes]]()
        """Unanswered requests by site and model."""
        self._hedges = Budget(HEDGE_SHARE, HEDGES_SAVED_MAX, HEDGES_SAVED_MAX)
        self._held = 0
        self._trials: set[asyncio.Task[None]] = set()

    def candidates(
        self, routing: RoutingRequest, size: int | None = None, request: InferenceRequest | None = None
    ) -> list[tuple[Eligibility, Prediction]]:
        """The best few other sites that may answer, the best first; ``size``: the request's size class."""
        application = None if request is None else request.application
        is_retry = request is not None and bool(request.attempts)
        under_way = self._peers.under_way
        return self._state.router.candidates(routing, under_way, monotonic_s(), size, application, is_retry=is_retry)

    def is_set_aside_here(self, request: InferenceRequest) -> bool:
        """Whether the model fails at this site, and another site should therefore get the request."""
        state = self._state
        if not state.health.detection.troubled or request.routing.hops:  # the first site judges this one itself
            return False
        key = request.model.key
        if (model := state.local(key)) is not None and model.is_counted:
            return False  # its rollout must see the failures
        rest_s = partial(self._site_latency.rest_s, now_s=monotonic_s(), key=key, application=request.application)
        if not rest_s(state.view.site):
            return False
        return any(not rest_s(site.site) for site, _ in self.candidates(request.routing, request=request))

    def is_better(
        self, routing: RoutingRequest, local: Eligibility, size: int = 0, request: InferenceRequest | None = None
    ) -> bool:
        """Whether another site would answer clearly sooner than this one, which could answer itself."""
        key, state = routing.model.key, self._state
        if routing.hops or routing.stays_here or not state.router.is_served_elsewhere(key):
            return False
        if state.view.is_draining:  # any site is better then, unless it is failing or its link costs money
            return any(
                site.remote
                and not site.remote.is_metered
                and self._site_latency.is_trusted(site.site, monotonic_s(), key)
                for site, _ in self.candidates(routing)[:1]
            )
        pool = state.code.pools.get(key) if routing.model.kind.passes_through else None
        if pool is not None and pool.awaits_measurement:
            # A model server's speed is only assumed, and would stay so if its requests went elsewhere.
            return False
        local, wait_ms = self._times_here(routing, local, size)
        home = predict(local, local_wait_ms=wait_ms, in_flight=0)
        is_text, best = routing.text is not None, None
        if not is_text and self._site_latency.stays_home(key, home.total_ms):
            return False
        if wait_ms and not is_text and (times := state.queue(key)[0].run_times.get(key)) is not None:
            # This site's times show how those of sites that have not answered yet grow with size.
            state.router.run_times_reported(local.site, key, times.report, 1, monotonic_s())
        # Generating a text may take long, so forwarding can pay even if this site is idle.
        if (wait_ms or is_text) and (found := self.candidates(routing, size, request)):
            candidate, _ = found[0]
            if self._may_take_extra(candidate, routing, request):
                best = found[0]
        if is_text:
            is_away = best is not None and is_text_better_away((local, home), best)
        else:
            best_ms = None if best is None else best[1].total_ms
            is_away = self._site_latency.is_better_away(key, home.total_ms, best_ms)
        state.metrics.routing["away"] += is_away
        return is_away

    def _times_here(self, routing: RoutingRequest, local: Eligibility, size: int) -> tuple[Eligibility, float]:
        """Return this site with its run time for the request, and the wait here in milliseconds."""
        key, state = routing.model.key, self._state
        admission, runners = state.queue(key)
        wait_ms = admission.wait_s(runners) * 1000
        if (service_us := state.text_us(routing)) is not None:
            local = replace(local, service_us=service_us, wait_us=0)
        elif wait_ms:
            local = local.with_times(admission.service_us(key, size), 0, 0.0)
            if 0 < admission.in_flight < runners:  # a long request on another runner is no reason to leave
                wait_ms = min(wait_ms, local.service_us / 1000)
        return local, wait_ms

    async def run(self, request: InferenceRequest) -> InferenceResponse:
        """Have another site answer the request.

        Raises:
            AtollError: no other site may answer, or none did; the last failure.
        """
        outcome = await self.try_sites(
            request.routing,
            request.deadline,
            partial(self._forward, request),
            may_hedge=request.idempotency_key is None,
            size=size_class(len(request.body), request.header),
            request=request,
        )
        if isinstance(outcome, InferenceResponse):
            return outcome
        raise outcome or self._no_site_error(request.routing)

    async def stream(self, request: InferenceRequest) -> AsyncGenerator[InferenceResponse, None]:
        """Have another site answer the request, and yield its answers, one or several.

        If a site fails before its first answer, or before the last if the caller wants no other, another one takes
        over.

        Raises:
            AtollError: as ``run``; ``RequestLost`` if the site fails after some answers.
        """
        begun: list[tuple[InferenceResponse | None, ForwardedAnswers]] = []

        async def send(routing: RoutingRequest, candidate: Eligibility) -> InferenceResponse:
            assert candidate.remote is not None
            asked = request
            if request.wants_last_only:  # a site that takes over begins anew
                until = extended_deadline(request.deadline, request.text_until, monotonic_s())
                asked = replace(request, deadline=until)
            answers = ForwardedAnswers(
                candidate.remote, wants_last_only=request.wants_last_only, on_answer=request.on_answer
            )
            answers.start(self._forward(asked, routing, candidate, answers))
            first = None
            try:
                first = await answers.next()
            finally:
                begun.append((first, answers))
                if first is None:
                    await answers.close()
            return first

        try:
            deadline = request.deadline
            if request.wants_last_only:
                deadline = max(deadline, request.text_until)
            answer = await self.try_sites(request.routing, deadline, send, request=request)
            if not isinstance(answer, InferenceResponse):
                raise answer or self._no_site_error(request.routing)
            if answer.is_last:
                yield answer
                return
            (answers,) = (answers for first, answers in begun if first is answer)
            for other in [one for _, one in begun if one is not answers]:
                await other.close()
            yield answer
            while not answer.is_last:
                answer = await answers.next()
                yield answer
        finally:
            for _, one in begun:
                await one.close()

    async def send_copy(self, candidate: Eligibility, request: InferenceRequest) -> None:
        """Have one site run a request, and drop its answers; errors as for ``run``."""
        assert candidate.remote is not None
        answers = None
        if request.is_stream or request.wants_last_only:
            answers = ForwardedAnswers(candidate.remote, wants_last_only=True)
        await self._forward(request, request.routing, candidate, answers)

    async def fetch(self, routing: RoutingRequest, path: str, request_id: str, deadline: float) -> tuple[int, bytes]:
        """Get a model's metadata from the best site that serves it; status and body.

        A site that is silent for ``METADATA_TIMEOUT_S`` is passed over, as one that cannot be reached.

        Raises:
            AtollError: as ``run``.
        """
        failure: AtollError | None = None
        key = routing.model.key
        headers = {ID_HEADER: request_id, HOPS_HEADER: str(routing.hops + 1)}
        for candidate, _ in self.candidates(routing)[:ATTEMPTS_MAX]:
            link_s = 0.0 if candidate.remote is None else candidate.remote.link_s
            until = min(deadline, monotonic_s() + link_limit_s(METADATA_TIMEOUT_S, link_s))
            try:
                answer = await self.call(candidate, key, "GET", path, headers=headers, body=None, deadline=until)
            except Unreachable as error:
                failure = error
            except DeadlineExceeded as error:
                if until == deadline:
                    raise
                failure = Unreachable(error.what) if routing.model.follows_demand else error  # it may get a new copy
            else:
                return answer.status, answer.body
        raise failure or self._no_site_error(routing)

    async def try_sites(
        self,
        routing: RoutingRequest,
        deadline: float,
        send: Send,
        *,
        may_hedge: bool = True,
        size: int | None = None,
        request: InferenceRequest | None = None,
    ) -> InferenceResponse | AtollError | None:
        """Send the request to one site after the other until one answers; wait if the only one is restarting.

        Args:
            routing: the request's model and labels.
            deadline: monotonic seconds.
            send: sends the request to one site.
            may_hedge: a second site may get the request while the first may still answer.
            size: the size class of a request that has a single answer.
            request: what ``send`` sends; with it, a model's errors and hangs lead to another site too.

        Returns:
            The first good response, else the last failure; None if no other site may answer.

        Raises:
            AtollError: a failure that would occur at every site.
        """
        self._retries.deposit()
        self._hedges.deposit()
        while True:
            outcome = await self._try_each(routing, deadline, send, size, request, may_hedge=may_hedge)
            # Two restarting sites must not hold requests for each other: neither stops before its requests end.
            if (
                outcome is None
                and self._state.shutdown.is_begun
                and (last := self._state.router.stopping_server(routing))
            ):
                outcome = await self._attempt(routing, last, send)
            if isinstance(outcome, InferenceResponse) or not self._may_hold(routing, deadline, outcome):
                return outcome
            self._held += 1
            try:
                await asyncio.sleep(HELD_LOOK_S)
            finally:
                self._held -= 1

    def _may_hold(self, routing: RoutingRequest, deadline: float, failure: AtollError | None) -> bool:
        """Whether the request should wait, because nobody can answer it until a site has restarted."""
        state, now_s = self._state, monotonic_s()
        # The first site of a request knows best where else it can go.
        if routing.hops or self._held >= HELD_MAX or now_s + 2 * HELD_LOOK_S >= deadline:
            return False
        is_rejoining = now_s < state.rejoins_until and isinstance(failure or self._no_site_error(routing), Unreachable)
        if not (is_rejoining or state.router.expects_server(routing, now_s)):
            return False
        if not evaluate_local(state.view, routing, is_worker_up=state.is_up(routing.model.key)).removed:
            return False
        if failure is None or isinstance(failure, ForwardDeclined | NoFreeConnection):
            return not state.router.can_answer(routing, now_s)
        # A request with an idempotency key does not come here if it may have run.
        return not _may_have_run(failure) or self._retries.withdraw()

    async def _try_each(
        self,
        routing: RoutingRequest,
        deadline: float,
        send: Send,
        size: int | None,
        request: InferenceRequest | None,
        *,
        may_hedge: bool,
    ) -> InferenceResponse | AtollError | None:
        failure: AtollError | None = None
        tried: list[Eligibility] = []
        model_error: InferenceResponse | None = None
        attempts = [] if request is None else request.attempts
        worked = int(bool(attempts and attempts[-1].failure))
        excluded = routing.excluded
        while worked < ATTEMPTS_MAX and len(tried) < SITES_MAX:
            if tried:
                routing = replace(routing, excluded=excluded | {one.site for one in tried})
            found = [candidate for candidate, _ in self.candidates(routing, size, request)]
            if not found:
                break
            if monotonic_s() >= deadline:
                raise deadline_exceeded()
            has_failed = bool(attempts and attempts[-1].failure)
            if failure is not None and _may_have_run(failure) and not (has_failed or self._retries.withdraw()):
                self._state.metrics.routing["retry refused"] += 1
                break
            self._state.metrics.routing["retried"] += has_failed or failure is not None
            self._state.router.forwarding(routing, found, monotonic_s())
            if may_hedge and len(found) > 1:
                if size is not None and not tried:
                    self._start_trial(routing, size, found[0], send, request)
                outcome = await self._race(routing, found, tried, send, request)
            else:  # nobody else can get the request meanwhile
                tried.append(found[0])
                outcome = await self._attempt(routing, found[0], send, request)
            if not isinstance(outcome, AtollError):
                return outcome
            failure = outcome
            worked += _may_have_run(failure)
            if isinstance(failure, ForwardFailed):
                model_error = model_error or failure.response
        return model_error or failure

    async def _race(
        self,
        routing: RoutingRequest,
        found: list[Eligibility],
        tried: list[Eligibility],
        send: Send,
        request: InferenceRequest | None,
    ) -> InferenceResponse | AtollError:
        """Return the first good response of the best site and the next ones, and cancel the others.

        The next site gets the request too if the first is late and the hedge budget allows it, and whenever a
        site that has the request is suspected to be dead or seems to hang.
        """
        following = deque(found)
        running: set[asyncio.Future[InferenceResponse | AtollError]] = set()
        suspicions: set[asyncio.Future[Any]] = set()
        outcome: InferenceResponse | AtollError | None = None

        def begin() -> asyncio.Future[InferenceResponse | AtollError]:
            candidate = following.popleft()
            tried.append(candidate)
            task = asyncio.ensure_future(self._attempt(routing, candidate, send, request))
            running.add(task)
            suspicions.add(self._state.peer_failures.suspicion(candidate.site))
            return task

        # Generating a text may take long, and twice as long if other sites generate it too.
        hedge_at = NEVER if routing.text else monotonic_s() + self._hedge_delay_s(routing, found[0])
        first = latest = begin()
        try:
            while running:
                hedge_in_s = hedge_at - monotonic_s()
                done, _ = await asyncio.wait(
                    running | suspicions, timeout=min(hedge_in_s, failover.LOOK_S), return_when=asyncio.FIRST_COMPLETED
                )
                for task in running & done:
                    running.discard(task)
                    outcome = task.result()
                    if not isinstance(outcome, AtollError):
                        self._state.metrics.routing["hedge won"] += task is not first
                        if running and task is latest and request is not None and outcome.status == OK:
                            self._state.health.overtake(request)
                        return outcome
                is_silent = not suspicions.isdisjoint(done)
                suspicions -= done
                is_late = not done and hedge_in_s <= failover.LOOK_S
                if done or is_late:
                    hedge_at = NEVER
                has_next = running and following and len(tried) < SITES_MAX
                if has_next and self._needs_next(
                    routing, request, following[0], tried, is_silent=is_silent, is_late=is_late
                ):
                    latest = begin()
        finally:
            for task in running:
                task.cancel()
            if running:
                await asyncio.gather(*running, return_exceptions=True)
        assert outcome is not None
        return outcome

    def _hedge_delay_s(self, routing: RoutingRequest, candidate: Eligibility) -> float:
        """How long to wait for a site before the next one may get the request too."""
        under_way = self._peers.under_way.get(candidate.site, 0)
        return self._site_latency.hedge_delay_ms(routing.model.key, candidate, under_way) / 1000

    def _needs_next(
        self,
        routing: RoutingRequest,
        request: InferenceRequest | None,
        following: Eligibility,
        tried: list[Eligibility],
        *,
        is_silent: bool,
        is_late: bool,
    ) -> bool:
        """Decide whether the following site gets the request too, and count that."""
        counts = self._state.metrics.routing
        if not is_silent and (len(tried) >= ATTEMPTS_MAX or not self._may_take_extra(following, routing, request)):
            return False
        if is_silent or (request and failover.may_repeat(request) and failover.take_hedge(self._state, request)):
            counts["left silent"] += 1
            return True
        if not is_late:
            return False
        is_allowed = self._hedges.withdraw()
        counts["hedged" if is_allowed else "hedge refused"] += 1
        return is_allowed

    def _may_take_extra(self, site: Eligibility, routing: RoutingRequest, request: InferenceRequest | None) -> bool:
        """Whether a site may get a request that would be answered without it."""
        assert site.remote is not None
        application = None if request is None else request.application
        rest_s = self._site_latency.rest_s(site.site, monotonic_s(), routing.model.key, application)
        return not (site.remote.pays_for_traffic or rest_s) and self._site_latency.is_trusted(site.site, monotonic_s())

    def _start_trial(
        self, routing: RoutingRequest, size: int, chosen: Eligibility, send: Send, request: InferenceRequest | None
    ) -> None:
        """Send a copy of the request to a site whose run time may be outdated, if that is due."""

        async def measure(site: Eligibility) -> None:
            with suppress(AtollError):
                if request is None:
                    await send(routing, site)
                else:  # it is none of the request's attempts
                    await self.send_copy(site, replace(request, attempts=[]))

        if len(self._trials) >= TRIALS_MAX or self._state.shutdown.is_begun:
            return
        if site := self._state.router.trial_site(routing, size, chosen, self._peers.under_way, monotonic_s()):
            self._state.metrics.routing["trial copy"] += 1
            self._trials.add(task := asyncio.create_task(measure(site)))
            task.add_done_callback(self._trials.discard)

    async def _attempt(
        self, routing: RoutingRequest, candidate: Eligibility, send: Send, request: InferenceRequest | None = None
    ) -> InferenceResponse | AtollError:
        """Send to one site, once more if it has moved; return a failure if another site might succeed."""
        try:
            try:
                response = await send(routing, candidate)
            except PeerMoved:
                remote = self._state.remote(candidate.site)
                if remote is None:
                    raise
                response = await send(routing, replace(candidate, remote=remote))
        except Unreachable as error:
            return error
        if response.status in TRY_ELSEWHERE and not response.is_call_limited:
            return ForwardDeclined(candidate.name, response)
        if request is not None and failover.is_failure(response) and failover.may_repeat(request):
            return ForwardFailed(candidate.name, response)
        return response

    async def _forward(
        self,
        request: InferenceRequest,
        routing: RoutingRequest,
        candidate: Eligibility,
        answers: ForwardedAnswers | None = None,
    ) -> InferenceResponse:
        """Write the audit entry, send the request to one site and return its response.

        ``answers`` gets all but the last, if there are several; None to accept only one.
        """
        remote = candidate.remote
        assert remote is not None
        label = forwarded_label(routing.residency, routing.bounds, self._state.view.groups)
        model = request.model
        unreported = UnreportedAnswers(request) if model.kind.takes_text else None
        try:
            with self._recorder.forward(request, remote.site, label) as forward:
                if answers is not None:
                    answers.outcome = forward.outcome
                    answers.unreported = unreported
                answer = await self.call(
                    candidate,
                    model.key,
                    "POST",
                    f"/v2/models/{model.name}/versions/{model.version}/infer",
                    headers=_headers(request, routing, remote, label, forward.outcome.trace)
                    | ({} if answers is None else {ACCEPT: forwarded_answer_framing.CONTENT_TYPE}),
                    body=bytes(request.body),  # a copy: a model's code could change the original
                    deadline=request.deadline,
                    may_repeat=request.idempotency_key is None,
                    audited=forward.written,
                    answers=answers,
                    text_until=request.text_until,
                    is_long=model.kind.streams,
                )
                response = response_of(remote, answer)
                if unreported is not None:
                    response = unreported.complete(response)
                forward.outcome.answered(response)
                forward.outcome.is_lost = LOST_HEADER in answer.headers
                forward.outcome.is_from_model = SERVED_BY_HEADER in answer.headers
        except Unreachable as error:
            if answers is not None and answers.has_begun:
                raise RequestLost(
                    f"site {remote.name} has failed in the middle of its answer", mend="ask again"
                ) from error
            if isinstance(error, NotConnected) or request.idempotency_key is None:
                raise
            raise RequestLost(
                f"site {remote.name} has not answered",
                why="it may have run the request, whose idempotency key forbids a second time",
            ) from error
        if forward.outcome.is_lost:  # the request may crash the next site's model too
            if answer.status != UNAVAILABLE:
                raise CodeEnded(error_message(answer.body))
            raise RequestLost(f"site {remote.name}: {error_message(answer.body)}")
        return response

    async def call(
        self,
        candidate: Eligibility,
        key: bytes,
        method: str,
        path: str,
        *,
        headers: Mapping[str, str],
        body: bytes | None,
        deadline: float,
        may_repeat: bool = True,
        audited: Audited | None = None,
        answers: ForwardedAnswers | None = None,
        text_until: float = 0.0,
        is_long: bool = False,
    ) -> PeerResponse:
        """Call a site as ``PeerClient.call`` does, and learn from it how fast and reliable the site is.

        ``may_repeat``: the request may run twice, so it is sent again if the site has moved.
        ``audited`` writes the audit entry; no byte leaves before it is on disk.
        ``answers`` gets all answers but the last, if there are several.
        ``text_until``: see ``InferenceRequest``.
        ``is_long``: the answer may take minutes.

        Raises:
            PeerGone: the site is dead.
            PeerMoved: it has another address.
        """
        assert candidate.remote is not None
        site_latency, site = self._site_latency, candidate.site
        checks, remote = self._state.checks, candidate.remote
        expectation = expected(candidate, self._under_way[site, key])
        # The time for a text depends on what the model writes, and says little about the site.
        is_text = candidate.wait_us is not None
        gate = _AuditGate(audited, partial(site_latency.sent, site), may_be_relayed=remote.may_be_relayed)
        self._under_way[site, key] += 1
        run_times = self._state.router.run_times.get(key)
        long_end = None if run_times is None else run_times.sent(candidate, monotonic_s())
        try:
            async with self._state.peer_failures.watch(remote, may_repeat=may_repeat):
                answer = await self._peers.call(
                    remote,
                    method,
                    path,
                    headers=headers,
                    body=body,
                    deadline=deadline,
                    may_repeat=may_repeat,
                    before_sending=gate.await_entry,
                    on_answer=None if answers is None else answers.put,
                    text_until=text_until,
                    is_long=is_long,
                )
        except (CertificateExpired, NoFreeConnection):
            raise  # this site's own certificate and limits say nothing about the other site
        except Unreachable as error:
            self._note_lost_connection(remote, error)
            raise
        except (DeadlineExceeded, asyncio.CancelledError) as error:
            if gate.opened_at is None or (answers is not None and answers.has_begun):
                raise  # the request was not sent or is being answered, so this says nothing about the site
            now_s = monotonic_s()
            if isinstance(error, DeadlineExceeded):
                checks.connect_failed(remote, now_s)
            waited_ms = 0.0 if is_text else (now_s - gate.opened_at) * 1000
            if run_times is not None:
                run_times.abandoned(candidate, waited_ms, now_s)
            site_latency.timed_out(site, key, expectation, waited_ms, now_s)
            raise
        finally:
            if run_times is not None and long_end is not None:
                run_times.ended(site, long_end)
            self._under_way[site, key] -= 1
            if not self._under_way[site, key]:
                del self._under_way[site, key]
        assert gate.opened_at is not None, "an answer to a request that was not sent"
        self._note_response(remote, key, answer)
        run_ms = note_run(self._state, candidate, key, answer)
        if answer.status == OK and method == "POST" and not (answer.is_cold or is_text):
            now_s = monotonic_s()
            site_latency.answered(site, key, expectation, (now_s - gate.opened_at) * 1000, now_s, run_ms)
        return answer

    def _note_lost_connection(self, remote: RemoteSite, error: Unreachable) -> None:
        now_s = monotonic_s()
        if isinstance(error, NotConnected):
            self._site_latency.unreachable(remote.site, now_s)
        self._state.router.connection_failed(remote, now_s)

    def _note_response(self, remote: RemoteSite, key: bytes, answer: PeerResponse) -> None:
        """Note that a site answers, and record its load and Retry-After."""
        site, now_s = remote.site, monotonic_s()
        self._state.checks.reached(remote, now_s)
        self._site_latency.reached(site)
        note_load(self._state, site, answer, self._peers.under_way.get(site, 0), key)
        if THROTTLED_HEADER in answer.headers:
            self._state.demand.note_throttled(site, now_s)
        elif MODEL_BUSY_HEADER in answer.headers:
            return
        after = answer.headers.get(RETRY_AFTER, "")
        is_busy = answer.status in BUSY and not response_of(remote, answer).is_call_limited
        if is_busy and after.isdecimal() and len(after) <= RETRY_DIGITS_MAX:
            self._site_latency.busy(site, int(after), now_s)

    def _no_site_error(self, routing: RoutingRequest) -> AtollError:
        """The error that says why the sites cannot answer."""
        state = self._state
        error = state.router.no_site_error(routing, is_worker_up=state.is_up(routing.model.key))
        if state.view.refuses_all and isinstance(error, Unreachable):
            return Busy(error.what, why=error.why, mend=error.mend, retry_after_s=THROTTLED_S)
        return error


def _may_have_run(failure: AtollError) -> bool:
    """Whether a site may have spent time on the request before it failed."""
    if isinstance(failure, ForwardDeclined):
        return failure.status not in NOTHING_RAN
    return not isinstance(failure, NotConnected | PeerGone)


def _headers(
    request: InferenceRequest, routing: RoutingRequest, remote: RemoteSite, label: tuple[str, ...], trace: Trace | None
) -> dict[str, str]:
    """Headers of a forwarded request; the ``label`` is spelled so that older receivers understand it.

    ``trace``: that of the forward.
    """
    headers = {
        ID_HEADER: request.id,
        HOPS_HEADER: str(routing.hops + 1),
        "Content-Type": "application/octet-stream" if request.header else "application/json",
    }
    if request.header is not None:
        headers[HEADER_NAME] = request.header
    if trace is not None:
        headers |= trace.headers()
    if request.priority is not Priority.NORMAL:
        headers[PRIORITY_HEADER] = str(int(request.priority))
    if not request.is_patient:
        headers[IMPATIENT_HEADER] = "true"
    if len(request.attempts) > 1 and any(attempt.is_lone_failure and attempt.is_over for attempt in request.attempts):
        headers[FAILED_HEADER] = "true"
    if request.tenant != LOCAL:
        headers[TENANT_HEADER] = request.tenant
    if request.depth:
        headers[DEPTH_HEADER] = str(request.depth)
    if label:
        headers[RESIDENCY_HEADER] = ",".join(spelled_for(label, remote.jurisdiction))
    return headers
