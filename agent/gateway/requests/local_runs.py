"""Runs a request once in this site's workers."""

from contextlib import aclosing
from dataclasses import replace
from math import ceil

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, Unreachable, UsageError
from agent.foundation.read_only_dataclass import copy_with
from agent.gateway.core.code_worker_pool import CodeWorkerPool
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, OnPiece, Run, drop_piece
from agent.gateway.core.limit_stage import CallRefusal
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.request_recorder import RequestRecorder
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.worker_link import Reply, WorkerChanged, WorkerGone
from agent.gateway.requests.request_tap import RequestTap
from agent.logic.routing.decisions.attempt_log import Attempt, Reason, RunHere
from agent.logic.serving.admission import Admission, QueueTooLong, Ticket
from agent.logic.serving.error_responses import CALL_LIMITED, UNAVAILABLE, RequestLost
from agent.logic.serving.fair_queue import QueueTurn
from agent.logic.serving.request import header_length
from agent.logic.serving.request_endings import TOO_MANY_REQUESTS, Ending
from agent.logic.serving.run_times import size_class

WAIT_SHARE_MAX = 0.5
"""A request without its own deadline is refused if its expected wait exceeds this share of the time allowed."""


class LocalRuns:
    """Admits requests, gives them to a worker, and measures their runs."""

    def __init__(self, state: SiteState, recorder: RequestRecorder, tap: RequestTap) -> None:
        self._state = state
        self._recorder = recorder
        self._tap = tap

    async def run(
        self, request: InferenceRequest, attempt: Attempt, whole: RequestOutcome, on_piece: OnPiece | None = None
    ) -> InferenceResponse:
        """Return the last answer; ``on_piece`` gets those before it. ``whole``: the outcome of the request.

        Raises:
            QueueTooLong: the request would have to wait, and the attempt may not.
            Busy, Unreachable: this site cannot take it.
            WorkerGone: its worker has ended, and it may run again.
            AtollError: it must not run again, or its time is up.
        """
        state, target = self._state, attempt.target
        assert isinstance(target, RunHere)
        key = request.routing.model.key
        header_bytes = header_length(request.header, len(request.body))
        admission, ticket = self._admit(request, may_queue=target.may_queue)
        run = Run(request, attempt, whole.stopped_attempts, whole.model_attempt)
        measurement = self._recorder.run(run, ticket.turn)
        outcome = measurement.outcome
        try:
            with measurement:
                if on_piece is not None and (pool := state.code.pools.get(key)) is not None:
                    reply = await self._stream(run, target, pool, header_bytes, ticket.turn, outcome, on_piece)
                else:
                    reply = await self._ask_worker(run, target, header_bytes, ticket.turn)
                response = self._response(run, reply)
                outcome.answered(response)
            if outcome.ending is Ending.ANSWERED and (pool := state.code.pools.get(key)) is not None:
                pool.measure(reply, ticket)
            if not request.is_call:
                state.queue_metrics.note(request.application, request.priority, reply.ran.queue_us)
        finally:
            run_us = _run_us(outcome, ticket)
            admission.release(ticket, run_us, monotonic_s())
        if reply.status == UNAVAILABLE and admission is state.admission and not outcome.lacks_memory:
            raise Busy("the model worker cannot take the request now", why="it is changing models")
        if len(response.body) > state.limits.request_bytes_max:
            self._refuse_large_answer(request, response)
        if run_us and request.routing.hops and on_piece is None:
            report = f"{run_us};{state.queue(key)[1]};{admission.run_times[key].report}"
            return copy_with(response, run_report=report)
        return response

    async def run_copy(self, request: InferenceRequest) -> None:
        """Run a copy of a request for which no client waits, and drop its answers."""
        attempt = Attempt(RunHere(may_queue=True, is_last_worker=True), Reason.NEXT, monotonic_s())
        has_pieces = request.is_stream or request.wants_last_only
        await self.run(request, attempt, RequestOutcome(), drop_piece if has_pieces else None)

    async def _ask_worker(self, run: Run, target: RunHere, header_bytes: int | None, turn: QueueTurn) -> Reply:
        """Return the reply of the least busy worker. With ``may_queue``, wait for a model that is being loaded again.

        A request that was running when its worker ended may be what crashed it. It runs again only if the worker was
        ended on purpose, so that it cannot crash every worker of the site.
        """
        state, request = self._state, run.request
        key = request.routing.model.key
        while (pool := state.code.pools.get(key)) is None:
            try:
                link, is_quiet = state.worker_for(key, run.avoided_workers)
            except Unreachable:
                if key not in state.movable:
                    raise
                await state.wait_for_holders(request.deadline, is_patient=target.may_queue)
                continue
            run.worker = link.index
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
                link.close()  # a failed write shows the end before the doorbell does
                if target.is_last_worker:
                    raise RequestLost(
                        "the model worker has stopped", why="the worker that had this request before has stopped too"
                    ) from error
                if error.was_running and (request.idempotency_key or not await link.is_blameless()):
                    raise RequestLost("the model worker has stopped", why="it was running this request") from error
                raise
            if reply.status == UNAVAILABLE and not reply.ran.run_us and key not in link.models:
                raise WorkerChanged  # the model has left this worker while the request waited there
            return reply
        if pool.is_stream:
            raise UsageError(
                f"model {request.model.name!r} gives several answers to a request",
                why="infer returns one, as Triton does for models with a decoupled transaction policy",
                mend="use ask, or ModelStreamInfer over gRPC, without an idempotency key",
            )
        return await pool.infer(run, header_bytes, turn, is_patient=target.may_queue)

    async def _stream(
        self,
        run: Run,
        target: RunHere,
        pool: CodeWorkerPool,
        header_bytes: int | None,
        turn: QueueTurn,
        outcome: RequestOutcome,
        on_piece: OnPiece,
    ) -> Reply:
        """Pass on all replies of the model's process but the last, which is returned."""
        self._tap.mention(run.request)
        async with aclosing(pool.stream(run, header_bytes, turn, is_patient=target.may_queue)) as replies:
            while not (reply := await anext(replies)).is_last:
                piece = self._response(run, reply)
                outcome.answered(piece)
                if len(piece.body) > self._state.limits.request_bytes_max:
                    self._refuse_large_answer(run.request, piece)
                await on_piece(piece)
        return reply

    def _refuse_large_answer(self, request: InferenceRequest, response: InferenceResponse) -> None:
        """Raise for an answer beyond the limit, unless code at this site has asked for it."""
        if request.depth and not request.routing.hops:
            return
        less = "ask for fewer outputs, in binary"
        if request.depth:
            less = "serve the model at the site of the code that calls it"
        raise AtollError(
            f"the answer of {len(response.body)} bytes is too large",
            why=f"the limit is {self._state.limits.request_bytes_max} bytes",
            mend=f"{less}, or raise serving.request_bytes_max",
        )

    def _response(self, run: Run, reply: Reply) -> InferenceResponse:
        called = run.called
        retry_after = None
        if reply.status == UNAVAILABLE:
            admission, runners = self._state.queue(run.request.routing.model.key)
            retry_after = str(max(1, ceil(admission.wait_s(runners))))
        ran = reply.ran if called is None else called.add_to(reply.ran)
        site = self._state.router.view.name
        response = InferenceResponse(reply.status, reply.body, reply.json_bytes, site, retry_after, ran, reply.is_last)
        if reply.status >= TOO_MANY_REQUESTS and called and called.limits and called.limits.refusal:
            return _blame_limit(response, called.limits.refusal)
        return response

    def _admit(self, request: InferenceRequest, *, may_queue: bool) -> tuple[Admission, Ticket]:
        """Count the request as work of this site; the caller releases the ticket."""
        state = self._state
        admission, runners = state.queue(request.routing.model.key)
        left_s = request.deadline - monotonic_s()
        service_us = None if request.routing.text is None else state.text_us(request.routing)
        size = size_class(len(request.body), request.header)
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
                is_patient=may_queue,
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


def _run_us(outcome: RequestOutcome, ticket: Ticket) -> int | None:
    """Return the request's share of its run; None for a quick failure, which must not make the site look fast."""
    run_us = outcome.ran.run_us // (outcome.ran.together or 1)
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
