"""Measures a version's accuracy on this site's held-out rows before it is loaded, if its rollout names a ``target``.

The version runs in a worker of its own that ends with the measurement, so its code cannot keep a row for later
requests. A confined process reads the rows and asks that worker in the gateway's place (``agent.workers.accuracy``);
this process gets only counts. Calls that the code makes of other models stay at this site.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from agent.daemon.models.model_files import closed_afterwards
from agent.daemon.models.model_test_load import ModelTestLoad
from agent.daemon.models.worker_gateway_links import DEDICATED_SLOTS, GatewayLinks, ToGateway
from agent.daemon.models.worker_plan import WorkerPlan
from agent.daemon.models.worker_process import Supervision
from agent.drivers.datasets.labelled_residency import OUTDATED, is_outdated
from agent.drivers.processes.child_process import bare_environment
from agent.drivers.processes.shared_memory import SharedSlots, doorbell_pair
from agent.drivers.system.extras import site_advice
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process_async
from agent.drivers.training.holdout_files import Holdout
from agent.foundation.errors import AtollError, Busy, Corruption, NotFound, UsageError
from agent.logic.serving.named.model_names import needs_code
from agent.logic.site.site_events_and_effects import (
    AccuracyChecked,
    AccuracyRequirement,
    BlobDamaged,
    LoadModel,
    ModelFailed,
)
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.accuracy_messages import AccuracyReply, AccuracyRequest, AskedWorker
from agent.wire.catalog_documents import ModelVersion, Rollout
from agent.wire.engines import ENGINES
from agent.wire.gateway_control_messages import AttachWorker
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.model_kinds import FOLDER_KINDS

MEASURING = "its accuracy on this site's held-out rows is being measured"
MEASURING_S_MAX = 4 * 3600.0
"""Time limit of a measurement; it allows a minute for each text of a language model."""
RETRY_S = 10.0
TRIES_MAX = 3
"""Attempts to load a version. A version that needs a model server is tried until that server answers."""

_log = logging.getLogger("atoll.processes")


class _NotAllowed(Exception):
    """The version has turned out to need code that may not see the rows."""


class _CodeAwaited(Busy):
    """The code that prepares the version's input is not here yet."""


class AccuracyCheck:
    """The measurements of one site, one at a time."""

    def __init__(
        self,
        plan: WorkerPlan,
        supervision: Supervision,
        to_gateway: ToGateway,
        numbers: Iterator[int],
        log_of: Callable[[ModelVersion], Path],
    ) -> None:
        """``numbers``: for connections to the gateway. ``log_of`` returns a model's log."""
        self._plan, self._site = plan, supervision
        self._to_gateway, self._numbers, self._log_of = to_gateway, numbers, log_of
        self._running: dict[bytes, tuple[LoadModel, asyncio.Task[object]]] = {}
        self._passed: dict[bytes, LoadModel] = {}
        """What has passed already, so that a version is not measured again when its worker restarts."""
        self._turn = asyncio.Lock()

    @property
    def names(self) -> set[str]:
        """The models that are being measured."""
        return {wanted.version.name for wanted, _ in self._running.values()}

    def admit(self, wanted: LoadModel, load: Callable[[LoadModel], None]) -> None:
        """Call ``load`` once the version has passed or needs no measurement; else tell the site that it has failed."""
        judged, key = wanted.judged, wanted.key
        if key in self._running and self._running[key][0] == wanted:
            return
        has_passed = self._passed.get(key) == wanted
        self.forget(key)
        if judged is None:
            load(wanted)
        elif has_passed:
            self._pass(wanted, load)
        elif why := probe_obstacle(self._plan, wanted.version, judged):
            self._skip(wanted, load, why)
        elif not judged.target:  # the shared workers measure by IDX files
            self._report(wanted)
            load(wanted)
        else:
            self._running[key] = wanted, self._site.spawn(self._judge(wanted, judged, load))

    def configure(self, plan: WorkerPlan, load: Callable[[LoadModel], None]) -> None:
        """Use this plan; a measurement whose data set or server has changed begins again, if it still may."""
        before, self._plan = self._plan, plan
        for wanted, _ in tuple(self._running.values()):
            if _used(before, wanted) != _used(plan, wanted):
                self.forget(wanted.key)
                self.admit(wanted, load)

    def forget(self, key: bytes) -> None:
        """The version is no longer wanted."""
        self._passed.pop(key, None)
        if key in self._running:
            self._running.pop(key)[1].cancel()

    async def stop(self) -> None:
        """End all measurements."""
        tasks = [task for _, task in self._running.values()]
        for key in tuple(self._running):
            self.forget(key)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _pass(self, wanted: LoadModel, load: Callable[[LoadModel], None]) -> None:
        self._passed[wanted.key] = wanted
        self._report(wanted)
        load(replace(wanted, judged=None))

    def _skip(self, wanted: LoadModel, load: Callable[[LoadModel], None], why: str) -> None:
        _log.info("model %s is not judged by accuracy here: %s", _label(wanted.version), why)
        self._report(wanted, why)
        load(replace(wanted, judged=None))

    def _report(self, wanted: LoadModel, why_skipped: str = "") -> None:
        """Not at once, because the site may still be carrying out the effects that came with ``wanted``."""
        asyncio.get_running_loop().call_soon(self._site.feed, AccuracyChecked(wanted.key, why_skipped))

    async def _judge(self, wanted: LoadModel, judged: AccuracyRequirement, load: Callable[[LoadModel], None]) -> None:
        version, key = wanted.version, wanted.key
        self._site.feed(ModelFailed(key, MEASURING, is_temporary=True))
        try:
            found = await self._measure_patiently(wanted, judged)
        except _NotAllowed as error:
            del self._running[key]
            self._skip(wanted, load, str(error))
            return
        except (AtollError, OSError) as error:
            found = AccuracyReply(problem=getattr(error, "why", "") or str(error))
        damaged = await self._site.files.damaged(version) if found.problem else None
        del self._running[key]
        see = f"atoll model logs {version.name}"
        of_rows = f"{found.rows} held-out rows of {judged.holdout!r}"
        accuracy = found.right / max(1, found.rows)
        bound = self._plan.holdouts.get(judged.holdout)
        tells_figures = bound is not None and not bound.has_floor
        if damaged is not None:
            self._site.feed(BlobDamaged(damaged))
        elif found.problem:
            reason = f"it cannot be judged by {judged.holdout!r}: {found.problem}; see also {see}"
            self._site.feed(ModelFailed(key, reason))
        elif accuracy < judged.accuracy_min:
            failed = f"; {found.failed} requests have failed, see {see}" * bool(found.failed)
            told = f"{accuracy:.3f}" if tells_figures else "too low"
            reason = f"its accuracy on {of_rows} is {told}; {judged.accuracy_min:g} is asked for"
            self._site.feed(ModelFailed(key, reason + failed * tells_figures))
        else:
            told = f"{accuracy:.3f}" if tells_figures else "high enough"
            _log.info("model %s: its accuracy on %s is %s", _label(version), of_rows, told)
            self._pass(wanted, load)

    async def _measure_patiently(self, wanted: LoadModel, judged: AccuracyRequirement) -> AccuracyReply:
        tries = 0
        while True:
            try:
                async with self._turn:
                    return await self._measure(wanted, judged)
            except Busy as error:
                tries += not isinstance(error, _CodeAwaited)
                if tries >= TRIES_MAX and not wanted.version.kind.keeps_trying:
                    raise
                self._site.feed(ModelFailed(wanted.key, error.why or error.what, is_temporary=True))
            await asyncio.sleep(RETRY_S)

    async def _measure(self, wanted: LoadModel, judged: AccuracyRequirement) -> AccuracyReply:
        version = wanted.version
        bound = self._plan.holdouts[judged.holdout]
        if not bound.has_floor and is_outdated(bound.folder, ()):  # every member could read the accuracy
            raise Busy(OUTDATED)
        if find_spec("torch") is None:
            raise UsageError(f"the data are read with PyTorch, which is not installed here; {site_advice('train')}")
        async with AsyncExitStack() as stack:
            workers = [await self._start(version, stack)]
            metadata = workers[0].loaded.metadata
            if needs_code(metadata):
                self._site.feed(ModelFailed(wanted.key, MEASURING, is_temporary=True, metadata=metadata))
                workers.append(await self._start_code(judged, stack))
            request = _request(self._plan.holdouts[judged.holdout], judged, tuple(workers))
            return await _run(request, self._log_of(version))

    async def _start_code(self, judged: AccuracyRequirement, stack: AsyncExitStack) -> AskedWorker:
        """As ``_start``, for the job's code that prepares a trained model's input."""
        if judged.load is None:
            raise UsageError(
                "its input needs its job's code; push it under the name and version that the job has published"
            )
        if why := judged.load_refusal or find_obstacle(self._plan, judged.load, judged):
            raise _NotAllowed(why)
        try:
            return await self._start(judged.load, stack)
        except (NotFound, Corruption, AttemptFailed) as error:  # the site fetches it, or its packages
            raise _CodeAwaited(f"its accuracy is measured when its job's code is here: {error}") from None

    async def _start(self, version: ModelVersion, stack: AsyncExitStack) -> AskedWorker:
        """Load the version in a worker that ends with ``stack``."""
        plan, kind = self._plan, version.kind
        ends = stack.enter_context(closed_afterwards())

        def connect(message: object, descriptors: Sequence[int]) -> bool:
            """Keep the connection for requests; the gateway gets only that for the code's calls."""
            if not isinstance(message, AttachWorker):
                return kind.needs_approval and self._to_gateway(message, descriptors)
            ends.extend(map(os.dup, descriptors[:2]))
            return kind.needs_approval and self._attach_calls(message, descriptors[2:])

        links = GatewayLinks(connect, DEDICATED_SLOTS, plan.slot_bytes, self._numbers)
        stack.callback(links.end)
        launch = self._site.placer.keep_off_engines(plan.trial(version))
        trial = ModelTestLoad(launch, log=self._log_of(version), connect=links.renew, needs_sandbox=kind.needs_sandbox)
        providers = plan.providers if kind.is_shared or (kind.tries_gpu and plan.gpus) else ()
        with closed_afterwards() as descriptors:
            message = await self._site.files.open(version, providers, descriptors)
            loaded = await stack.enter_async_context(trial.running(message, descriptors))
        return AskedWorker(loaded, *ends[:2])

    def _attach_calls(self, message: AttachWorker, calls: Sequence[int]) -> bool:
        """Give the gateway a worker that takes no requests, and whose calls stay at this site."""
        (ours, theirs), memory = doorbell_pair(), SharedSlots.create(1, 1)
        try:
            with ours, theirs:
                given = (ours.fileno(), memory.fileno(), *calls)
                return self._to_gateway(replace(message, stays_here=True), given)
        finally:
            memory.close()


def find_obstacle(plan: WorkerPlan, version: ModelVersion, judged: AccuracyRequirement) -> str:
    """Why the settings do not let the rows go to this version; empty if they do."""
    if version.kind.is_adapter:
        return "the accuracy of an adapter cannot be measured, because it runs only in the engine of its base model"
    if version.kind.engine in FOLDER_KINDS:
        label = ENGINES[version.kind.engine].label
        return f"the accuracy of a model in {label} cannot be measured, because that would take an engine of its own"
    if not (judged.target or version.kind.is_shared):
        return "its rollout names no target"
    bound = plan.holdouts.get(judged.holdout)
    if bound is None:
        return f"no dataset {judged.holdout!r} for it"
    if not bound.may_judge(version.name):
        return f"dataset {judged.holdout!r} has a privacy budget, or its setting models does not list it"
    return _why_rows_may_not_go(plan, bound, version, judged) if judged.target else ""


def _why_rows_may_not_go(plan: WorkerPlan, bound: Holdout, version: ModelVersion, judged: AccuracyRequirement) -> str:
    if version.kind.needs_approval and not bound.may_run(is_approved=judged.is_approved):
        return f"the setting code of dataset {judged.holdout!r} does not allow its code"
    if not bound.may_ask(version.name, is_approved=judged.is_approved):
        return f"the setting models of dataset {judged.holdout!r} does not list it"
    server = plan.upstreams.get(version.upstream_name)
    if version.kind.needs_upstream and server is not None and server.is_public:
        return "its upstream is public, and rows do not leave the site"
    return ""


def probe_obstacle(plan: WorkerPlan, version: ModelVersion, judged: AccuracyRequirement) -> str:
    """As ``find_obstacle``, but it also tries to open the IDX files of a test without a target."""
    why = find_obstacle(plan, version, judged)
    if why or judged.target:
        return why
    try:
        with closed_afterwards() as descriptors:
            descriptors.extend(plan.holdouts[judged.holdout].opened())
    except OSError as error:
        return f"its rollout names no target, and the IDX files of {judged.holdout!r} do not open: {error.strerror}"
    return ""


def _used(plan: WorkerPlan, wanted: LoadModel) -> tuple[object, object]:
    """The settings on which the measurement of this version depends."""
    holdout = wanted.judged.holdout if wanted.judged else ""
    return plan.holdouts.get(holdout), plan.upstreams.get(wanted.version.upstream_name)


def _label(version: ModelVersion) -> str:
    return f"{version.name}:{version.version}"


def _request(bound: Holdout, judged: AccuracyRequirement, workers: tuple[AskedWorker, ...]) -> AccuracyRequest:
    terms = Rollout(
        target=judged.target, inputs=judged.inputs, classes=judged.classes, answer_field=judged.answer_field
    )
    return AccuracyRequest(
        str(bound.folder), bound.query, bound.share, bound.memory_bytes, terms, workers, bound.minimum, bound.notation
    )


async def _run(request: AccuracyRequest, log: Path) -> AccuracyReply:
    with await asyncio.to_thread(log.open, "ab") as output:
        done = await run_process_async(
            module_command("agent.workers.accuracy.measurement"),
            MEASURING_S_MAX,
            pass_fds=[fd for worker in request.workers for fd in (worker.doorbell, worker.memory)],
            cwd="/",
            env=bare_environment(),
            process_group=0,
            stdin=pack(request),
            stderr=output,
        )
    if done.is_late:
        return AccuracyReply(problem=f"it takes more than {MEASURING_S_MAX / 3600:g} hours")
    if done.failure:
        raise Busy(f"the data cannot be read: {done.failure}")
    return unpack(AccuracyReply, done.output)
