"""Answers an inference request: at this site, or at the best other site that may.

The order: find the model; check whether this site may answer; send the request to another site if that is
clearly faster; run it here if the queue is short; otherwise forward it; and if no other site takes it, queue it
here as long as its deadline allows. If a model fails or hangs before its answer has begun, another site gets the
request.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import replace
from functools import partial
from math import ceil

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, NotFound, Refused, Unreachable, UsageError
from agent.foundation.read_only_dataclass import copy_with
from agent.gateway.core.call_limits import CallRefusal
from agent.gateway.core.code_worker_pool import CodeWorkerPool
from agent.gateway.core.control_channel import ControlChannel
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.late_usage import LateUsage
from agent.gateway.core.peer_calls import PeerClient
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.request_recorder import RequestRecorder
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.worker_link import Reply, WorkerGone, WorkerLink
from agent.gateway.forwarding.failover import Hedge, is_failure, may_repeat
from agent.gateway.forwarding.forwarding import TRY_ELSEWHERE, Forwarding
from agent.gateway.forwarding.prefix_aware_routing import PrefixAwareRouting
from agent.gateway.requests.health_trials import HealthTrials
from agent.gateway.requests.idempotency import IdempotencyCache
from agent.gateway.requests.stand_in_fallback import try_versions
from agent.gateway.requests.tap import Tap
from agent.gateway.requests.tensor_guard import TensorGuard
from agent.routing.site_eligibility import Eligibility, RoutingRequest, resolve
from agent.serving.admission import Admission, QueueTooLong, Ticket
from agent.serving.error_responses import CALL_LIMITED, OK, UNAVAILABLE, DeadlineExceeded, RequestLost
from agent.serving.fair_queue import QueueTurn
from agent.serving.request import header_length
from agent.serving.request_endings import TOO_MANY_REQUESTS, Ending
from agent.serving.run_times import size_class

WAIT_SHARE_MAX = 0.5
"""A request without its own deadline is refused if its expected wait exceeds this share of the time allowed."""
WORKERS_LOST_MAX = 2
"""Retry on at most one other worker: the request itself may be what crashes them."""

_Answers = AsyncGenerator[InferenceResponse, None]


class InferenceHandler:
    """Answers requests by the site's own workers and by other sites."""

    def __init__(self, state: SiteState, peers: PeerClient, control: ControlChannel, tap: Tap | None = None) -> None:
        self.tap = tap or Tap()
        self.guard: TensorGuard | None = None
        """Set afterwards, because it reads metadata through ``forwarding``."""
        self._state = state
        self._idempotency = IdempotencyCache(control)
        self._texts = PrefixAwareRouting(state)
        self.late_usage = LateUsage(state, peers)
        self.recorder = RequestRecorder(state, control, self._run_copy, self.late_usage)
        self.forwarding = Forwarding(state, peers, self.recorder)
        self._trials = HealthTrials(state, self.forwarding, self._run_copy)

    async def answer(self, request: InferenceRequest) -> InferenceResponse:
        """Return the response of this site or another one.

        Raises:
            AtollError: no site may or can answer; the error's type determines the status.
        """
        if request.watch is not None:
            request.watch.check(request)
        return await try_versions(self._state, request, self._answer_once)

    async def _answer_once(self, request: InferenceRequest) -> InferenceResponse:
        if is_tapped := self.tap.wants(request):
            # The answer to a model's call may overwrite the body.
            request = replace(self._with_current_version(request)[0], body=bytes(request.body))
        if request.idempotency_key is None:
            response = await self._answer(request)
        else:
            response = await self._idempotency.answer(request, lambda: self._answer(request))
            self._state.metrics.replayed += response.is_replayed
        if is_tapped:
            self.tap.offer(request, response)
        return response

    def is_here(self, routing: RoutingRequest) -> bool:
        """Whether this site may and can answer."""
        return not self._state.eligibility(routing).removed

    async def answer_here(self, request: InferenceRequest) -> InferenceResponse:
        """As ``answer``, but never by another site; check ``is_here`` first."""
        return await self._run_here(request, is_patient=True)

    def stream(self, request: InferenceRequest) -> AsyncGenerator[InferenceResponse, None]:
        """Yield every answer of a model that gives several, and the only one of any other model.

        The last answer has ``is_last`` and may be without outputs. The model makes the next one when the caller asks
        for it. Use ``contextlib.aclosing``, so that the model stops when the caller leaves.

        Raises:
            AtollError: as ``answer``; also after some answers.
        """
        if request.watch is not None:
            return request.watch.follow(request, self._stream_any_version(request))
        if self._state.view.stand_ins or request.on_answer is not None or request.routing.model.follows_demand:
            return self._stream_any_version(request)
        return self._stream(request)

    async def _stream_any_version(self, request: InferenceRequest) -> AsyncGenerator[InferenceResponse, None]:
        begun: list[AsyncGenerator[InferenceResponse, None]] = []
        async with AsyncExitStack() as closing:

            async def begin(asked: InferenceRequest) -> InferenceResponse:
                begun.append(await closing.enter_async_context(aclosing(self._stream(asked))))
                return await anext(begun[-1])

            first = await try_versions(self._state, request, begin)
            if request.on_answer is not None:
                request.on_answer()
            yield first
            async for answer in begun[-1]:
                yield answer

    async def _stream(self, request: InferenceRequest) -> AsyncGenerator[InferenceResponse, None]:
        request, local = self._with_current_version(request)
        pool = self._state.code.pools.get(request.model.key)
        text = None
        if request.model.kind.takes_text:
            text = self._texts.read(request)
            request = copy_with(request, routing=copy_with(request.routing, text=text.length))
            local = self._state.eligibility(request.routing)
        if local.removed:
            # With an idempotency key, another site is asked for one answer.
            has_one = request.idempotency_key is not None and not request.model.kind.needs_upstream
        else:
            # Before its only answer, a model may say that it is at work.
            is_long = request.wants_last_only and request.idempotency_key is None
            has_one = pool is None or not (pool.is_stream or is_long)
        if has_one:
            yield await self.answer(request)
            return
        if request.idempotency_key is not None:
            raise takes_no_key(request.model.name)
        request.attempts = []
        request.is_stream = not request.wants_last_only
        answer, answers = await self._begin_stream(request, None if local.removed else pool, local)
        async with aclosing(answers):
            await self._check_tensors(request, answer)
            if text is not None and answer.status == OK:
                self._texts.answered(text, answer.served_by)
            while not answer.is_last:
                yield answer
                answer = await anext(answers)
            self._offer_trials(request, answer)
            yield answer

    async def _begin_stream(
        self, request: InferenceRequest, pool: CodeWorkerPool | None, local: Eligibility
    ) -> tuple[InferenceResponse, _Answers]:
        """Return the first answer, and the further ones, which the caller must close; ``pool``: None if not here."""
        if pool is None:
            return await self._begin_away(request)
        failure: tuple[InferenceResponse, _Answers] | AtollError | None = None
        here = partial(self._stream_here, request, pool, is_patient=True)
        away = partial(self.forwarding.stream, request)
        ways = self._ways(request, pool, local)
        has_failed = False
        while ways:
            is_here, way = ways.pop(0)
            hedge = here
            if is_here:
                hedge = partial(self._stream_away, request, _unmetered)
            try:
                answer, answers = await self._first_answer(request, way, hedge)
            except (Busy, Unreachable, Refused, DeadlineExceeded) as error:
                # Prefer this site's ``Busy`` to another site's error: it tells the caller more.
                failure = error if isinstance(error, Busy) and not has_failed else failure or error
                continue
            if not (_was_declined(answer) or (is_failure(answer) and self._may_fail_over(request))):
                return answer, answers
            await answers.aclose()
            failure = failure or (replace(answer, is_last=True), answers)
            if not (_was_declined(answer) or has_failed):  # only the other way is left, however long its queue is
                has_failed = True
                failure = replace(answer, is_last=True), answers
                ways = [(False, away)] if is_here else [(True, here)]
        assert failure is not None
        if isinstance(failure, AtollError):
            raise failure
        return failure

    async def _begin_away(self, request: InferenceRequest) -> tuple[InferenceResponse, _Answers]:
        """As ``_begin_stream`` without a copy here; one that arrives meanwhile answers if the other site is late."""
        answers = self.forwarding.stream(request)
        if not (request.model.follows_demand and may_repeat(request)):
            return await anext(answers), answers
        has_copy = partial(self.is_here, request.routing)
        return await self._race(request, answers, self._stream_any_kind_here(request), has_copy)

    async def _stream_any_kind_here(self, request: InferenceRequest) -> _Answers:
        """Yield the answers of this site's copy, one or several."""
        pool = self._state.code.pools.get(request.model.key)
        if pool is None or not (request.is_stream or request.wants_last_only):
            yield await self._run_here(request, is_patient=True)
            return
        async with aclosing(self._stream_here(request, pool, is_patient=True)) as answers:
            async for answer in answers:
                yield answer

    def _ways(
        self, request: InferenceRequest, pool: CodeWorkerPool, local: Eligibility
    ) -> list[tuple[bool, Callable[[], _Answers]]]:
        """Return the ways to get several answers, the best first, and whether each is this site."""
        here = partial(self._stream_here, request, pool)
        away = self.forwarding.stream
        if self.forwarding.is_set_aside_here(request):
            return [(False, partial(away, request)), (True, partial(here, is_patient=True))]
        ways: list[tuple[bool, Callable[[], _Answers]]] = [
            (True, here),
            (False, partial(self._stream_away, request, _impatient)),
        ]
        if self.forwarding.is_better(request.routing, local, size_class(len(request.body), request.header), request):
            ways.reverse()
        if request.is_patient:
            ways.append((True, partial(here, is_patient=True)))
            if self._state.router.has_metered_server(request.model.key):
                ways.append((False, partial(away, request)))
        return ways

    async def _stream_away(
        self, request: InferenceRequest, change: Callable[[InferenceRequest], InferenceRequest]
    ) -> _Answers:
        """Yield another site's answers. The request is copied only now, because most never leave."""
        async with aclosing(self.forwarding.stream(change(request))) as answers:
            async for answer in answers:
                yield answer

    async def _first_answer(
        self, request: InferenceRequest, way: Callable[[], _Answers], other_way: Callable[[], _Answers]
    ) -> tuple[InferenceResponse, _Answers]:
        """As ``_begin_stream``, by one way, or by the other if that one hangs."""
        answers = way()
        if not self._may_fail_over(request):
            return await anext(answers), answers
        return await self._race(request, answers, other_way(), lambda: True)

    async def _race(
        self, request: InferenceRequest, answers: _Answers, others: _Answers, has_others: Callable[[], bool]
    ) -> tuple[InferenceResponse, _Answers]:
        hedge = Hedge(self._state, request, partial(anext, others), has_others)
        kept = None
        try:
            answer = await hedge.race(anext(answers))
            kept = others if hedge.has_won else answers
            return answer, kept
        finally:
            for stream in (answers, others):
                if stream is not kept:
                    await stream.aclose()

    def _may_fail_over(self, request: InferenceRequest) -> bool:
        return self._state.router.is_served_elsewhere(request.routing.model.key) and may_repeat(request)

    def _offer_trials(self, request: InferenceRequest, last: InferenceResponse) -> None:
        if last.status == OK and not is_failure(last):
            self._trials.offer(request)

    async def _run_copy(self, request: InferenceRequest) -> None:
        """Run a request at this site, and drop its answers."""
        request.is_own = False  # the original is the sample
        async with aclosing(self._stream_any_kind_here(request)) as answers:
            async for _ in answers:
                pass

    async def _stream_here(
        self, request: InferenceRequest, pool: CodeWorkerPool, *, is_patient: bool = False
    ) -> AsyncGenerator[InferenceResponse, None]:
        """Yield the answers of this site's code; ``is_patient``: even if its queue is long or its process restarts."""
        self.tap.mention(request)
        header_bytes = header_length(request.header, len(request.body))
        admission, ticket = self._admit(request, is_patient=is_patient)
        measurement = self.recorder.run(request, ticket.turn)
        try:
            with measurement as outcome:
                running = pool.stream(request, header_bytes, ticket.turn, is_patient=is_patient)
                async with aclosing(running) as replies:
                    while True:
                        reply = await anext(replies)
                        answer = self._response(request, reply)
                        outcome.answered(answer)
                        self._check_size(request, answer)
                        if answer.is_last:
                            break
                        if request.routing.hops or not request.wants_last_only:
                            yield answer
                        elif request.on_answer is not None:  # another site can still take over
                            request.on_answer()
            if outcome.ending is Ending.ANSWERED:
                pool.measure(reply, ticket)
            self._state.queue_metrics.note(request.application, request.priority, reply.ran.queue_us)
        finally:
            admission.release(ticket, _run_us(measurement.outcome, ticket), monotonic_s())
        # Yield outside the blocks above: callers stop after the last answer, which would count as a cancellation there.
        yield answer

    def _with_current_version(self, request: InferenceRequest) -> tuple[InferenceRequest, Eligibility]:
        """Return the request for the current default version, if it names none, and whether this site may answer it."""
        local = self._state.eligibility(request.routing)
        if local.removed.ground == "absent" and request.is_default:
            # Another version may have become the default while the body was received.
            asked = request.routing.model
            model = resolve(self._state.view, asked.name, None)
            if model is not asked and asked not in (model, self._state.view.on_trial.get(model.name)):
                request = replace(request, routing=replace(request.routing, model=model))
                local = self._state.eligibility(request.routing)
        return request, local

    async def _answer(self, request: InferenceRequest) -> InferenceResponse:
        request, local = self._with_current_version(request)
        request.attempts = []
        response = await self._route(request, local)
        if self._state.health.detection.troubled:
            self._offer_trials(request, response)
        await self._check_tensors(request, response)
        return response

    async def _check_tensors(self, request: InferenceRequest, response: InferenceResponse) -> None:
        if request.is_guarded and self.guard is not None:
            await self.guard.check(request, response)

    async def _route(self, request: InferenceRequest, local: Eligibility) -> InferenceResponse:
        if local.removed:
            try:
                away = self._run_away_until_copied if request.routing.model.follows_demand else self.forwarding.run
                return await away(request)
            except (Unreachable, Busy):
                # This site may have taken the model over while the request waited for a restarting one.
                if (local := self._state.eligibility(request.routing)).removed:
                    raise
        # The code of a model may send a larger body to another model, but only at this site.
        if len(request.body) > self._state.limits.request_bytes_max:
            return await self._run_here(request, is_patient=True)
        if request.routing.hops or not self._state.router.is_served_elsewhere(request.routing.model.key):
            return await self._prefer_here(request)
        return await self._choose_site(request, local)

    async def _run_away_until_copied(self, request: InferenceRequest) -> InferenceResponse:
        """Have another site answer; a copy that arrives here meanwhile does so if that site is late."""
        if not may_repeat(request):
            return await self.forwarding.run(request)
        here = partial(self._run_here, request, is_patient=True)
        hedge = Hedge(self._state, request, here, partial(self.is_here, request.routing))
        return await hedge.race(self.forwarding.run(request))

    async def _choose_site(self, request: InferenceRequest, local: Eligibility) -> InferenceResponse:
        """Answer a request that both this site and others could answer."""
        if self.forwarding.is_set_aside_here(request):
            return await self._prefer_others(request, request)
        if self.forwarding.is_better(request.routing, local, size_class(len(request.body), request.header), request):
            return await self._prefer_others(request, _impatient(request))
        if not may_repeat(request):
            return await self._prefer_here(request)
        hedge = Hedge(self._state, request, lambda: self.forwarding.run(_unmetered(request)))
        response = await hedge.race(self._prefer_here(request))
        if is_failure(response) and response.served_by == self._state.view.name:
            with suppress(Busy, Unreachable, Refused, NotFound):
                second = await self.forwarding.run(request)
                response = response if is_failure(second) else second
        return response

    async def _prefer_others(self, request: InferenceRequest, forwarded: InferenceRequest) -> InferenceResponse:
        """Have another site answer, and this one if that fails; ``forwarded``: the request as others get it."""
        here = partial(self._run_here, request, is_patient=True)
        with suppress(Busy, Unreachable, Refused):
            if not may_repeat(request):
                return await self.forwarding.run(forwarded)
            response = await Hedge(self._state, request, here).race(self.forwarding.run(forwarded))
            if not is_failure(response):
                return response
        return await here()

    async def _prefer_here(self, request: InferenceRequest) -> InferenceResponse:
        """Run the request here if the queue is short, otherwise at another site, and here after all if none can."""
        try:
            return await self._run_here(request)
        except (Busy, Unreachable) as error:
            may_wait = isinstance(error, QueueTooLong) and request.is_patient
            # If this site or the one before can still answer it, no metered site has to.
            routing = replace(request.routing, spares_metered=may_wait or not request.is_patient)
            try:
                return await self.forwarding.run(replace(request, routing=routing, is_patient=not may_wait))
            except (Busy, Unreachable, Refused):
                if not may_wait:
                    raise error from None
        return await self._run_here(request, is_patient=True)

    async def _run_here(self, request: InferenceRequest, *, is_patient: bool = False) -> InferenceResponse:
        """Run the request in this site's workers; ``is_patient``: also if the queue is long."""
        state = self._state
        header_bytes = header_length(request.header, len(request.body))
        admission, ticket = self._admit(request, is_patient=is_patient)
        run_us = None
        try:
            with self.recorder.run(request, ticket.turn) as outcome:
                reply = await self._ask_workers(request, header_bytes, ticket.turn, is_patient=is_patient)
                response = self._response(request, reply)
                outcome.answered(response)
            if (
                pool := state.code.pools.get(request.routing.model.key)
            ) is not None and outcome.ending is Ending.ANSWERED:
                pool.measure(reply, ticket)
            run_us = _run_us(outcome, ticket)
            if not request.is_call:
                state.queue_metrics.note(request.application, request.priority, reply.ran.queue_us)
        finally:
            admission.release(ticket, run_us, monotonic_s())
        if reply.status == UNAVAILABLE and admission is state.admission and not outcome.lacks_memory:
            raise Busy("the model worker cannot take the request now", why="it is changing models")
        self._check_size(request, response)
        if run_us and request.routing.hops:
            report = f"{run_us};{state.queue(ticket.key)[1]};{admission.run_times[ticket.key].report}"
            return self._response(request, reply, report)
        return response

    def _check_size(self, request: InferenceRequest, response: InferenceResponse) -> None:
        limit = self._state.limits.request_bytes_max
        is_local_call = request.depth and not request.routing.hops  # it may have more
        if len(response.body) > limit and not is_local_call:
            less = (
                "serve the model at the site of the code that calls it"
                if request.depth
                else "ask for fewer outputs, in binary"
            )
            raise AtollError(
                f"the answer of {len(response.body)} bytes is too large",
                why=f"the limit is {limit} bytes",
                mend=f"{less}, or raise serving.request_bytes_max",
            )

    def _response(self, request: InferenceRequest, reply: Reply, run_report: str = "") -> InferenceResponse:
        called = request.called
        retry_after = None
        if reply.status == UNAVAILABLE:
            admission, runners = self._state.queue(request.routing.model.key)
            retry_after = str(max(1, ceil(admission.wait_s(runners))))
        response = InferenceResponse(
            status=reply.status,
            retry_after=retry_after,
            body=reply.body,
            json_bytes=reply.json_bytes,
            served_by=self._state.router.view.name,
            ran=reply.ran if called is None else called.add_to(reply.ran),
            is_last=reply.is_last,
            run_report=run_report,
        )
        if reply.status >= TOO_MANY_REQUESTS and called and called.limits and called.limits.refusal:
            return _blame_limit(response, called.limits.refusal)
        return response

    def _admit(self, request: InferenceRequest, *, is_patient: bool) -> tuple[Admission, Ticket]:
        """Count the request as work of this site; the caller releases the ticket."""
        state = self._state
        admission, runners = state.queue(request.routing.model.key)
        left_s = request.deadline - monotonic_s()
        service_us, size = state.text_us(request.routing), size_class(len(request.body), request.header)
        if request.text_until:
            # Only the first piece of text must arrive by the deadline, but the requests ahead may take longer than
            # expected.
            service_us = service_us or admission.service_us(request.routing.model.key, size)
            left_s = left_s * WAIT_SHARE_MAX + service_us / 1e6
        try:
            ticket = admission.admit(
                request.routing.model.key,
                request.tenant,
                request.priority,
                runners=runners,
                left_s=left_s,
                is_patient=is_patient,
                service_us=service_us,
                size=size,
                application=request.application,
            )
        except QueueTooLong:
            raise
        except Busy:
            if not request.is_call:
                state.queue_metrics.refuse(request.application, request.priority)
            raise
        return admission, ticket

    async def _ask_workers(
        self, request: InferenceRequest, header_bytes: int | None, turn: QueueTurn, *, is_patient: bool
    ) -> Reply:
        """Return the reply of the least busy worker, or of another one if that worker ends meanwhile.

        A request that was running when its worker ended may be what crashed it. It runs again only if the
        worker was ended on purpose, so that it cannot crash every worker of the site. With ``is_patient``, it waits
        for a model that is being loaded again.
        """
        state, key = self._state, request.routing.model.key
        lost: list[WorkerLink] = []
        while (pool := state.code.pools.get(key)) is None:
            try:
                link, is_quiet = state.worker_for(key, lost, request.avoided_workers)
            except Unreachable:
                if key not in state.movable:
                    raise
                await state.wait_for_holders(request.deadline, is_patient=is_patient)
                continue
            request.worker = link.index
            state.metrics.rerun += bool(lost)
            try:
                reply = await link.infer(
                    request.body,
                    header_bytes,
                    key,
                    request.deadline,
                    turn,
                    answer_to=request.answer_to,
                    is_quiet=is_quiet,
                )
            except WorkerGone as error:
                lost.append(link)
                if len(lost) >= WORKERS_LOST_MAX:
                    raise RequestLost(
                        "the model worker has stopped", why="the worker that had this request before has stopped too"
                    ) from error
                if error.was_running and (request.idempotency_key or not await link.is_blameless()):
                    raise RequestLost("the model worker has stopped", why="it was running this request") from error
            else:
                if reply.status != UNAVAILABLE or reply.ran.run_us or key in link.models:
                    return reply  # otherwise the model has left this worker while the request waited there
        if pool.is_stream:
            raise UsageError(
                f"model {request.model.name!r} gives several answers to a request",
                why="infer returns one, as Triton does for models with a decoupled transaction policy",
                mend="use ask, or ModelStreamInfer over gRPC, without an idempotency key",
            )
        return await pool.infer(request, header_bytes, turn, is_patient=is_patient)


def _run_us(outcome: RequestOutcome, ticket: Ticket) -> int | None:
    """Return the request's share of its run; None for a quick failure, which must not make the site look fast."""
    run_us = outcome.ran.run_us // max(1, outcome.ran.together)
    is_served = outcome.ending is Ending.ANSWERED or (outcome.has_begun and outcome.ending is Ending.STOPPED)
    return run_us if is_served or run_us > ticket.turn.cost_us else None


def _blame_limit(response: InferenceResponse, refusal: CallRefusal) -> InferenceResponse:
    """Return a call's refusal in place of the error to which it has led in the model's code."""
    return replace(
        response,
        status=TOO_MANY_REQUESTS,
        body=refusal.body,
        json_bytes=None,
        retry_after=refusal.retry_after,
        ran=replace(response.ran, error_status=CALL_LIMITED),
    )


def _impatient(request: InferenceRequest) -> InferenceRequest:
    """Return a request that this site could answer itself, as other sites get it."""
    return replace(request, routing=replace(request.routing, spares_metered=True), is_patient=False)


def _unmetered(request: InferenceRequest) -> InferenceRequest:
    """Return a request that is late at this site, as other sites get it."""
    return replace(request, routing=replace(request.routing, spares_metered=True))


def takes_no_key(model: str) -> UsageError:
    """Return the error for an idempotency key in a request to a model that gives several answers."""
    return UsageError(
        f"model {model!r} takes no idempotency key",
        why="its answer may come in pieces",
        mend="send the request without Idempotency-Key",
    )


def _was_declined(answer: InferenceResponse) -> bool:
    """Whether the model did not start the request, for a reason that may not apply at other sites."""
    return answer.status in TRY_ELSEWHERE and not (answer.ran.run_us or answer.is_call_limited)


async def last_answer(inference: InferenceHandler, asked: InferenceRequest) -> InferenceResponse:
    """Wait for the last answer; those before it only say that the model is at work."""
    async with aclosing(inference.stream(copy_with(asked, wants_last_only=True))) as answers:
        answer = await anext(answers)
        while not answer.is_last:
            answer = await anext(answers)
    return answer
