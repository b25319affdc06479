"""The processes that run the code of a model, and the requests that wait for them.

Each process handles one request at a time. All processes of a model share one queue, so a request goes to the first one
that is free and never waits behind one that runs long. Each model has its own admission control: long runs of its code
do not make the site look busy for other models. The worker of an upstream model counts as several processes, each with
many slots. The adapters of a model have its pool.

A process that has not answered ``GRACE_S`` after the deadline is reported, and the control process ends it. If a
process ends, only its own request fails, and the request is retried only if the process was ended from outside.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping, MutableMapping
from contextlib import aclosing
from dataclasses import dataclass
from weakref import WeakValueDictionary

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.gateway.core.fair_slots import FairSlots, ServerSlots
from agent.gateway.core.inference_dataclasses import Run
from agent.gateway.core.model_to_model_connection import CallsLink
from agent.gateway.core.worker_link import Reply, WorkerChanged, WorkerGone, WorkerLink
from agent.logic.routing.decisions.attempt_log import RunHere
from agent.logic.routing.decisions.routing_context import extended_deadline
from agent.logic.serving.admission import Admission, QueueTooLong, Ticket
from agent.logic.serving.error_responses import OK, DeadlineExceeded, RequestLost
from agent.logic.serving.fair_queue import QueueTurn, flow_requests_max
from agent.logic.serving.language_interface import ENGINE, UPSTREAM
from agent.logic.serving.model_signature import LANGUAGE, signature_of_metadata
from agent.logic.serving.python_function_signature import kinds_of
from agent.logic.serving.token_cost import FADE_S, SLOWING, STALL_S, TokenMeter, TokenTimes
from agent.wire.gateway_control_messages import LocalModel

GRACE_S = 0.5
"""Time after the deadline for a process to answer: a timer of its own should have stopped the code."""
RESTART_S = 10.0
"""While no process is left, requests wait this long for the next one. It usually starts in a third of a second, and in
several seconds on a busy machine or if the code loads large files."""
REFUSED_S = 2.0
"""A text request that gets no place is refused this long before its deadline, so that the forwarding site learns of it
in time."""
IDLE_STEP_S = 60.0
"""While a language model is idle, its measured token times decay in steps of this length."""
SERVER_SLOWING = 0.05
"""As ``token_cost.SLOWING``, for model servers beside the site, most of which have a GPU."""
SHARED_S = 600.0
"""After a second application has used a model's code, a process stays free for so long. A single request, such as an
operator's test, must not cost the usual application a process for ever."""


class CodeEnded(AtollError):
    """The code of a model ended its process while it ran the request."""


@dataclass(slots=True)
class _Held:
    """The place that a request holds."""

    turn: QueueTurn
    taken_at: float
    """Monotonic seconds."""
    server: FairSlots[None] | None
    """The model server's places, one of which the request also holds; None if the model runs here."""
    is_removed: bool
    """The place goes to no further request."""


class CodeProcess:
    """One process, and the requests that it has."""

    def __init__(self, link: WorkerLink, calls: CallsLink, stuck: Callable[[], None]) -> None:
        """``calls``: the connection for its calls of other models. ``stuck`` has the process ended."""
        self.link, self.calls, self.stuck = link, calls, stuck
        self.held: dict[int, _Held] = {}
        """By the ``id`` of each request's turn, as the turns of two requests may be equal."""
        self.places = 0
        """How many of its slots its pool uses."""
        self.surplus = 0
        """Places that were taken away while requests held them."""
        link.reserve_nothing()

    @property
    def is_stuck(self) -> bool:
        """Whether it must be replaced. Among many slots, a late request only keeps its own until the worker ends it."""
        return self.link.slots == 1 and self.link.is_late

    def close(self) -> None:
        """Fail its request and cancel its calls."""
        self.link.close()
        self.calls.close()


class CodeWorkerPool:
    """The processes of one model version."""

    def __init__(self, key: bytes, admission: Admission, servers: MutableMapping[str, ServerSlots]) -> None:
        """Needs a running loop when it is used.

        ``servers``: places of the requests to each model server beside the site, whose models share them.
        """
        self.key = key
        self.admission = admission
        self.is_stream = False
        """Whether a request may get several answers."""
        self.is_movable = False
        """Whether requests wait until their deadline while there is no process; see ``MovableModels``."""
        self.meter: TokenMeter | None = None
        """Measures the times of a language model; None for code."""
        self._measured_at = monotonic_s()
        self._metadata = ""
        self._places: FairSlots[CodeProcess] = FairSlots(flow_max=_flow_processes_max)
        self._servers = servers
        self._upstream = ""
        """Name of the server that has the model; empty if it runs here."""
        self._server_group, self._places_max = "", 0
        self._shared: ServerSlots | None = None
        """Keeps the queue in ``servers``, which forgets those that no model uses."""
        self._processes: set[CodeProcess] = set()
        self._running = 0
        """Requests that hold a place."""
        self._last_application: int | None = None
        self._shared_until = 0.0
        """Monotonic seconds; see ``SHARED_S``."""
        self._restart: asyncio.TimerHandle | None = None
        """Set while there is no process and the next one is expected."""

    @property
    def runners(self) -> int:
        """How many requests run at once; at least 1."""
        slots = len(self._places)
        return max(1, min(slots, self._places_max or slots))

    @property
    def is_up(self) -> bool:
        """Whether requests are accepted."""
        return bool(self._processes) or self._restart is not None or self.is_movable

    @property
    def awaits_measurement(self) -> bool:
        """Whether it is idle, and no recent answer has shown how fast it is."""
        runs = 0 if self.meter is None else self.meter.runs
        trusted_s = FADE_S if runs > 1 else STALL_S  # the first answer may have waited for the model to load
        is_known = runs > 0 and monotonic_s() - self._measured_at < trusted_s
        return not (is_known or self.admission.in_flight)

    @property
    def token_times(self) -> TokenTimes | None:
        """Times of a language model for each token of the next request; None for code."""
        if self.meter is None:
            return None
        in_flight = self.admission.in_flight
        idle_s = 0.0 if in_flight else monotonic_s() - self._measured_at
        if idle_s >= STALL_S:
            self.meter.forget_stall()
        return self.meter.times(min(in_flight + 1, self.runners), idle_s // IDLE_STEP_S * IDLE_STEP_S)

    @property
    def run_us(self) -> int | None:
        """Expected time to run, microseconds; None if the code has not run yet."""
        times = self.token_times
        return self.admission.known_services(monotonic_s()).get(self.key) if times is None else times.run_us()

    @property
    def wait_us(self) -> int:
        """Expected time to wait, microseconds."""
        if self.admission.in_flight < self.runners:
            return 0
        return round(self.admission.wait_s(self.runners) * 1e6)

    def describe(self, model: LocalModel) -> None:
        """Take the model's metadata, and the run time of its golden question until it has run requests."""
        self.admission.seed(self.key, model.service_us)
        if model.metadata not in ("", self._metadata):  # empty while it is loaded again
            self._metadata, signature = model.metadata, signature_of_metadata(model.metadata)
            self.is_stream = kinds_of(signature).is_stream
            if signature.platform == LANGUAGE:
                self._upstream = upstream = dict(signature.notes).get(UPSTREAM, "")
                is_batching = upstream or ENGINE in dict(signature.notes)
                self.meter = TokenMeter(model.service_us, SERVER_SLOWING if is_batching else SLOWING)
                self._server()
                # Generating a text may take an hour, so one place stays free for other flows even if there are few.
                self._keep_place_free(is_kept=True)

    def _keep_place_free(self, *, is_kept: bool) -> None:
        self.admission.keeps_runners = is_kept
        self._places.limit_flows(flow_requests_max if is_kept else _flow_processes_max)

    def _follow_applications(self, turn: QueueTurn) -> None:
        """Keep a process of code free if another application has a share, or has used the model lately."""
        now_s = monotonic_s()
        if self._last_application not in (None, turn.application):
            self._shared_until = now_s + SHARED_S
        self._last_application = turn.application
        is_kept = turn.is_shared and (self.admission.has_shares or now_s < self._shared_until)
        if is_kept != self.admission.keeps_runners:
            self._keep_place_free(is_kept=is_kept)

    def measure(self, reply: Reply, ticket: Ticket) -> None:
        """Learn from the last answer how long a language model takes."""
        if self.meter is not None and reply.status == OK:
            self._measured_at = monotonic_s()
            running = 1 + self._running
            self.meter.add(reply.ran, min(max(running, 2 - ticket.is_alone), self.runners))
            if self.meter.runs == 2:  # noqa: PLR2004 - the first with which the cold start can be compared
                self.meter.forget_stall()

    def add(self, process: CodeProcess, slots: int | None = None) -> None:
        """Give requests to a process that has loaded the model, unless it is late and about to be replaced.

        ``slots``: as in ``WorkerHolds``. It may be called again with another number.
        """
        if not process.link.is_up or process.is_stuck:
            return
        places = process.link.slots if slots is None else slots
        if process in self._processes:
            if places != process.places:
                self._resize(process, places)
                self._keep_place_free(is_kept=self.admission.keeps_runners)
            return
        if self._restart is not None:
            self._restart.cancel()
            self._restart = None
        self._processes.add(process)
        process.link.on_change = lambda: self._changed(process)
        process.link.on_left = lambda turn: self._free(process, turn)
        self._resize(process, places)
        self._server()

    def _resize(self, process: CodeProcess, places: int) -> None:
        for _ in range(places - process.places):
            self._places.add(process)
        for _ in range(process.places - places):
            process.surplus += not self._places.remove(process)
        process.places = places

    def limit(self, server_group: str, places: int) -> None:
        """Take what ``WorkerHolds`` says of the upstream's servers."""
        self._server_group, self._places_max = server_group, places
        self._server()

    def _server(self) -> ServerSlots | None:
        """Return the queue that the model shares with the other models of the same servers."""
        if self._upstream:
            key = self._upstream + self._server_group
            self._shared = self._servers[key] if key in self._servers else ServerSlots()
            self._servers[key] = self._shared
            if self._processes:
                self._shared.resize(self.runners)
        return self._shared

    def retire(self, process: CodeProcess) -> None:
        """As ``remove``, but permanently, so that the limits are derived from the remaining processes."""
        if process in self._processes:
            self.remove(process)
            self._keep_place_free(is_kept=self.admission.keeps_runners)

    def remove(self, process: CodeProcess) -> None:
        """Give the process no more requests; the one that it has may go on."""
        if process not in self._processes:
            return
        self._processes.remove(process)
        self._resize(process, 0)
        process.surplus = 0
        for held in process.held.values():
            held.is_removed = True
        if not self._processes:
            self._restart = asyncio.get_running_loop().call_later(RESTART_S, self._fail_waiting)

    async def infer(self, run: Run, header_bytes: int | None, turn: QueueTurn, *, is_patient: bool = True) -> Reply:
        """Run a request in the first free process, and return its reply.

        Raises:
            CodeEnded: the code ended its process.
            RequestLost: others ended the process, and the request may not run again.
            WorkerGone: others ended the process, and it may run again.
            Unreachable: there is no process.
            DeadlineExceeded: no process was free in time, or the code did not answer.
            QueueTooLong: the model is unloaded, and without ``is_patient`` the request tries other sites first.
        """
        if self.is_movable and not (self._processes or is_patient):
            raise QueueTooLong("no process has the model now", why="it is being loaded again")
        request, received_at = run.request, monotonic_s()
        process = await self._acquire(run, turn)
        try:
            return await process.link.infer(
                request.body,
                header_bytes,
                request.routing.model.key,
                request.deadline,
                turn,
                received_at,
                request.answer_to,
            )
        except WorkerGone as error:
            raise await _explain_loss(run, process, error) from error
        finally:
            self._abandon(process, turn)

    async def stream(
        self, run: Run, header_bytes: int | None, turn: QueueTurn, *, is_patient: bool = True
    ) -> AsyncGenerator[Reply, None]:
        """Run a request and yield every reply; errors as for ``infer``.

        ``is_patient``: wait for a new process if there is none.
        """
        request, received_at = run.request, monotonic_s()
        if not is_patient:
            self._check_room(turn)
        process = await self._acquire(run, turn)
        replies = process.link.stream(
            request.body,
            header_bytes,
            request.routing.model.key,
            request.deadline,
            turn,
            received_at,
            request.text_until,
        )
        try:
            async with aclosing(replies):
                async for reply in replies:
                    if request.text_until and not reply.is_last and self.meter is None:  # only code calls models
                        process.calls.extend(extended_deadline(request.deadline, request.text_until, monotonic_s()))
                    yield reply
        except WorkerGone as error:
            raise await _explain_loss(run, process, error) from error
        finally:
            self._abandon(process, turn)

    def _check_room(self, turn: QueueTurn) -> None:
        """Raise if there is no process, or if a text request would have to wait although one is free."""
        if not self._processes:
            raise QueueTooLong("no process runs the model's code now", why="it is being started again")
        if self.meter is None:
            return
        if self._places.are_reserved(turn) or (self._shared is not None and self._shared.are_reserved(turn)):
            raise self._busy("the last free place is for other applications", QueueTooLong)
        if not any(process.link.has_room for process in self._processes):
            raise self._busy("the requests in progress leave no memory for this one", QueueTooLong)

    def _busy(self, why: str, kind: type[Busy] = Busy) -> Busy:
        wait_s = self.admission.wait_s(self.runners)
        return kind("the site is busy", why=why, mend="try again later", retry_after_s=wait_s)

    async def _acquire(self, run: Run, turn: QueueTurn) -> CodeProcess:
        request = run.request
        if not self.is_up:
            raise _no_process()
        if self.meter is None:
            self._follow_applications(turn)
        until = request.deadline - (REFUSED_S if request.text_until else 0.0)
        try:
            if (server := self._server()) is not None:
                await server.take(turn, until)
            try:
                process = await self._places.take(turn, until)
            except BaseException:
                if server is not None:
                    server.give_back(turn, None, used_us=0)
                raise
        except DeadlineExceeded:
            if not request.text_until:  # the caller has set the deadline
                raise
            raise self._busy("the requests before this one take longer than expected") from None
        if not request.routing.model.kind.is_concurrent:  # otherwise these are connections to a single process
            avoided = run.avoided_workers
            if process.link.index in avoided and process in self._processes:
                process = self._places.exchange(process, lambda other: other.link.index not in avoided)
            run.worker = process.link.index
        process.held[id(turn)] = _Held(turn, monotonic_s(), server, is_removed=process not in self._processes)
        self._running += 1
        process.calls.begin(run)
        return process

    def _abandon(self, process: CodeProcess, turn: QueueTurn) -> None:
        """Note that nobody waits for the request any more."""
        if id(turn) in process.held:  # it has not answered
            process.calls.end()
            if not process.link.holds(turn):
                self._free(process, turn)

    def _changed(self, process: CodeProcess) -> None:
        if not process.link.is_up:
            self.remove(process)
            for held in tuple(process.held.values()):
                self._free(process, held.turn)
            process.calls.close()
        elif process.is_stuck and process in self._processes:
            self.remove(process)
            process.stuck()

    def _free(self, process: CodeProcess, turn: QueueTurn) -> None:
        """Give the place of a request that the process no longer has to the next one."""
        held = process.held.pop(id(turn))
        self._running -= 1
        if not process.held:
            process.calls.end()
        used_us = round((monotonic_s() - held.taken_at) * 1e6)
        if process.surplus and not held.is_removed:
            process.surplus -= 1
            held.is_removed = True
        self._places.give_back(turn, process, is_removed=held.is_removed, used_us=used_us)
        if held.server is not None:
            held.server.give_back(turn, None, used_us=used_us)

    def set_movable(self, *, is_movable: bool) -> None:
        """Set ``is_movable``, and fail the requests that no longer have a process to wait for."""
        self.is_movable = is_movable
        if not self.is_up:
            self._fail_waiting()

    def _fail_waiting(self) -> None:
        self._restart = None
        if not self.is_movable:
            self._places.fail(_no_process)


class CodeModels:
    """All processes that run the code of models."""

    def __init__(self, admission: Callable[[], Admission]) -> None:
        """``admission`` makes the admission control of one model."""
        self._new_admission = admission
        self.processes: dict[int, CodeProcess] = {}
        self.pools: dict[bytes, CodeWorkerPool] = {}
        """By key of the model version, adapters included."""
        self._servers: MutableMapping[str, ServerSlots] = WeakValueDictionary()

    @property
    def own_pools(self) -> dict[bytes, CodeWorkerPool]:
        """Each pool once, under the key of its own model."""
        return {key: pool for key, pool in self.pools.items() if key == pool.key}

    @property
    def in_flight(self) -> int:
        """Requests that processes have or that wait for one."""
        return sum(pool.admission.in_flight for pool in self.own_pools.values())

    def attach(self, process: CodeProcess) -> None:
        """Connect a new process, which loads its model first."""
        self.processes[process.link.index] = process

    def hold(
        self, index: int, models: frozenset[bytes], server_group: str = "", places: int = 0, slots: int | None = None
    ) -> None:
        """Set the models that a process has loaded: one, or none if it gets no more requests."""
        process = self.processes[index]
        for pool in self.own_pools.values():
            if pool.key not in models:
                pool.retire(process)
        for key in models:
            process.calls.end()
            self._pool(key).limit(server_group, places)
            self._pool(key).add(process, slots)

    def set_movable(self, keys: set[bytes]) -> None:
        """Let requests wait for the processes of these models."""
        for key in keys | self.own_pools.keys():
            self._pool(key).set_movable(is_movable=key in keys)

    def _pool(self, key: bytes) -> CodeWorkerPool:
        if key not in self.pools:
            self.pools[key] = CodeWorkerPool(key, self._new_admission(), self._servers)
        return self.pools[key]

    def detach(self, index: int, *, is_blameless: bool) -> None:
        """Fail the request of a process that has ended."""
        process = self.processes.pop(index)
        process.close()
        process.link.set_cause(is_blameless=is_blameless)

    def follow(self, local: Mapping[bytes, LocalModel]) -> None:
        """Take what the view says about the models that this site is to serve, and forget all others."""
        for key, pool in tuple(self.pools.items()):
            model = local.get(key)
            if key != pool.key or (model is None and not pool.is_up):
                del self.pools[key]
            elif model is not None:
                pool.describe(model)
        for key, model in local.items():
            if (base := self.pools.get(model.base_key)) is not None:
                self.pools[key] = base
                base.admission.seed(key, model.service_us)

    def __contains__(self, index: int) -> bool:
        """Whether the worker runs code."""
        return index in self.processes


async def _explain_loss(run: Run, process: CodeProcess, error: WorkerGone) -> AtollError:
    """Return the error for the request of a process that has ended: a ``WorkerGone`` if it may run in another one."""
    process.link.close()  # a failed write shows the end before the doorbell does
    name, target = run.request.model.name, run.attempt.target
    if not error.was_running and not run.attempt.has_sent:
        return WorkerChanged()
    if error.was_running and not await process.link.is_blameless():
        return CodeEnded(
            f"model {name!r} ended its process while it ran this request",
            why="it crashed, exited or took more memory than it may",
            mend=f"see atoll model logs {name}",
        )
    if run.attempt.has_sent or run.request.idempotency_key or (isinstance(target, RunHere) and target.is_last_worker):
        return RequestLost(f"the process that ran the code of model {name!r} was stopped")
    return WorkerGone(was_running=True)


def _no_process() -> Unreachable:
    return Unreachable("no process runs the model's code now", why="it is being started again")


def _flow_processes_max(processes: int) -> int:
    """Return how many processes one application may use at one priority: one in eight stays free."""
    return processes - processes // 8
