"""Runs the gateway's requests in a few threads and stops each at its deadline.

Each attached gateway has ``threads`` runners, which take requests in fair order (``serving.fair_queue``) and
batch those for one model where that pays (``serving.batch_selection``). A watchdog thread stops runs that are past
their deadline or cancelled. The worker owns a slot from request to answer, and every request is answered
exactly once, also if it was cancelled or failed.

A run has one thread. If the gateway says that the site is quiet, a long one uses the model's second session, which has
a thread for each core (``serving.onnx.parallel_run_choice``).

A GPU has one further runner, so that requests queue for it and form batches. The others parse its requests and decode
their pictures meanwhile.

A request in a batch that passes its deadline is answered at once, and the run continues for the others. (The
batch holds a copy of its inputs, so its slot is free.) If a run does not stop soon after it was told to
(``STUCK_AFTER_S``, ``BLOCKED_AFTER_S``), the process exits, because native code cannot be interrupted. The control
process starts a new worker.
"""

import contextlib
import math
import os
import queue
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import numpy as np

from agent.drivers.processes.shared_memory import SharedSlots
from agent.drivers.system.extras import site_advice
from agent.drivers.system.memory_tuning import trim_heap
from agent.foundation.errors import AtollError, Busy, UsageError
from agent.logic.serving.batch_selection import BatchSettings, BatchSizes, groups
from agent.logic.serving.error_responses import MemoryShortage
from agent.logic.serving.fair_queue import flow_requests_max
from agent.logic.serving.onnx.parallel_run_choice import ParallelChoice
from agent.logic.serving.onnx.ultralytics_signature import ANSWER
from agent.logic.serving.request import InferRequest, RequestParser
from agent.logic.serving.shared_memory_doorbell import JOINED_MAX, NOT_RUN, RunStats, join_rings
from agent.workers.onnx.batch_safety import run_together
from agent.workers.onnx.request_queue import GpuInbox, WorkQueue
from agent.workers.runtime.exceptions import RunFailed, Terminated
from agent.workers.runtime.request_state import GatewayConnection, Run, Work
from agent.workers.runtime.session import ModelSession, run_options
from agent.workers.runtime.tensors import Array, array_of, check_answer_size, least_elements, send_answer

EXIT_STUCK = 70
"""Exit status when native code did not stop (``EX_SOFTWARE``)."""
STUCK_AFTER_S = 1.0
"""CPU time that a run may take to stop. On a busy machine that can last many times as long."""
BLOCKED_AFTER_S = 15.0
"""Time to stop for a run that does not use the CPU."""
CANCEL_CHECK_S = 0.02
"""Interval of the check for cancelled requests; deadlines are met exactly."""
LINGER_S = 1.0
"""Time for which the watchdog keeps checking after the last run: waking it for each run would slow every run."""
LARGE_BYTES = 2 << 20
"""Above this size, memory is returned to the system when the model has been idle for ``IDLE_S``."""
IDLE_S = 2.0
TRIM_EVERY_S = 1.0
RUN_OVERHEAD_US = 60
"""What a run costs outside the model: the queue, the watchdog, a packet and a wake-up. A batch pays it once."""
FEW_ELEMENTS = 4096
"""The size of a smaller answer is not checked before the run, which would slow small requests."""

_PreparePicture = Callable[[InferRequest, memoryview], tuple[Array, Callable[[Array], bytes]]]
_Compute = Callable[[ModelSession, Any], Any]
"""Runs requests in a session, with these ``RunOptions``."""


@dataclass(slots=True)
class ScheduledModel:
    """A loaded model, its batch sizes, and the site name for its answers."""

    session: ModelSession
    site: str
    sizes: BatchSizes = field(default_factory=lambda: BatchSizes(1))
    used_at: float = 0.0
    """Monotonic seconds."""
    parser: RequestParser = field(init=False)
    row_elements: int = field(init=False)
    """Of the answer for one row, as far as the shapes say."""
    takes_batches: bool = field(init=False)
    parallel: ModelSession | None = None
    """The second session, with several threads for each run."""
    asks_at: float = math.inf
    """The time from which a long run asks for a second session; infinite if it has asked, or will get none."""
    choice: ParallelChoice = field(default_factory=ParallelChoice)
    pictures: _PreparePicture | None = None
    """``UltralyticsImages.prepare``, from the first request with a picture on."""
    is_on_gpu: bool = False

    def __post_init__(self) -> None:
        """Create the parser for the model's signature."""
        self.parser = RequestParser(self.session.signature)
        self.takes_batches = self.session.signature.takes_batches
        self.row_elements = sum(least_elements(spec, 1) for spec in self.session.signature.outputs)

    def drop_parallel(self) -> None:
        """Free the second session, until a long run asks for it again."""
        self.parallel, self.asks_at = None, 0.0


@dataclass(slots=True)
class _Prepared:
    """A parsed request with its input arrays."""

    work: Work
    request: InferRequest
    inputs: list[Array]
    shape: tuple[Hashable, int]
    """Its form and its rows, as ``serving.batch_selection`` counts them."""
    read_output: Callable[[Array], bytes] | None = None
    """Makes the answer to a request with a picture."""


class Runner:
    """The serving threads; models can be added and removed while they run."""

    def __init__(
        self,
        threads: int,
        *,
        batching: BatchSettings = BatchSettings(),  # noqa: B008 - frozen
        has_gpu: bool = False,
        exit_process: Callable[[int], Any] = os._exit,
    ) -> None:
        """Start the watchdog; at most ``threads`` requests run on the CPU at once."""
        self.threads = threads
        self._batching = batching
        self.models: dict[bytes, ScheduledModel] = {}
        self.on_evicted: Callable[[list[Work]], bool] = lambda _: False
        """Called with requests for a model without a session; True if it will be reloaded."""
        self.on_slow: Callable[[bytes], None] = lambda _: None
        """Called with the key of a model that could use a second session."""
        self._parallel: list[ModelSession] = []
        """The second sessions that run now, one entry for each run."""
        self._exit = exit_process
        self._permits: queue.SimpleQueue[None] = queue.SimpleQueue()
        """A semaphore: that of ``threading`` is written in Python, and slow."""
        for _ in range(threads):
            self._permits.put(None)
        self._unused_options: list[Any] = []
        """``RunOptions`` of runs that have ended by themselves, at most one for each thread."""
        self._runs: set[Run] = set()
        self._queues: WeakSet[WorkQueue] = WeakSet()
        """One for each attached gateway."""
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._next_check = math.inf
        self._lingers_until = 0.0
        self._trim_at = math.inf
        self._grown: WeakKeyDictionary[ModelSession, float] = WeakKeyDictionary()
        """Sessions that had large inputs, and when last; a model that is unloaded meanwhile is not kept."""
        self._start(self._watchdog, "watchdog")
        self._has_gpu, self._gpu_inbox = has_gpu, GpuInbox()
        self._for_gpu: dict[Work, tuple[ScheduledModel, _Prepared]] = {}
        if has_gpu:
            self._start(self._serve_gpu, "runner-gpu")

    def attach(self, doorbell: socket.socket, slots: SharedSlots) -> None:
        """Serve a gateway until its end of the doorbell closes."""
        doorbell.setblocking(True)
        slots.runners = self._runners(slots)
        link = GatewayConnection(doorbell, slots, listeners=self.threads)
        waiting = WorkQueue(link, self.threads, self._rows_max, self._batching)
        with self._lock:
            self._queues.add(waiting)
        for number in range(self.threads):
            self._start(partial(self._serve, link, waiting), f"runner-{number}")

    def put(self, works: list[Work]) -> None:
        """Run requests that waited while their model was reloaded, in a new thread."""
        self._start(partial(self._run_works, works), "reloaded")

    def trim_soon(self) -> None:
        """Return freed memory to the system soon (``malloc_trim``)."""
        with self._changed:
            if self._trim_at == math.inf:
                self._trim_at = time.monotonic() + TRIM_EVERY_S
                self._changed.notify()

    def _start(self, target: Callable[[], None], name: str) -> None:
        threading.Thread(target=target, name=name, daemon=True).start()

    def _runners(self, slots: SharedSlots) -> int:
        """Return how many requests of one application can run on the CPU at once."""
        return min(self.threads, flow_requests_max(slots.slots))

    def _rows_max(self, key: bytes, *, is_on_gpu: bool = False) -> int:
        loaded = self.models.get(key)
        return 1 if loaded is None or loaded.is_on_gpu != is_on_gpu else loaded.sizes.most

    # --- running ---------------------------------------------------------------------------------
    def _serve_gpu(self) -> None:
        waiting = WorkQueue(self._gpu_inbox, 1, partial(self._rows_max, is_on_gpu=True), self._batching)
        works: list[Work] = []
        while works := waiting.take(works):
            self._run_on_gpu(works)

    def _run_on_gpu(self, works: list[Work]) -> None:
        # The model may have been loaded again between two of them.
        for loaded, pairs in groupby(map(self._for_gpu.pop, works), lambda pair: pair[0]):
            self._run_groups(loaded, [prepared for _, prepared in pairs])

    def _serve(self, link: GatewayConnection, waiting: WorkQueue) -> None:
        works: list[Work] = []
        while works := waiting.take(works):
            self._run_works(works)
        link.leave()

    def _serve_stranded(self, waiting: WorkQueue) -> None:
        works: list[Work] = []
        while works := waiting.take_stranded(works):
            self._run_works(works)

    def _run_works(self, works: list[Work]) -> None:
        self._permits.get()
        try:
            self._run_batches(works)
        finally:
            self._permits.put(None)

    def _run_batches(self, works: list[Work]) -> None:
        loaded = self.models.get(works[0].ring.key)
        if loaded is None and self.on_evicted(works):
            return
        if loaded is not None:
            loaded.used_at = time.monotonic()
            if self._has_gpu:  # the gateway predicts waits for the device that is in use
                slots = works[0].link.slots
                slots.runners = 1 if loaded.is_on_gpu else self._runners(slots)
        ready = self._prepare_all(works, loaded)
        if loaded is None:
            return  # all were refused
        if loaded.is_on_gpu and self._has_gpu:
            for prepared in ready:
                self._for_gpu[prepared.work] = loaded, prepared
                self._gpu_inbox.put(prepared.work)
        elif len(ready) == 1:
            self._run_alone(loaded, ready[0])
        else:
            self._run_groups(loaded, ready)

    def _run_groups(self, loaded: ScheduledModel, ready: Sequence[_Prepared]) -> None:
        for group in groups([prepared.shape for prepared in ready], loaded.sizes):
            members = [ready[index] for index in group]
            if len(members) == 1 or not self._run_together(loaded, members):
                for member in members:
                    if not member.work.is_answered:
                        self._run_alone(loaded, member)

    def _prepare_all(self, works: list[Work], loaded: ScheduledModel | None) -> list[_Prepared]:
        """Return the requests that can run; the others are answered with an error."""
        ready: list[_Prepared] = []
        for work in works:
            begun = time.monotonic()
            try:
                if begun >= work.deadline or work.is_cancelled:
                    raise Terminated("too late to begin")
                ready.append(self._prepare(work, loaded))
                work.input_us = round((time.monotonic() - begun) * 1e6)
            except (AtollError, MemoryError) as error:
                self.fail(work, error)
        return ready

    def _prepare(self, work: Work, loaded: ScheduledModel | None) -> _Prepared:
        """Parse a request; its arrays are views of its slot."""
        if loaded is None:
            raise Busy("the model is not loaded", why="it has just been withdrawn")
        request, body = work.parse(loaded.parser)
        if request.outputs and request.outputs[0].spec is ANSWER:
            # The watchdog does not see this: decoding cannot be stopped, so it would end the process.
            with _handling_picture(work, loaded.session):
                loaded.pictures = loaded.pictures or _picture_preparation(loaded.session)
                tensor, read_output = loaded.pictures(request, body)
            return _Prepared(work, request, [tensor], (tensor.shape, len(tensor)), read_output)
        if loaded.takes_batches:
            work.rows = request.rows or 1
        if work.rows * loaded.row_elements > FEW_ELEMENTS:
            check_answer_size(request, request.rows if loaded.sizes.may_join else 0, len(work.slot))
        inputs = [array_of(tensor, body) for tensor in request.inputs]
        return _Prepared(work, request, inputs, (request.form, request.rows))

    def _run_alone(self, loaded: ScheduledModel, one: _Prepared) -> None:
        def run(session: ModelSession, options: Any) -> list[Array]:
            if one.read_output is None:
                return session.run(one.request, one.inputs, options)
            return [_first_output(session, one.inputs[0], options)]

        try:
            found, run_us, cost_us = self._run(loaded, [one], run)
        except (AtollError, MemoryError) as error:
            self.fail(one.work, error)
            return
        self._answer(loaded, one, found, RunStats(run_us=run_us, rows_together=one.work.rows))
        # Pictures on the CPU are not batched, so that each runner decodes its own.
        if loaded.sizes.may_join and (loaded.is_on_gpu or one.read_output is None):
            loaded.sizes.record(*one.shape, cost_us + RUN_OVERHEAD_US)

    def _run_together(self, loaded: ScheduledModel, members: Sequence[_Prepared]) -> bool:
        """Run requests as a batch; False if they have to run one by one.

        One request that the model refuses must not fail the others.
        """
        if members[0].read_output is not None and not loaded.is_on_gpu:
            return False
        try:
            found, run_us, cost_us = self._run(loaded, members, partial(_run_joined, members))
        except (UsageError, RunFailed, MemoryShortage, MemoryError):
            return False
        except Terminated as error:
            for member in members:
                if not member.work.is_answered:
                    self.fail(member.work, error)
            return True
        if found is None:  # its rows are not independent after all
            loaded.sizes = BatchSizes(1)
            return False
        form, rows = members[0].shape[0], sum([member.shape[1] for member in members])
        loaded.sizes.record(form, rows, cost_us + RUN_OVERHEAD_US)
        self._answer_all(loaded, members, found, run_us)
        return True

    def _run(self, loaded: ScheduledModel, members: Sequence[_Prepared], run: _Compute) -> tuple[Any, int, int]:
        """Call ``run`` with one of the model's sessions.

        Returns:
            Its result, its duration, and its cost for the choice of batch sizes, in microseconds. On the CPU the cost
            is the time on one idle core: a run that had to wait for a core must not make its batch size look bad.
        """
        works, size = [], 0
        for member in members:
            works.append(member.work)
            for array in member.inputs:
                size += array.nbytes
        is_quiet = works[-1].ring.is_quiet
        if is_quiet and (session := self._parallel_session(loaded, size)) is not None:
            self._parallel.append(session)
            try:
                found, run_us = self._run_watched(session, works, size, run)
            finally:
                self._parallel.remove(session)
            return found, run_us, loaded.choice.record_parallel(size, run_us, works[0].ended_at)
        cpu_s = time.thread_time()
        found, run_us = self._run_watched(loaded.session, works, size, run)
        cpu_us = (time.thread_time() - cpu_s) * 1e6
        if is_quiet:
            loaded.choice.record_single(size, cpu_us)
            now = works[0].ended_at
            if now >= loaded.asks_at and loaded.choice.is_worthwhile(size, now):
                loaded.asks_at = math.inf
                self.on_slow(works[0].ring.key)
        return found, run_us, round(cpu_us) if loaded.session.computes_in_caller else run_us

    def _parallel_session(self, loaded: ScheduledModel, size: int) -> ModelSession | None:
        """Return the second session if a run should use it.

        Runs of one session share its threads, but those of two sessions would compete for the cores.
        """
        session = loaded.parallel
        if session is None or any(other is not session for other in self._parallel):
            return None
        return session if loaded.choice.is_worthwhile(size, time.monotonic()) else None

    def _run_watched(self, session: ModelSession, works: list[Work], size: int, run: _Compute) -> tuple[Any, int]:
        """Call ``run`` under the watchdog; return its result and duration. ``size``: bytes of the inputs."""
        is_large = size > LARGE_BYTES
        is_shrinking = (is_large or session.uses_cuda) and not session.keeps_memory
        options = run_options(is_shrinking=True, uses_cuda=session.uses_cuda) if is_shrinking else self._options()
        current = Run(works, options)
        for work in works:
            work.mark_running(True)
        self._watch(current)
        try:
            begun = time.monotonic()
            if all(work.is_over for work in works):
                raise Terminated("too late to begin")
            for work in works:
                work.run_at = begun
            found = run(session, current.options)
            ended = time.monotonic()
            for work in works:
                work.ended_at = ended
            return found, max(1, round((ended - begun) * 1e6))
        finally:
            self._unwatch(current)
            if not is_shrinking and current.stopped_at == math.inf:
                self._unused_options.append(current.options)
            for work in works:
                if not work.is_answered:  # else another request may run in its slot
                    work.mark_running(False)
            if is_large:
                with self._changed:
                    self._grown[session] = time.monotonic()
                self.trim_soon()

    def _options(self) -> Any:
        try:
            return self._unused_options.pop()
        except IndexError:
            return run_options()

    # --- answers ---------------------------------------------------------------------------------
    def _answer_all(
        self, loaded: ScheduledModel, members: Sequence[_Prepared], found: Sequence[Sequence[Array]], run_us: int
    ) -> None:
        """Answer a batch. Small answers are announced in one packet; a large one would keep the others waiting."""
        link, together = members[0].work.link, len(members)
        rows = sum([member.work.rows for member in members])
        is_small = together <= JOINED_MAX and together * sum([array.size for array in found[0]]) <= FEW_ELEMENTS
        held: list[bytes] = []
        ran = RunStats(run_us=run_us, together=together, rows_together=rows)
        further = RunStats(run_us=run_us, together=together, rows_together=rows, is_first=False)
        for member, outputs in zip(members, found, strict=True):
            if not member.work.is_answered:
                self._answer(loaded, member, outputs, ran, held if is_small and member.work.link is link else None)
                ran = further
        if held:
            link.send(join_rings(held))

    def _answer(
        self,
        loaded: ScheduledModel,
        one: _Prepared,
        outputs: Sequence[Array],
        ran: RunStats,
        held: list[bytes] | None = None,
    ) -> None:
        session = loaded.session
        try:
            if one.read_output is not None:
                with _handling_picture(one.work, session):
                    outputs = [np.array([one.read_output(outputs[0])], object)]
                if not loaded.is_on_gpu:  # the picture has occupied the runner before and after the run, too
                    run_us = one.work.input_us + round((time.monotonic() - one.work.run_at) * 1e6)
                    ran = replace(ran, run_us=run_us)
            if one.request.wants_classes:
                outputs = [
                    session.classified(output, wanted) if wanted.classes else output
                    for wanted, output in zip(one.request.outputs, outputs, strict=True)
                ]
            send_answer(one.work, one.request, outputs, session.signature, loaded.site, ran, held=held)
        except (AtollError, MemoryError) as error:
            one.work.fail(error, ran)
        self._trim_after(one.work)

    def fail(self, work: Work, error: AtollError | MemoryError) -> None:
        """Answer a request with an error."""
        self._trim_after(work)
        work.fail(error, NOT_RUN)

    def _trim_after(self, work: Work) -> None:
        if work.ring.body_bytes > LARGE_BYTES:
            self.trim_soon()

    # --- deadlines -------------------------------------------------------------------------------
    def _watch(self, run: Run) -> None:
        with self._lock:
            self._runs.add(run)
            for work in run.works:
                if work.deadline < self._next_check:  # always if the watchdog sleeps
                    self._changed.notify()

    def _unwatch(self, run: Run) -> None:
        with self._lock:
            self._runs.discard(run)

    def _check_run(self, run: Run, now: float) -> None:
        """Answer overdue requests of a batch; stop the run if none is left."""
        # An answered request stays over, although its slot may hold another one, with its own cancellation.
        over = [work for work in run.works if work.is_answered or work.is_over]
        if len(run.works) > 1:
            for work in over:
                if not work.is_answered and now < run.stopped_at:
                    work.mark_running(False)
                    self.fail(work, Terminated("over time"))
        if len(over) == len(run.works):
            run.stop(now)

    def _watchdog(self) -> None:
        with self._changed:
            while True:
                now = time.monotonic()
                self._next_check = self._check_runs(now)
                if now >= self._trim_at:
                    self._trim(now)
                wake_at = min(self._next_check, self._trim_at)
                self._changed.wait(None if wake_at == math.inf else max(wake_at - now, 0.0))

    def _trim(self, now: float) -> None:
        """Return free memory to the system, also that of idle sessions which had large inputs."""
        idle = [session for session, used_at in self._grown.items() if now - used_at >= IDLE_S]
        for session in idle:
            del self._grown[session]
        if idle:
            self._start(partial(self._shrink, idle), "shrink")
        self._trim_at = now + TRIM_EVERY_S if self._grown else math.inf
        trim_heap()

    def _shrink(self, sessions: Sequence[ModelSession]) -> None:
        self._permits.get()
        for session in sessions:
            session.shrink()  # raises nothing
        self._permits.put(None)
        trim_heap()

    def _check_runs(self, now: float) -> float:
        """Check every run; return the time of the next check."""
        if self._runs:
            self._lingers_until = now + LINGER_S
        next_check = now + CANCEL_CHECK_S if now < self._lingers_until else math.inf
        if any(0 < run.works[0].run_at <= now - CANCEL_CHECK_S for run in self._runs):
            for waiting in self._queues:
                if waiting.has_stranded:  # each thread takes a request, and the slots limit those
                    self._start(partial(self._serve_stranded, waiting), "stranded")
        for link in {work.link for run in self._runs for work in run.works}:
            link.check_closed()
        for run in self._runs:
            self._check_run(run, now)
            if now >= run.stopped_at + STUCK_AFTER_S and (
                run.cpu_s_since_stop() >= STUCK_AFTER_S or now >= run.stopped_at + BLOCKED_AFTER_S
            ):
                self._exit(EXIT_STUCK)
            if run.stopped_at == math.inf:
                left = (work.deadline for work in run.works if not work.is_answered)
                next_check = min(next_check, *left)
        return next_check


def _run_joined(members: Sequence[_Prepared], session: ModelSession, options: Any) -> list[list[Array]] | None:
    """As ``run_together``, also for pictures."""
    inputs = [member.inputs for member in members]
    if members[0].read_output is None:
        return run_together(session, [member.request for member in members], inputs, options)
    output = _first_output(session, np.concatenate([tensor for (tensor,) in inputs]), options)
    return [[row[None]] for row in output] if len(output) == len(members) else None


def _first_output(session: ModelSession, tensor: Array, options: Any) -> Array:
    signature = session.signature
    return session.run_named([signature.outputs[0].name], {signature.inputs[0].name: tensor}, options)[0]


@contextlib.contextmanager
def _handling_picture(work: Work, session: ModelSession) -> Iterator[None]:
    work.mark_running(True)  # so that it is blamed if its picture crashes the decoder
    try:
        yield
    except (AtollError, MemoryError):
        raise
    except Exception as error:  # noqa: BLE001 - of Pillow or numpy, and other requests go on
        raise RunFailed(f"model {session.name!r} failed on this image", why=type(error).__name__) from None
    finally:
        work.mark_running(False)


def _picture_preparation(session: ModelSession) -> _PreparePicture:
    try:
        from agent.workers.onnx.ultralytics_images import UltralyticsImages  # noqa: PLC0415 - it needs Pillow
    except ModuleNotFoundError:
        raise RunFailed("this site lacks the package pillow", mend=site_advice("images")) from None
    notes = session.runtime_session.get_modelmeta().custom_metadata_map  # the signature may lack long ``names``
    return UltralyticsImages(notes, session.signature.inputs[0]).prepare


def end_process(broken: threading.ExceptHookArgs) -> None:
    """End the process after an unexpected error in a thread: its requests would never be answered."""
    traceback.print_exception(broken.exc_type, broken.exc_value, broken.exc_traceback)
    sys.stderr.flush()
    os._exit(EXIT_STUCK)
