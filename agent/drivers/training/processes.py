"""Manages the site's training processes: a warm trainer for each job, and one process for aggregation.

A job trains with a recipe or with its own code, whose bundle is then given with each request.

In ``jobs_dir/<job id>/`` the trainer may write only to ``work/``. The control process writes means beside it,
and the trainer's last log. All files are temporary; the caller copies results to the blob store.

This module imports neither PyTorch nor numpy. If a process dies, the current call fails, and the next one
starts a new process.
"""

import asyncio
import contextlib
import os
import shutil
import stat
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from agent.drivers.hardware.sysfs_facts import usable_memory_bytes
from agent.drivers.model_files.safetensors_files import read_header
from agent.drivers.processes.files_passed_to_workers import opened
from agent.drivers.processes.job_logs import JobLogs, append
from agent.drivers.processes.unpacked_wheels import UnpackedWheels
from agent.drivers.system.feature_registry import load_part
from agent.drivers.training.aggregation_process import AggregationProcess
from agent.drivers.training.code_resource_monitor import FIRST_CPU_S, CodeLimits, share_done
from agent.drivers.training.early_attempts import (
    NO_LISTENER,
    Advanced,
    EarlyAttempt,
    Listener,
    RoundKey,
    allows_early_attempts,
    copy_update,
)
from agent.drivers.training.fork_server_client import ForkServerClient
from agent.drivers.training.launcher_interface import RoundLauncher
from agent.drivers.training.model_limits import (
    DERIVED_LIMITS,
    VALUE_BYTES,
    SiteRoom,
    address_limit,
    at_site,
    check_gpus,
    file_size_limit,
)
from agent.drivers.training.privacy_filter_process import PrivacyFilter
from agent.drivers.training.private_round import READER, WEIGHT, PrivateRound
from agent.drivers.training.round_requests import ask_to_merge, ask_to_train, time_for_round
from agent.drivers.training.row_files import RowFiles
from agent.drivers.training.shard_folders import ShardFolders
from agent.drivers.training.trainer_client import (
    PREPARE_S_MAX,
    JobFiles,
    JobTrainer,
    OwnCode,
    do_nothing,
    no_alarms,
    read_code,
)
from agent.drivers.training.trainer_oom_restart_limit import TrainerMemoryLimits
from agent.drivers.training.trainer_slot import TrainerSlot
from agent.drivers.training.worker_process import WorkerProcess
from agent.foundation.errors import Busy, Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import JobId
from agent.foundation.valid_name_patterns import JOB_ID
from agent.logic.bundles.answer_checks import FALLBACKS, NAMES, PREDICT, TENSORS, AnswerForm, CheckedRows, Reaction
from agent.logic.bundles.code_bundle import Classes
from agent.logic.federation.state.events import NextRound
from agent.logic.training import built_in_metrics
from agent.logic.training.code_report_filter import (
    ACROSS_ROWS,
    BAD_ROW,
    COLUMN_UNCLEAR,
    FITTED_TO_BATCH,
    FITTED_TO_SITE,
    NO_EXAMPLE_HERE,
    START_DIFFERS,
)
from agent.logic.training.egress_policy import EgressPolicy, withhold
from agent.logic.training.export_verdict import Verdict, verdict_of
from agent.logic.training.round_assignment import (
    NO_ASSIGNMENT,
    RoundAssignment,
    checked_work,
    early_request,
    update_file,
)
from agent.logic.training.safetensors_header import HEAD_BYTES_MAX, TensorFile, check_start
from agent.logic.training.shard_selection import shards_of
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    CheckReply,
    CheckRequest,
    DataOutline,
    EvaluateReply,
    EvaluateRequest,
    ExportRequest,
    InitialiseRequest,
    InputOrderReply,
    InputOrderRequest,
    Interrupted,
    LoadCheckReply,
    LoadCheckRequest,
    LoadReply,
    LocalData,
    OutOfMemory,
    Paused,
    Plan,
    Rank,
    RowCheckRequest,
    RowDryRunReply,
    RowDryRunRequest,
    ServeRequest,
    TrainProgress,
    TrainReply,
    TrainRequest,
    Written,
)
from agent.wire.catalog_documents import Job
from agent.wire.data_report import ColumnInfo, DataReport
from agent.wire.limits import BLOB_BYTES_MAX
from agent.wire.mesh_calls import MetricCounts
from agent.wire.training_work import Span, Work, count_samples
from agent.wire.worker_settings import NO_DEVICE, DeviceSettings

TRAINERS_MAX = 8
"""Warm trainers: some 100 MiB each, besides PyTorch's memory, which they share. The least recently used is
ended first."""
OPTIMIZERS_BYTES_LEAST = 400 << 20
"""With a lower limit of memory, the fork server does not load PyTorch's compiler for own code, because trainers with
recipes would have it too."""
EXPORT_S_MAX = 300.0
"""Typically 6 s on a desktop, forty times that on a busy small board."""
ERASE_S_MAX = 90.0
"""A launcher has 30 s to end, and its guard tries as long to delete the folder."""
ON_THIS_MACHINE = "also with a launcher, the agent's machine must hold the dataset and one copy of the model"
WORK, SERVING, RESULT = "work", "work.serving", "work.result"
"""The folders of a job's trainers, which all print to ``work.log``. No process with rows can write to ``RESULT``."""


class TrainingResult(Struct):
    """The result of local training."""

    update: Path
    """The parameters after training (safetensors), or what the gate has made of them; temporary."""
    samples: int
    metrics: tuple[tuple[str, float], ...]
    """Metrics of the base parameters; then holdout (samples) and train_s."""
    counts: MetricCounts | None = None
    spans: tuple[Span, ...] = ()
    """The samples of a shared dataset that were used."""
    work: Work | None = None
    """None if the job's code does not tell, or if that may not leave the site."""


class Exported(Struct):
    """An exported ONNX model."""

    path: Path
    error_max: float
    """Largest difference from PyTorch, as a share of the output's largest value."""
    mixes_rows: bool = False
    """As in ``Written``."""
    answers: AnswerForm = ""
    rows: CheckedRows = ""
    """The kind of rows on which the export has checked the answers itself."""
    reaction: Reaction = ""


class TrainerProcess(Struct):
    """One process, for the site's status."""

    name: str
    job: str
    """Empty for the aggregation process and the fork server."""
    pid: int
    runtime: str
    sandbox: str
    start_s: float


class Trainers:
    """Starts trainers on demand and keeps them warm until their job is released."""

    def __init__(
        self,
        *,
        jobs_dir: Path,
        threads: int = 1,
        python: str = sys.executable,
        memory_bytes: int | None = None,
        kept_warm_s: float = 0.0,
        code_limits: CodeLimits = DERIVED_LIMITS,
        gpu: int = -1,
        device: DeviceSettings = NO_DEVICE,
        packages_dir: Path | None = None,
        secret: bytes = b"",
        is_trial: bool = False,
        is_at_site: bool = False,
        launcher: RoundLauncher | None = None,
    ) -> None:
        """``jobs_dir`` is created if missing; ``memory_bytes`` limits each process's private memory.

        ``kept_warm_s``: how long the fork server stays after the last job. ``code_limits``: for jobs' own code.
        ``gpu``: the one that trainers may use; -1: none. ``packages_dir``: for packages that jobs bring; None: in
        ``jobs_dir``. ``secret``: the site's, for the jobs' random numbers. ``is_trial``: as in ``PrivateRound``.
        ``is_at_site``: others may read the errors, so the text of those about data goes only to the job's log.
        ``launcher``: trains the rounds of own code on the site's hosts, unless the job has ``epsilon``.
        """
        self._launcher = launcher
        self._secret, self._is_trial, self._is_at_site = secret, is_trial, is_at_site
        self._jobs_dir = jobs_dir.absolute()
        self._packages = UnpackedWheels(packages_dir or self._jobs_dir / ".packages")
        self._threads, self._code_limits = threads, code_limits
        self._memory_bytes, self._has_gpu = memory_bytes, gpu >= 0
        self.gpu_fault = ""
        """Why the trainer of the latest round could not use its GPU; empty if it could, or got none."""
        self.memory = TrainerMemoryLimits(memory_bytes)
        self.logs = JobLogs(self._jobs_dir)
        self._fork_server = ForkServerClient(
            folder=self._jobs_dir / "fork-server",
            python=python,
            threads=threads,
            kept_s=kept_warm_s,
            gpu=gpu,
            device=device,
        )
        self._slots: dict[str, TrainerSlot] = {}
        self.aggregation = AggregationProcess(self._start_aggregation, self.make_folder)
        self.gate = PrivacyFilter(self._start_gate, self.locate_folder)
        self.shard_folders = ShardFolders(self.locate_folder)
        self._single_use: dict[WorkerProcess, str] = {}
        """Trainers for a single request, with their job."""
        self._starting: dict[object, str] = {}
        """The same, until their process is there; ``release`` removes them."""
        self._erasing: list[str] = []
        """Jobs whose files are being erased, so that no trainer may start."""
        self._row_trials: dict[str, Job] = {}
        """The job of each running ``try_rows``, by the id of the trial."""
        self.on_failed_parts: Callable[[Job, int], object] = lambda _job, _failed: None
        """See ``PrivateRound.note_failed``."""
        self.find_alarms: Callable[[Job], Awaitable[bytes]] = no_alarms
        """See ``JobTrainer.prepare``; set by the feature ``learning``."""
        self._uses = 0
        self._freed = asyncio.Event()
        """Set when a trainer becomes idle or ends."""
        self._is_closed = False

    def limit(self, memory_bytes: int | None, code_limits: CodeLimits) -> None:
        """Use these limits from each job's next request on, also for jobs that ran out of memory too often."""
        if (memory_bytes, code_limits) != (self._memory_bytes, self._code_limits):
            self._memory_bytes, self._code_limits = memory_bytes, code_limits
            self.memory = TrainerMemoryLimits(memory_bytes)

    async def warm(self, job: Job, data: LocalData, code: JobFiles | None = None) -> int:
        """Start the job's trainer, load its data and run its code; return the number of training samples.

        ``code``: the job's own, with its base; None: it names a recipe.

        Raises:
            AttemptFailed: it cannot start, or the data or the code is unusable.
        """
        async with self._warm_trainer(job, data, code) as trainer:
            return trainer.samples

    async def train(
        self,
        job: Job,
        data: LocalData,
        round: int,  # noqa: A002 - the domain's word
        base: Path,
        site_seed: int,
        carried: Path | None = None,
        advanced: Callable[[TrainProgress], object] = lambda _: None,
        code: JobFiles | None = None,
        whole_round: int = 0,
        *,
        is_noiseless: bool = False,
        pay: Callable[[Plan], Awaitable[None]] = do_nothing,
        assigned: RoundAssignment = NO_ASSIGNMENT,
        then: NextRound | None = None,
    ) -> TrainingResult:
        """Train from ``base`` for one round, as long as it makes progress or the job's ``round_s_max`` allows.

        A trainer without progress for the job's ``round_timeout_s``, and at least a minute, is ended. Own code has
        the time that this site grants.

        ``carried``: the state after the previous round, for jobs with SCAFFOLD. ``advanced``: called with the
        progress. ``code``: as for ``warm``. ``whole_round``, ``is_noiseless``: as in ``TrainRequest``.
        ``pay`` gets the plan of a job with ``epsilon`` before any code sees a row, and before unreadable data are
        reported. ``then``: as in ``Train``; this call takes over an early attempt at its own round and spans.

        Raises:
            AttemptFailed: training failed; a later call starts again.
        """
        plan: Plan | None = None

        async def make_plan(rows: int) -> None:
            nonlocal plan
            if job.privacy.epsilon:
                plan = await asyncio.to_thread(load_part(PrivateRound).make_plan, job, rows)
                await pay(plan)

        policy, waited_s = EgressPolicy.of(job, data), 0.0

        def report(progress: TrainProgress) -> None:
            samples = assigned.quota or count_samples(assigned.spans) or progress.samples
            advanced(replace(progress, samples=samples, work=policy.told_work(checked_work(progress.work))))

        def report_wait(after_s: float) -> None:
            nonlocal waited_s
            waited_s = after_s
            # The share must change, or the aggregator takes the site for hung. The cache ends a fetch that stalls.
            report(TrainProgress(share_done(after_s / FIRST_CPU_S), 1, is_guess=True, is_fetching=True))

        values = 0 if code is None else await asyncio.to_thread(self._check_parameters, job, base)
        slot, key = self._slot(job), RoundKey(job, data, round, assigned.spans)
        has_overlap = allows_early_attempts(job) and self._launcher is None
        start = " ".join(path.name for path in (base, carried) if path)
        request = TrainRequest(
            round, site_seed, update_file(round), start, 0, whole_round, is_noiseless, self._is_trial
        )
        with slot.clock.attempt():
            async with self._warm_trainer(job, data, code, make_plan, key, Listener(report, report_wait)) as trainer:
                if waited_s:
                    report(TrainProgress(0.0, 1, is_guess=True))
                request = assigned.added_to(replace(request, plan=plan), waited_s)
                if job.privacy.is_enforced:
                    request = await self._with_room(job, trainer, request, values)
                    return await self._train_isolated(job, trainer, request, base, report)
                if slot.early is not None and slot.early.trainer is trainer:
                    slot.clock.trained_until(slot.early.paused_at)
                    reply = await ask_to_merge(job, slot.early, request, base, report)
                else:
                    request = await self._with_room(job, trainer, request, values)
                    await self._require_independent_rows(job, trainer, is_first_round=(whole_round or round) == 1)
                    reply = await self._train(job, trainer, request, (base, carried), report)
                reply = replace(reply, work=slot.clock.end(reply.work))
                result = self._checked_result(job, trainer, request, reply, assigned, policy)
                if not has_overlap:  # under the trainer's lock, so that the job's code stays suspended
                    return replace(result, update=await self._release(key, trainer, result.update, base))
                written = result.update.replace(self.locate_folder(job.id) / f"written-{round}")
                use = await self._report(job, trainer)
        if then is not None and slot.can_begin_early and self._slots.get(job.id) is slot:
            early = EarlyAttempt(replace(key, round=round + 1, spans=then.spans), trainer, use, reply.work)
            self._begin_early(slot, early, early_request(request, reply.work, then.spans, then.quota))
        async with slot.gate_lock:
            return replace(result, update=await self._release_copy(key, trainer, written, base))

    def _checked_result(
        self,
        job: Job,
        trainer: JobTrainer,
        request: TrainRequest,
        reply: TrainReply,
        assigned: RoundAssignment,
        policy: EgressPolicy,
    ) -> TrainingResult:
        """Return what may leave of a reply; the update has yet to pass ``_release``."""
        if not job.evaluate_only:
            assigned.check_used(reply.spans)
        update = self._result(job, request.file)
        metrics = trainer.checked(reply.metrics) if request.evaluates or reply.metrics else ()
        spans = () if job.evaluate_only else reply.spans
        samples, work = count_samples(spans) or trainer.samples, policy.told_work(checked_work(reply.work))
        return TrainingResult(update, samples, (*metrics, ("train_s", reply.train_s)), reply.counts, spans, work)

    async def _with_room(self, job: Job, trainer: JobTrainer, request: TrainRequest, values: int) -> TrainRequest:
        """Check that a round with so many parameters fits; return the request with its ``room_bytes``."""
        self._clean(job, request.round)
        if trainer.code is not None:
            await asyncio.to_thread(self._check_room, job, trainer, values)
        return replace(request, room_bytes=await asyncio.to_thread(trainer.room_bytes))

    def _begin_early(self, slot: TrainerSlot, early: EarlyAttempt, request: TrainRequest) -> None:
        """Call this without an ``await`` after the slot's lock was released, so that its next holder finds it."""
        job, data, shards = early.key.job, early.key.data, shards_of(request.spans)

        async def ask(call: int, advanced: Advanced) -> Paused:
            return await ask_to_train(job, early.trainer, request, [call], Paused, advanced)

        slot.early = early
        early.begin(
            lambda on_wait: slot.clock.waiting_for_data(self.shard_folders.filled(job, data, shards, on_wait)), ask
        )

    async def _release(self, key: RoundKey, trainer: JobTrainer, update: Path, base: Path) -> Path:
        """Check an update that the job's code cannot change now; return what may leave of it."""
        job = key.job
        await trainer.check_update(update, base, has_controls=job.correction != "none")
        await _keep_rows(trainer)
        if EgressPolicy.of(job, key.data).is_guarded:
            return await self.gate.release(job, key.round, update, base)
        return update

    async def _release_copy(self, key: RoundKey, trainer: JobTrainer, written: Path, base: Path) -> Path:
        """As ``_release``, while the job's code may be running."""
        update = self.locate_folder(key.job.id) / update_file(key.round)
        await asyncio.to_thread(copy_update, written, update, base)
        released = await self._release(key, trainer, update, base)
        released.replace(update)  # the gate may get the next update before this one is stored
        await asyncio.to_thread(self._clean, key.job, key.round)
        return update

    @property
    def _trains_in_memory(self) -> bool:
        """Whether the model is in this machine's memory, and not in that of a GPU or of other hosts."""
        return not (self._has_gpu or self._launcher)

    def _check_parameters(self, job: Job, parameters: Path) -> int:
        """Refuse parameters for which no trainer needs to be started; return the number of their values."""
        values = _count_values(parameters)
        if self._trains_in_memory:
            self._room(self._site_limits(job)).check_values(values)
        return values

    def _check_room(self, job: Job, trainer: JobTrainer, values: int) -> None:
        room = self._room(trainer.limits)
        room.check_files(values, trainer.free_bytes())
        if self._trains_in_memory and not job.evaluate_only:
            room.check_training(trainer.loaded.size)
        if self._launcher is None and not job.evaluate_only:
            check_gpus(trainer.loaded.size, trainer.loaded.gpu_bytes)

    async def _train(
        self,
        job: Job,
        trainer: JobTrainer,
        request: TrainRequest,
        parameters: tuple[Path, Path | None],
        advanced: Callable[[TrainProgress], object],
    ) -> TrainReply:
        if self._launcher is not None and trainer.code is not None and not job.privacy.epsilon:
            launching = self._launcher.launch(job.id, trainer, request, parameters, advanced)
            # In this order, so that the time in the engine's queue does not count as training.
            async with launching as launched, time_for_round(job):
                return await launched.train(request)
        with contextlib.ExitStack() as files:
            given = [files.enter_context(opened(path)) for path in parameters if path]
            return await ask_to_train(job, trainer, request, given, TrainReply, advanced)

    async def _train_isolated(
        self,
        job: Job,
        reader: JobTrainer,
        request: TrainRequest,
        base: Path,
        advanced: Callable[[TrainProgress], object],
    ) -> TrainingResult:
        code = None if reader.code is None else reader.code.files
        isolated = load_part(PrivateRound)(
            job,
            reader,
            self.locate_folder(job.id),
            lambda data, folder: self._single_use_trainer(job, data, code, folder=folder),
            partial(self._result, job),
            self._is_trial,
            partial(self.on_failed_parts, job),
        )
        isolated.check_range()
        await self.end_row_trials(lambda tried: tried.code == job.code)  # it could signal other rows to a shard
        async with time_for_round(job):
            parts = await isolated.train(request, base, advanced)
        update = await self.gate.release(job, request.round, parts, base, is_noiseless=request.is_noiseless)
        await _keep_rows(reader)
        return TrainingResult(update, WEIGHT, ())

    async def _require_independent_rows(self, job: Job, trainer: JobTrainer, *, is_first_round: bool = False) -> None:
        """Refuse a ``load`` that computes across rows, because the model would learn nonsense.

        DP-SGD gives it single rows, a shared dataset batches, and any other job each site's own rows. Those are read
        again for the check, so only the first round has it. Recipes are known to read each row alone.
        """
        code, data = trainer.code, trainer.data
        if code is None or data is None:
            return
        if job.privacy.is_dp_sgd:
            if not trainer.load_verdict:
                found = await self.check_load(job, data, code.files, is_made_up=True)
                if found.verdict not in ("independent", "unknown"):
                    raise AttemptFailed(ACROSS_ROWS, summary=ACROSS_ROWS, cause="code")
                trainer.load_verdict = found.verdict
            return
        is_due = data.is_shared or (is_first_round and "load" in code.words and not code.bundle.is_detector)
        if is_due and not (trainer.load_verdict or job.evaluate_only or job.is_causal_lm):
            try:
                found = await self.check_load(job, data, code.files, needs_proof=not data.is_shared)
            except Interrupted:
                raise
            except AttemptFailed:  # the code has loaded in the job's trainer, so only the check has met a limit
                found = LoadCheckReply("unknown")
            trainer.load_verdict = found.verdict
        if trainer.load_verdict == "proven":
            what = FITTED_TO_BATCH if data.is_shared else FITTED_TO_SITE
            raise AttemptFailed(what, summary=what, cause="code")

    async def evaluate(
        self, job: Job, data: LocalData, parameters: Path, code: JobFiles | None = None
    ) -> EvaluateReply:
        """Evaluate parameters on this site's hold-out.

        Raises:
            AttemptFailed: they belong to another model, or the process failed.
        """
        if job.privacy.is_enforced:  # the code could put any row into a metric
            return EvaluateReply(())
        async with self._warm_trainer(job, data, code) as trainer:
            await self._require_independent_rows(job, trainer)
            with opened(parameters) as descriptor:
                reply = await trainer.ask(
                    EvaluateRequest(), [descriptor], expect=EvaluateReply, timeout_s=job.round_timeout_s
                )
            return replace(reply, metrics=trainer.checked(reply.metrics))

    async def check(
        self, job: Job, data: LocalData | None, parameters: Path, model: Path, code: JobFiles | None = None
    ) -> Verdict:
        """Compare the exported ``model`` with what the job evaluates of ``parameters``, on this site's hold-out.

        Without ``data``, its answers are compared on generated rows.

        Raises:
            AttemptFailed: it cannot be run, or the process failed.
        """
        policy = self._policy(job, data)
        if data is not None and (job.privacy.is_enforced or policy.has_noise):  # a verdict has none
            return Verdict()
        given = [parameters, model]
        if code is not None and job.publish_as != "language" and not job.publish_base:
            given.append(await self._serve(job, data, model, code))
        holder = self._result_trainer(job, None, code) if data is None else self._warm_trainer(job, data, code)
        async with holder as trainer:
            with contextlib.ExitStack() as files:
                descriptors = [files.enter_context(opened(path)) for path in given]
                reply = await trainer.ask(CheckRequest(), descriptors, expect=CheckReply, timeout_s=EXPORT_S_MAX)
            if reply.figure and reply.figure[0][0] not in built_in_metrics.NAMES:
                trainer.checked(reply.figure)
        return policy.told_verdict(verdict_of(reply))

    def _policy(self, job: Job, data: LocalData | None) -> EgressPolicy:
        """Return the policy for what may be reported about the data.

        In a trial the data are the author's own, and the author needs all warnings and figures.
        """
        policy = EgressPolicy.of(job, data)
        return EgressPolicy(policy.is_guarded) if self._is_trial else policy

    async def _serve(self, job: Job, data: LocalData | None, model: Path, code: JobFiles) -> Path:
        """Return the file with the answers that requests get.

        Its process has a separate folder, without the files that training has left.
        """
        request = ServeRequest("served")
        async with self._single_use_trainer(job, data, code, is_loaded=False, folder=SERVING) as trainer:
            with opened(model) as descriptor:
                await trainer.ask(request, [descriptor], expect=Written, timeout_s=EXPORT_S_MAX)
        return self._result(job, request.file, SERVING)

    async def report(self, job: Job) -> DataReport | None:
        """Return how the job's code has used the data so far, also if it has failed; None if its trainer has ended."""
        if (slot := self._slots.get(job.id)) is None:
            return None
        async with self._locked(slot):
            if slot.early is not None:
                return slot.early.report
            return None if slot.trainer is None else await self._report(job, slot.trainer)

    async def _report(self, job: Job, trainer: JobTrainer) -> DataReport | None:
        if not all(worker.is_alive for worker in trainer.workers):
            return None
        faults = (worker.passed_over for worker in trainer.workers if worker.passed_over)
        self.gpu_fault = next(faults, trainer.gpu_fault_on_hosts)
        with contextlib.suppress(AttemptFailed):
            return await trainer.report(self._policy(job, trainer.data), has_gpu=self._has_gpu)
        return None

    async def check_load(
        self, job: Job, data: LocalData, code: JobFiles, *, is_made_up: bool = False, needs_proof: bool = False
    ) -> LoadCheckReply:
        """Find out in a separate process whether the code's ``load`` computes across rows.

        Raises:
            AttemptFailed: the code cannot be imported, or exceeds a limit.
        """
        try:  # not in the trainer's folder, where ``load`` would replace a cache of the rows with one of changed rows
            async with self._single_use_trainer(job, data, code, is_loaded=False, folder=SERVING) as trainer:
                request = LoadCheckRequest(is_made_up, needs_proof)
                return await trainer.ask(request, expect=LoadCheckReply, timeout_s=PREPARE_S_MAX)
        finally:
            await asyncio.to_thread(shutil.rmtree, self.locate_folder(job.id) / SERVING, ignore_errors=True)

    async def count_new_rows(
        self, job: Job, data: LocalData, code: JobFiles | None, *, is_checked: bool = False
    ) -> int:
        """Return how many rows a standing job has not had before ``data.cycle``.

        Its own code runs only with ``is_checked``, to look for a row that it cannot use.

        Raises:
            AttemptFailed: the data cannot be read, or have such a row.
        """
        async with self._single_use_trainer(job, data, code, is_loaded=False) as trainer:
            try:
                if is_checked and code is not None:
                    await trainer.ask(RowCheckRequest(), expect=Written, timeout_s=PREPARE_S_MAX)
            except AttemptFailed as error:
                if error.summary in (BAD_ROW, COLUMN_UNCLEAR):  # any other says nothing about the rows
                    raise
            return trainer.new_rows

    async def try_rows(self, job: Job, data: LocalData, code: JobFiles | None, rows_max: int) -> RowDryRunReply:
        """Count the rows on which the code fails, in a folder that the job's trainers cannot find.

        Raises:
            AttemptFailed: the data cannot be read, or the code fails before it gets a row.
        """
        trial = replace(job, id=JobId(f"rows{os.urandom(8).hex()}-{os.urandom(4).hex()}"))
        self._row_trials[trial.id] = job
        try:
            async with self._single_use_trainer(trial, data, code, is_loaded=False, folder="trial") as trainer:
                return await trainer.ask(RowDryRunRequest(rows_max), expect=RowDryRunReply, timeout_s=PREPARE_S_MAX)
        finally:
            del self._row_trials[trial.id]
            await asyncio.to_thread(shutil.rmtree, self.locate_folder(trial.id), ignore_errors=True)

    async def end_row_trials(self, is_meant: Callable[[Job], bool]) -> None:
        """End ``try_rows`` for these jobs, and delete its files."""
        for trial, job in [*self._row_trials.items()]:
            if is_meant(job):
                await self.release(trial)

    async def match_inputs(
        self,
        job: Job,
        earlier: JobFiles,
        code: JobFiles,
        start: Path,
        outline: DataOutline,
        classes: tuple[Classes, ...],
    ) -> tuple[InputOrderReply, Path | None]:
        """Compare what two codes make of ``start`` on made-up rows; also return a new ``start`` if weights have moved.

        Raises:
            AttemptFailed: one of them fails.
        """
        request = InputOrderRequest("inputs.safetensors", classes)
        with opened(start) as parameters:
            async with self._single_use_trainer(job, None, earlier, outline=outline) as trainer:
                await trainer.ask(request, [parameters], expect=Written, timeout_s=PREPARE_S_MAX)
            async with self._single_use_trainer(job, None, code, folder=RESULT, outline=outline) as trainer:
                with opened(self._result(job, request.file)) as trace:
                    given = [parameters, trace]
                    reply = await trainer.ask(request, given, expect=InputOrderReply, timeout_s=PREPARE_S_MAX)
        return reply, self._result(job, request.file, RESULT) if reply.has_moved else None

    async def build(self, job: Job, code: JobFiles, data: LocalData | None = None) -> LoadReply:
        """Build the model once in a separate process, and tell what kind it is.

        Raises:
            AttemptFailed: the code fails, or does not fit its base.
        """
        async with self._single_use_trainer(job, data, code) as trainer:
            return trainer.loaded

    async def initialise(
        self,
        job: Job,
        data: LocalData | None = None,
        code: JobFiles | None = None,
        start: Path | None = None,
        cycle: int = 0,
    ) -> Path:
        """Create the job's initial parameters.

        Args:
            job: defines seed and recipe.
            data: may define the model's shape; None = 28 x 28 for recipes.
            code: as for ``warm``.
            start: a safetensors file with their values; None: they are random.
            cycle: that of a standing job.

        Raises:
            AttemptFailed: the recipe is unknown, ``start`` does not fit, or the process failed.
        """
        moves_classes = False
        if start is not None:
            header = await asyncio.to_thread(_check_start, start, job)
            # That calls ``load`` with altered rows, which must leave no trace in the process that trains.
            moves_classes = bool(header.former_numbers)
        is_guarded = job.privacy.is_enforced or (code and EgressPolicy.of(job, data).is_guarded)
        needs_example = bool(code and job.publish and not job.publish_as) and data is None
        holder = (
            self._result_trainer(job, data, code)
            if data is None or is_guarded or moves_classes
            else self._warm_trainer(job, data, code)
        )
        async with holder as trainer:
            if code is not None:
                room, size = self._room(trainer.limits), trainer.loaded.size
                room.check_files(size.shared_values, await asyncio.to_thread(trainer.free_bytes))
                if job.publish and job.publish_as and not job.publish_base:  # this site is to merge it in the end
                    room.check_merge(size)
            request = InitialiseRequest("initial.safetensors", needs_example, cycle)
            with contextlib.ExitStack() as files:
                given = [] if start is None else [files.enter_context(opened(start))]
                try:
                    await trainer.ask(request, given, expect=Written, timeout_s=PREPARE_S_MAX)
                except AttemptFailed as error:
                    if error.summary == START_DIFFERS:  # also with a recipe, no other try helps
                        error.cause = "code"
                    if error.summary == NO_EXAMPLE_HERE:  # a site with data takes over
                        error.cause = "site"
                    raise
        return self._result(job, request.file, trainer.folder.name)

    async def export(
        self,
        job: Job,
        parameters: Path,
        data: LocalData | None = None,
        code: JobFiles | None = None,
        columns: tuple[ColumnInfo, ...] = (),
        fallback: str = "",
        *,
        refuses_personal: bool = False,
    ) -> Exported:
        """Export parameters as an ONNX model, checked against PyTorch, in a separate process.

        ``data``: own code may need a sample for the input's shape; recipes do not read it. ``code``: as for ``warm``.
        ``columns``, ``fallback``, ``refuses_personal``: as in ``ExportRequest``.

        An export without data checks its answers on generated rows, because no site may be able to tell of its own.

        Raises:
            AttemptFailed: they belong to another model, or the outputs differ.
        """
        request = ExportRequest("model.onnx", columns=columns, fallback=fallback, refuses_personal=refuses_personal)
        data = _for_result(job, data) if code else None
        async with self._result_trainer(job, data, code) as trainer:
            with opened(parameters) as descriptor:
                try:
                    reply = await trainer.ask(request, [descriptor], expect=Written, timeout_s=EXPORT_S_MAX)
                except OutOfMemory as error:
                    what = "there is too little memory to export the model to ONNX"
                    raise OutOfMemory(what, why=error.what, summary=what) from None
        answers = reply.answers if reply.answers in (PREDICT, NAMES, *FALLBACKS) else ""
        path = self._result(job, request.file, trainer.folder.name)
        made = Exported(path, reply.error_max, reply.mixes_rows, answers, reaction=reply.reaction)
        if data is not None or code is None or answers in ("", TENSORS):
            return made
        verdict = await self.check(job, None, parameters, made.path, code)
        if verdict.limits(fallback):
            made = await self.export(job, parameters, data, code, columns, verdict.fallback)
        elif verdict.difference:
            what = f"the exported model gives {verdict.difference}"
            raise AttemptFailed(what, summary=what, cause="code")
        return replace(made, rows=verdict.rows)

    async def export_folder(
        self,
        job: Job,
        parameters: Path | int,
        data: LocalData | None,
        code: JobFiles,
        *,
        refuses_personal: bool = False,
    ) -> Path | None:
        """As ``export``, but as a tar file of a folder for transformers; None if the model is not one of theirs.

        If this site has no room to merge an adapter into its base, the folder has only the adapter.
        ``parameters`` may be the descriptor of an open file.
        """
        async with self._result_trainer(job, data, code) as trainer:
            if not trainer.loaded.has_folder:
                return None
            free_bytes = await asyncio.to_thread(trainer.free_bytes)
            can_merge = self._room(trainer.limits).can_merge(trainer.loaded.size, free_bytes)
            request = ExportRequest(
                "folder.tar", as_folder=True, is_unmerged=not can_merge, refuses_personal=refuses_personal
            )
            with (
                opened(parameters) if isinstance(parameters, Path) else contextlib.nullcontext(parameters) as descriptor
            ):
                await trainer.ask(request, [descriptor], expect=Written, timeout_s=EXPORT_S_MAX)
        return self._result(job, request.file, trainer.folder.name)

    async def release(self, job_id: str, *, is_paused: bool = False) -> None:
        """End the job's trainers; delete its folder unless the job is paused."""
        folder = self.locate_folder(job_id)
        self.shard_folders.release(job_id)
        self._starting = {token: job for token, job in self._starting.items() if job != job_id}
        workers = [worker for worker, job in self._single_use.items() if job == job_id]
        self._single_use = {worker: job for worker, job in self._single_use.items() if job != job_id}
        if (slot := self._slots.pop(job_id, None)) is not None:
            await slot.end()
        for worker in workers:
            await worker.end()
        self._freed.set()
        if not is_paused:
            self.memory.ended(job_id)
            await asyncio.to_thread(self.logs.keep, job_id)
            await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
        await self.aggregation.end_if(lambda: not self._slots)

    async def erase_rows(self, job_id: str) -> None:
        """End the job's trainers, and return when its files that may have rows are gone, also at a launcher's hosts.

        Raises:
            Busy: the round does not end, or the launcher's copy stays.
            OSError: a file cannot be deleted.
        """
        from agent.drivers.training.work_folder_erasure import erase_work  # noqa: PLC0415 - loaded on first use

        slot, launcher = self._slots.get(job_id, TrainerSlot()), self._launcher
        self._erasing.append(job_id)
        try:
            await self.end_row_trials(lambda tried: tried.id == job_id)
            await self.release(job_id, is_paused=True)
            # An interrupted round holds the lock while it fetches checkpoints and output from the hosts.
            async with asyncio.timeout(ERASE_S_MAX), slot.lock:
                await asyncio.to_thread(erase_work, self.locate_folder(job_id))
                if launcher is not None:
                    await launcher.wait_until_deleted(job_id)
        except TimeoutError:
            mend = (f"delete {launcher.locate_copies(job_id)}, and " if launcher else "") + "run the command again"
            raise Busy(f"job {job_id} still has a copy of its rows", why="its round does not end", mend=mend) from None
        finally:
            self._erasing.remove(job_id)

    async def tidy(self, keep: Collection[str]) -> None:
        """Delete folders of other jobs, which a previous run may have left."""
        for name in await asyncio.to_thread(_folders, self._jobs_dir):
            if name not in keep and JOB_ID.fullmatch(name):
                await self.release(name)
        if self._launcher is not None:
            self._launcher.tidy()

    async def close(self) -> None:
        """End all processes; current and later calls fail."""
        self._is_closed = True
        self.shard_folders.close()
        self._freed.set()
        for early in [slot.early for slot in self._slots.values() if slot.early]:
            await early.kill()  # first, or it would take the end of its trainer for a lack of memory
        await self._fork_server.close()
        slots, workers = [*self._slots.values()], [*self._single_use]
        self._slots.clear()
        await self.aggregation.end()
        for slot in slots:
            await slot.end()
        for worker in workers:
            await worker.end()

    def processes(self) -> tuple[TrainerProcess, ...]:
        """Return the running processes."""
        running = [(job, slot.trainer) for job, slot in self._slots.items() if slot.trainer]
        named = [(job, worker) for job, trainer in running for worker in trainer.workers]
        others = (self.aggregation.process, self._fork_server.process)
        named += [("", worker) for worker in others if worker is not None]
        return tuple(
            TrainerProcess(worker.name, job, worker.pid, worker.runtime, worker.sandbox, worker.start_s)
            for job, worker in named
            if worker.is_alive
        )

    @contextlib.asynccontextmanager
    async def _warm_trainer(
        self,
        job: Job,
        data: LocalData,
        code: JobFiles | None,
        before_use: Callable[[int], Awaitable[None]] = do_nothing,
        key: RoundKey | None = None,
        listener: Listener = NO_LISTENER,
    ) -> AsyncIterator[JobTrainer]:
        """Lock the job's trainer, start it if necessary and prepare it.

        ``before_use``: see ``JobTrainer.prepare``. ``key``: the round that it is to train, whose shards it gets. An
        early attempt at that round is paused in the block, and any other is dropped.
        """
        slot = self._slot(job)
        async with (
            self._locked(slot),
            self._ready_for(slot, job, data, key, listener) as readable,
            self._withholding(job, data),
        ):
            self._check_open()
            self._uses += 1
            slot.used = self._uses
            try:
                trainer = await self._trainer(slot, job, readable, await self._own_code(job, code))
                is_loaded = not job.privacy.is_enforced
                await trainer.prepare(
                    job, self._secret, is_loaded=is_loaded, before_use=before_use, find_alarms=self.find_alarms
                )
                yield trainer
            except AttemptFailed as error:
                is_released = not self._is_closed and self._slots.get(job.id) is not slot
                if is_released or (job.privacy.epsilon and self._is_closed):
                    raise Interrupted from None
                if not isinstance(error, OutOfMemory):
                    raise
                self._check_open()  # a stopping site also kills its trainers, which looks like an out-of-memory kill
                self.memory.lost(job.id, error)
                if self._launcher is not None and code is not None:
                    error.why = "; ".join(filter(None, (error.why, ON_THIS_MACHINE)))
                raise self.memory.with_remedy(error) from None
            self.memory.succeeded(job.id)

    def _slot(self, job: Job) -> TrainerSlot:
        self._check_open()
        self.memory.check(job.id)
        self.make_folder(job.id)
        return self._slots.setdefault(job.id, TrainerSlot())

    @contextlib.asynccontextmanager
    async def _ready_for(
        self, slot: TrainerSlot, job: Job, data: LocalData, key: RoundKey | None, listener: Listener
    ) -> AsyncIterator[LocalData]:
        """Stop the slot's early attempt, and yield the data as ``ShardFolders.filled`` does."""
        try:
            if slot.early is not None:
                if slot.early.key != key or not await slot.early.pause(listener):
                    await slot.end_early()
                if self._slots.get(job.id) is not slot:
                    raise Interrupted
            shards = () if key is None or slot.early is not None else shards_of(key.spans)  # it has them already
            filling = self.shard_folders.filled(job, data, shards, listener.on_wait)
            async with slot.clock.waiting_for_data(filling) as readable:
                yield readable
        finally:
            await slot.end_early()

    async def _trainer(self, slot: TrainerSlot, job: Job, data: LocalData, code: OwnCode | None) -> JobTrainer:
        """Return the slot's trainer, or start one if there is none that fits. Requires the slot's lock."""
        if slot.trainer is not None:
            if slot.trainer.fits(job, data, code) and slot.memory_bytes == self._memory_bytes:
                return slot.trainer
            await slot.trainer.end()
            slot.trainer = None  # free its place while this waits
        await self._make_room()
        slot.memory_bytes = self._memory_bytes
        folder = READER if job.privacy.is_enforced else WORK
        slot.trainer = trainer = await self._start(job, data, code, folder)
        if self._is_closed or self._slots.get(job.id) is not slot:
            await trainer.end()
            raise AttemptFailed("the job was released while its trainer started")
        return trainer

    @contextlib.asynccontextmanager
    async def _locked(self, slot: TrainerSlot) -> AsyncIterator[None]:
        try:
            async with slot.lock:
                yield
        finally:
            self._freed.set()

    @contextlib.asynccontextmanager
    async def _withholding(self, job: Job, data: LocalData | None, folder: str = WORK) -> AsyncIterator[None]:
        """Move the text of an error in the block to the log of ``folder``.

        Every trainer works only within such a block.
        """
        try:
            yield
        except Interrupted:
            raise
        except AttemptFailed as error:
            if self._is_at_site and data is not None and not error.withheld:
                log, line = (self.locate_folder(job.id) / folder).with_suffix(".log"), f"error: {error}"
                withhold(error)
                await asyncio.to_thread(append, log, line)
            raise

    @contextlib.asynccontextmanager
    async def _result_trainer(
        self, job: Job, data: LocalData | None, code: JobFiles | None
    ) -> AsyncIterator[JobTrainer]:
        """Start the trainer that makes a file which leaves the site unchanged: the first parameters or an export.

        Under a floor or in a protected job, own code gets neither rows nor the files that it has written beside rows.
        """
        policy, data = EgressPolicy.of(job, data), _for_result(job, data)
        is_shared = data is not None and data.is_shared  # every site of the job may have these rows
        folder, outline = RESULT if code and policy.is_guarded and not is_shared else WORK, None
        if folder == RESULT and data is not None:
            async with self._warm_trainer(job, data, code) as reader:
                data, outline = None, await reader.outline(policy)
        async with self._single_use_trainer(job, data, code, folder=folder, outline=outline) as trainer:
            yield trainer

    @contextlib.asynccontextmanager
    async def _single_use_trainer(
        self,
        job: Job,
        data: LocalData | None,
        code: JobFiles | None,
        *,
        is_loaded: bool = True,
        folder: str = WORK,
        outline: DataOutline | None = None,
    ) -> AsyncIterator[JobTrainer]:
        """Start a trainer for one request; ``is_loaded``, ``outline``: see ``JobTrainer.prepare``."""
        async with self._withholding(job, data, folder), self._started_once(job, data, code, folder) as trainer:
            await trainer.prepare(job, self._secret, is_loaded=is_loaded, outline=outline)
            yield trainer

    @contextlib.asynccontextmanager
    async def _started_once(
        self, job: Job, data: LocalData | None, code: JobFiles | None, folder: str
    ) -> AsyncIterator[JobTrainer]:
        self._check_open()
        self._starting[start := object()] = job.id
        try:
            if data is not None and data.is_shared:
                async with self.shard_folders.filled(job, data) as readable:
                    data = readable  # the shards for validation stay
            own = await self._own_code(job, code)
            if own is not None:
                own = replace(own, limits=own.limits.with_model(own.base_bytes))
            trainer = await self._start(job, data, own, folder, is_alone=True)
        finally:
            is_released = self._starting.pop(start, None) is None
        (worker,) = trainer.workers
        self._single_use[worker] = job.id
        try:
            self._check_open()
            if is_released:
                raise Interrupted
            yield trainer
        except AttemptFailed as error:
            if worker not in self._single_use:
                raise Interrupted from None
            if not isinstance(error, OutOfMemory):
                raise
            self._check_open()
            raise self.memory.with_remedy(error) from None
        finally:
            self._single_use.pop(worker, None)
            await worker.end()

    def _site_limits(self, job: Job) -> CodeLimits:
        has_private_data = self._is_at_site and not job.shared_name
        return at_site(self._code_limits, usable_memory_bytes(), has_private_data=has_private_data)

    def _room(self, limits: CodeLimits) -> SiteRoom:
        return SiteRoom(limits, self._memory_bytes)

    async def _own_code(self, job: Job, files: JobFiles | None) -> OwnCode | None:
        if files is None:
            return None
        try:
            code = await asyncio.to_thread(lambda: read_code(files, self._site_limits(job), self._threads))
        except (OSError, Malformed) as error:
            raise AttemptFailed("the job's code cannot be read", why=str(error)) from None
        return replace(code, packages=await self._packages.folder(code.bundle, files.wheels))

    async def _start(
        self, job: Job, data: LocalData | None, code: OwnCode | None, name: str = WORK, *, is_alone: bool = False
    ) -> JobTrainer:
        """Start a trainer in the job's subfolder ``name``; ``is_alone``: as one process, even if the job wants more."""
        dataset = None if data is None else Path(data.path)
        if dataset is not None and not await asyncio.to_thread(dataset.exists):
            raise AttemptFailed(
                f"there is no {dataset}",
                why=f"it is bound to dataset {job.dataset!r}",
                mend="correct [datasets] in the configuration",
                summary="the file or directory of the site's dataset is missing",
                cause="site",
            )
        if job.id in self._erasing:
            raise Interrupted
        folder = self.make_folder(job.id, name) / name
        processes = self._count_processes(job, code, is_alone=is_alone)
        has_room_for_optimizers = self._memory_bytes is None or self._memory_bytes >= OPTIMIZERS_BYTES_LEAST
        start = partial(
            self._fork_server.fork,
            "trainer",
            folder=folder,
            dataset=dataset,
            samples="" if data is None else data.samples,
            # A package of the job could take the place of one that reads the data.
            packages=None if code is None or name == READER else code.packages,
            base=None if code is None else code.base_for_folder,
            has_code=code is not None,
            may_use_nccl=code is not None and code.limits.may_use_nccl,
            # The guarantees of these jobs were worked out for a single process that starts no others.
            may_compile=code is not None and code.limits.may_compile and not job.privacy.epsilon,
            memory_bytes=self._memory_limit(code),
            file_bytes=0 if code is None else file_size_limit(code.limits),
            threads=0 if code is None else max(1, code.threads // processes),
            uses_optimizers=_loads_compiler(job, code, processes) and has_room_for_optimizers,
        )
        rows = RowFiles(self.locate_folder(job.id), may_change=not is_alone) if self._keeps_rows(data) else None
        workers = [await start()] if processes == 1 else await _start_together(start, processes)
        return JobTrainer(workers, data, code, folder, rows)

    def _count_processes(self, job: Job, code: OwnCode | None, *, is_alone: bool) -> int:
        if code is None or is_alone or job.privacy.epsilon or self._launcher:
            return 1
        return code.processes

    def _memory_limit(self, code: OwnCode | None) -> int | None:
        """Return the lower of the site's limit and the limit for the job's code; None if there is neither."""
        of_code = None if code is None else address_limit(code.limits, code.base_bytes)
        return min((limit for limit in (self._memory_bytes, of_code) if limit), default=None)

    def _keeps_rows(self, data: LocalData | None) -> bool:
        """True if the job's choice of rows is stored, for the next trainer that reads the data."""
        return data is not None and data.parts == 1 and not (data.is_shard or data.is_shared or self._is_trial)

    async def _start_aggregation(self) -> WorkerProcess:
        self._check_open()
        return await self._fork_server.fork(
            "aggregation", folder=self._jobs_dir / "aggregation", dataset=None, memory_bytes=self._memory_bytes
        )

    async def _start_gate(self, job: Job) -> WorkerProcess:
        self._check_open()
        return await self._fork_server.fork(
            "gate", folder=self.make_folder(job.id) / "gate", dataset=None, memory_bytes=self._memory_bytes
        )

    async def _make_room(self) -> None:
        """If the limit is reached, end the least recently used idle trainer, or wait for one."""
        while True:
            running = {k: s for k, s in self._slots.items() if s.trainer is not None}
            if len(running) < TRAINERS_MAX:
                return
            idle = [(slot.used, job) for job, slot in running.items() if not slot.lock.locked()]
            if idle:
                await self._slots.pop(min(idle)[1]).end()
                return
            self._freed.clear()
            await self._freed.wait()
            self._check_open()

    def _check_open(self) -> None:
        if self._is_closed:
            raise AttemptFailed("this site is stopping")

    def locate_folder(self, job_id: str) -> Path:
        """Return the path of a job's folder."""
        if not JOB_ID.fullmatch(job_id):
            raise AttemptFailed(f"{job_id!r} is not a job id", why="it is used as the name of a directory")
        return self._jobs_dir / job_id

    def make_folder(self, job_id: str, name: str = WORK) -> Path:
        """Create a job's folder with this subfolder, and return the former."""
        folder = self.locate_folder(job_id)
        try:
            (folder / name).mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise AttemptFailed(f"cannot make {folder}", why=error.strerror or "") from None
        return folder

    def _result(self, job: Job, file: str, folder: str = WORK) -> Path:
        """Return the path of a trainer's result, which must be a regular file."""
        path = self.locate_folder(job.id) / folder / Path(file).name
        try:
            found = path.lstat()
        except OSError as error:
            raise AttemptFailed(f"{path} is not there", why=error.strerror or "") from None
        if not stat.S_ISREG(found.st_mode) or found.st_size > BLOB_BYTES_MAX:
            raise AttemptFailed(f"{path} is not a plain file, or is too large")
        return path

    def _clean(self, job: Job, round_: int) -> None:
        """Delete updates and means that are two rounds old: each is as large as the model."""
        folder = self.locate_folder(job.id)
        recent = {round_ - 1, round_, round_ + 1}  # with overlap, the next round may be over already
        for path in (
            *folder.glob("mean-*"),
            *folder.glob("written-*"),
            *folder.glob("update-*"),
            *(folder / WORK).glob("update-*"),
        ):
            number = path.name.split("-")[1].split(".")[0]
            if number.isdigit() and int(number) not in recent:
                path.unlink(missing_ok=True)


def _count_values(parameters: Path) -> int:
    """Return the number of values in a file of parameters; 0 if it is damaged, which its reader then reports."""
    try:
        return sum(tensor.end - tensor.start for tensor in read_header(parameters).tensors.values()) // VALUE_BYTES
    except (OSError, Malformed):
        return 0


async def _keep_rows(trainer: JobTrainer) -> None:
    """Store the trainer's rows as the job's rows.

    Until the first update, an operator must be able to correct the data.
    """
    if trainer.rows is not None:
        await asyncio.to_thread(trainer.rows.keep)


async def _start_together(start: Callable[..., Awaitable[WorkerProcess]], processes: int) -> Sequence[WorkerProcess]:
    """Start the processes of a trainer, the first of which creates their shared network."""
    workers: list[WorkerProcess] = []
    try:
        for number in range(processes):
            first = workers[0].pid if workers else 0
            workers.append(await start(rank=Rank(number, processes, first, local=number)))
    except OutOfMemory:
        raise
    except AttemptFailed as error:
        what = "the job's processes cannot start together at this site"
        raise AttemptFailed(what, why=error.why or error.what, summary=what, cause="site") from None
    finally:
        if len(workers) < processes:
            for worker in workers:
                await worker.end()
    return workers


def _for_result(job: Job, data: LocalData | None) -> LocalData | None:
    """Return the data that may influence a file which leaves without noise, if only through their outline.

    A recipe takes only the size of the images.
    """
    return None if job.privacy.epsilon and job.code else data


def _loads_compiler(job: Job, code: OwnCode | None, processes: int) -> bool:
    """``torch.func`` and DistributedDataParallel load PyTorch's compiler, too; the default training does not use it."""
    return job.privacy.is_dp_sgd or (
        code is not None and ("optim" in code.words or (processes > 1 and "train" in code.words))
    )


def _check_start(start: Path, job: Job) -> TensorFile:
    """Check the file before any code of the job sees it."""
    try:
        with start.open("rb") as file:
            return check_start(file.read(HEAD_BYTES_MAX), job.residency)
    except Malformed as error:
        what = f"the job cannot start from its file: {error}"
        raise AttemptFailed(what, summary=what, cause="code") from None


def _folders(parent: Path) -> list[str]:
    return [path.name for path in parent.iterdir()] if parent.is_dir() else []
