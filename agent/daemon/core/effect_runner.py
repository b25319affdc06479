"""Carries out the effects of the site's machine, and feeds results back."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Protocol, TypeVar, assert_never

from agent.config.sections.datasets import DatasetSection
from agent.daemon.core.ledger_interface import Ledgers, Pay
from agent.daemon.core.sum_effects import Step, SumEffects
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.datasets.labelled_residency import require_current
from agent.drivers.mesh.client import MeshClient, RemoteBlobs
from agent.drivers.mesh.gossip_transport import GossipSocket
from agent.drivers.system.feature_registry import load_part
from agent.drivers.training.aggregation_process import WeightedUpdate
from agent.drivers.training.new_row_counts import NewRowCounts
from agent.drivers.training.privacy_filter_process import find_parts
from agent.drivers.training.processes import Trainers, TrainingResult
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.errors import AtollError, Corruption, DiskFull, OutcomeUnknown, Unreachable
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId, short
from agent.logic.bundles.error_summary import DISK_FULL, Cause, cause_of, summary_of
from agent.logic.distribution.fetch_events import FetchNotice, SourceRole
from agent.logic.federation.state import events as job
from agent.logic.membership.events import SendGossip
from agent.logic.site.code_permission import NOT_ALLOWED
from agent.logic.site.site_events_and_effects import (
    AddSources,
    Ask,
    BlobArriving,
    BlobDamaged,
    BlobFailed,
    BlobLoaded,
    BlobStored,
    CallEnded,
    CallReceived,
    DocumentsChanged,
    FetchBlob,
    FetchNoticed,
    GatewayChanged,
    JobEventReceived,
    LoadModel,
    LogMessage,
    MemberMoved,
    MeshLeft,
    OrderInstaller,
    PauseFetch,
    Persist,
    ReportHealth,
    Resolved,
    ReviewsChanged,
    SendReply,
    SiteEffect,
    SiteEvent,
    TrustChanged,
    UnloadModel,
)
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.logic.training.code_report_filter import COLUMN_UNCLEAR
from agent.logic.training.egress_policy import full_text
from agent.logic.training.round_assignment import RoundAssignment
from agent.logic.training.safetensors_header import HEAD_BYTES_MAX, OLDER_FILE_BYTES_MAX
from agent.logic.training.shard_selection import shared_data_of
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    Interrupted,
    LocalData,
    RowDryRunReply,
    TrainProgress,
    UpdatesRejected,
)
from agent.logic.training.update_ranges import cut, parts_of
from agent.wire.catalog_documents import Body, Job, JobLength
from agent.wire.gateway_control_messages import Traffic
from agent.wire.internal.collected_data import LABELLED
from agent.wire.mesh_calls import Call, Declined, Reply, Summand, UpdateParts
from agent.wire.messagepack_codec import pack
from agent.wire.placement_messages import HostFound, NoHostFound

ARRIVAL_LOOK_S = 0.5
"""Most fetches end before the first look, and no time limit is shorter."""
SMALL_BLOB_BYTES_MAX = 4 << 20
"""Enough for the contributions of 10,000 sites; larger blobs are never read into this process."""

Feed = Callable[[SiteEvent], None]
WorkT = TypeVar("WorkT", bound=job.Work)
Spawn = Callable[[Coroutine[Any, Any, Any]], "asyncio.Task[Any]"]

_log = logging.getLogger("atoll.site")
_job_log = logging.getLogger("atoll.jobs")
"""Logs failed work of jobs.

Earlier releases logged such failures under another name, and their records may contain values from the data.
"""


class Serving(Protocol):
    """What is used of ``agent.daemon.models.serving_supervisor.GatewayProcess``."""

    traffic: Traffic | None
    """What the gateway has reported last."""

    def model(self, effect: LoadModel | UnloadModel) -> None:
        """Load or unload a model version."""

    def post(self, message: object) -> bool:
        """Send a message to the gateway."""

    def label(self, effect: job.Label) -> None:
        """Send the residency label of one blob at once."""

    def view_changed(self, member: SiteId | None) -> None:
        """Send a change of the gateway's view soon."""

    async def tell_applications(self) -> bool:
        """Send the tokens and entries of applications at once; return whether the gateway has confirmed them."""


class _Output(Struct):
    """Files written by an aggregation or export."""

    path: Path
    carried: Path | None = None
    """State of the outer optimizer for the next round."""
    is_temporary: bool = True
    """Whether to delete the files once the blob store has them."""
    may_move: bool = True
    """Whether the files themselves may become the blobs; never those that a job's code has written."""
    outliers: tuple[Digest, ...] = ()
    answers: str = ""
    rows: str = ""
    reaction: str = ""
    """``answers``, ``rows`` and ``reaction`` are as in ``WorkDone``."""


class EffectRunner:
    """Carries out the effects of one site that are not database writes."""

    def __init__(
        self,
        *,
        me: SiteId,
        gossip: GossipSocket,
        mesh: MeshClient,
        blobs: BlobStore,
        trainers: Trainers,
        datasets: dict[str, DatasetSection],
        samples_dir: Path,
        ledgers: Ledgers,
    ) -> None:
        """``inference`` is set later, because it needs the site's view."""
        self._me, self._gossip, self._mesh = me, gossip, mesh
        self._blobs, self._trainers, self.datasets = blobs, trainers, datasets
        self.ledgers, self._samples_dir = ledgers, samples_dir
        self.inference: Serving | None = None
        self.fetches_blobs = True
        """If not, a fetch never ends, so that no rollout takes it for a failure."""
        self.permissions: Callable[[Job], Container[str]] = lambda _: ("code", "data")
        """``Site.permissions``, set later."""
        self.cycle_of: Callable[[Job], int] = lambda _: 0
        """``SiteJobs.cycle_of``, set later."""
        self.length_of: Callable[[Job], JobLength] = lambda of: JobLength(of.rounds, of.passes)
        """``SiteJobs.length_of``, set later."""
        self._fetches: dict[asyncio.Timeout, Digest] = {}
        """The running fetches; each is paused by letting its timeout expire."""
        self._new_rows = NewRowCounts()
        self.tell_installer: Callable[[OrderInstaller | ReportHealth], None] = lambda _: None
        """``InstallerLink.tell``, set later."""
        self.on_documents: list[tuple[type[Body], Callable[[], object]]] = []
        """See ``Feature.documents``."""
        self.on_training: Callable[[Job], float] = lambda _: 0.0
        """Returns for how many seconds the training must wait."""
        self._delayed: set[str] = set()
        self.on_reviews: Callable[[], None] = lambda: None
        self.on_recovery: Callable[[job.Recovered], None] = lambda _: None
        self.on_trust: list[Callable[[], object]] = []
        """Called when new trust log entries are on disk."""
        self._model_watchers: set[Callable[[], object]] = set()
        self._job_watchers: set[Callable[[], object]] = set()
        self._held: Container[Digest] = ()
        self._feed: Feed = lambda _: None
        self._spawn: Spawn | None = None
        self._answers: dict[int, asyncio.Future[Reply]] = {}
        self._resolutions: dict[int, asyncio.Future[tuple[str, ...]]] = {}
        self._last = 0
        self._left_because = ""
        self.has_left = asyncio.Event()
        """Set when this process turns out to be a copy of a site, and must stay out of the mesh."""

    @cached_property
    def _sums(self) -> SumEffects:
        """Imported for the first job with secure sums."""
        return load_part(SumEffects)(self._trainers, self._blobs, self._verified, self._stored)

    def connect(self, feed: Feed, spawn: Spawn, held: Container[Digest]) -> None:
        """``feed`` takes the resulting events; ``spawn`` starts a task; ``held``: the site's blobs."""
        self._feed, self._spawn, self._held = feed, spawn, held

    def _run(self, work: Coroutine[Any, Any, Any]) -> None:
        assert self._spawn is not None, "connected before the first effect"
        self._spawn(work)

    def perform(self, effect: SiteEffect) -> None:  # noqa: C901, PLR0912, PLR0915 - one case an effect
        """Carry out any effect but a write to the disk."""
        match effect:
            case SendGossip(target, endpoint, message):
                if not self._left_because:
                    self._gossip.send(target, endpoint, message)
            case Ask():
                # Decided now: a copy's last calls, which tell the others of it, come just before it leaves.
                self._run(self._ask(effect, self._left_because))
            case SendReply():
                self._answer(effect)
            case Resolved():
                self._resolve(effect)
            case FetchBlob():
                if self.fetches_blobs:
                    self._run(self._fetch(effect))
            case AddSources(fetch):
                self._blobs.add_sources(fetch.digest, *self._sources_of(fetch))
            case PauseFetch(digest):
                self._run(self._pause_fetch(digest))
            case job.ReadBlob(digest, is_start):
                self._run(self._read(digest, is_start=is_start))
            case job.ForgetBlob(digest):
                if digest not in self._held:  # else another job has stored the same blob since
                    self._run(self._forget(digest))
            case job.Train():
                self._run(self._train(effect))
            case job.PrefetchShards(the_job, shards):
                self._trainers.shard_folders.prefetch(the_job, shards)
            case job.ReadShardSizes(the_job):
                self._run(self._read_shard_sizes(the_job))
            case job.CarryRemainder(the_job, round_):
                self._trainers.gate.carry_rounding_error(the_job, round_)
            case job.Evaluate():
                self._run(self._evaluate(effect))
            case job.Check():
                self._run(self._check(effect))
            case job.CountRows():
                self._run(self._count_rows(effect))
            case job.Initialise():
                self._run(self._work(effect, self._initialise))
            case job.Aggregate():
                self._run(self._work(effect, self._aggregate, effect.updates))
            case job.AggregateRange():
                self._run(self._work(effect, self._aggregate_range, effect.updates))
            case job.Join():
                self._run(self._work(effect, self._join))
            case job.ApplyResult():
                self._run(self._work(effect, self._apply_result))
            case job.Export():
                self._run(self._work(effect, self._export))
            case job.Mask() | job.OpenShares() | job.Unmask():
                self._run(self._sum_step(effect))
            case job.AddMasked() | job.JoinMasked() | job.AddEnvelopes():
                self._run(self._sum_step(effect))
            case job.ForgetSecrets():
                self._run(self._sums.forget(effect))
            case job.Recovered():
                self.on_recovery(effect)
            case job.Progressed():
                for changed in tuple(self._job_watchers):
                    changed()
            case job.ReleaseTrainer(the_job, is_paused):
                self._delayed.discard(the_job.id)
                self._run(self._trainers.release(the_job.id, is_paused=is_paused))
            case LoadModel() | UnloadModel():
                if self.inference is not None:
                    self.inference.model(effect)
            case HostFound() | NoHostFound():
                if self.inference is not None:
                    self.inference.post(effect)
            case job.Label():  # the gateway may then serve the blob to other sites
                if self.inference is not None:
                    self.inference.label(effect)
            case GatewayChanged(member):
                for changed in tuple(self._model_watchers):
                    changed()
                if self.inference is not None:
                    self.inference.view_changed(member)
            case MemberMoved(site, host):
                self._mesh.member_moved(site, host)
            case MeshLeft(reason):
                # Until the next start nothing is sent, and members' calls are declined with the reason.
                self._left_because = reason[:400]
                self.has_left.set()
            case OrderInstaller() | ReportHealth():
                self.tell_installer(effect)
            case DocumentsChanged(kinds):
                for kind, changed in self.on_documents:
                    if kind in kinds:
                        changed()
            case TrustChanged():
                for trusted in self.on_trust:
                    trusted()
            case ReviewsChanged():
                self.on_reviews()
            case LogMessage(text, is_warning):
                _log.log(logging.WARNING if is_warning else logging.INFO, "%s", text)
            case Persist() | job.StoreBytes():
                raise AssertionError(f"{effect} is carried out by the driver")
            case _:
                assert_never(effect)

    # --- mesh ------------------------------------------------------------------------------------
    async def _ask(self, effect: Ask, why_not: str) -> None:
        """Call a member, unless ``why_not`` gives a reason against it; always ends in ``CallEnded``."""
        if why_not:
            self._feed(CallEnded(effect.call, effect.site, None, why_not))
            return
        try:
            site, reply = await self._mesh.call(
                effect.site, effect.endpoint, effect.message, effect.timeout_s, may_detour=effect.may_detour
            )
        except AtollError as error:
            cause = getattr(error, "cause", "") or UnreachableReason.OTHER
            self._feed(CallEnded(effect.call, effect.site, None, str(error), UnreachableReason(cause)))
        else:
            self._feed(CallEnded(effect.call, site, reply))

    async def handle(self, sender: SiteId, message: Call) -> Reply:
        """Pass a member's call to the site; returns its reply."""
        if self._left_because:
            return Declined(self._left_because)
        self._last += 1
        call = self._last
        answer: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._answers[call] = answer
        try:
            self._feed(CallReceived(call, sender, message))
            return await answer
        finally:
            self._answers.pop(call, None)

    def _answer(self, effect: SendReply) -> None:
        """Answer a member's call; the caller may be gone."""
        future = self._answers.get(effect.call)
        if future is not None and not future.done():
            future.set_result(effect.reply)

    def _resolve(self, effect: Resolved) -> None:
        """Finish a submission for which ``expect`` has made the future."""
        future = self._resolutions.pop(effect.token, None)
        if future is not None and not future.done():
            future.set_result(effect.errors)

    def expect(self) -> "tuple[int, asyncio.Future[tuple[str, ...]]]":
        """Return a token for an event such as ``Submitted``, and the future of its result."""
        self._last += 1
        future: asyncio.Future[tuple[str, ...]] = asyncio.get_running_loop().create_future()
        self._resolutions[self._last] = future
        return self._last, future

    def fail(self, effect: SendReply | Resolved, fault: AtollError) -> None:
        """Reply with an error, because the promised change is not on disk."""
        if isinstance(effect, SendReply):
            answer = self._answers.get(effect.call)
            if answer is not None and not answer.done():
                answer.set_exception(fault)
            return
        resolution = self._resolutions.pop(effect.token, None)
        if resolution is not None and not resolution.done():
            resolution.set_exception(
                OutcomeUnknown(
                    "the change is not on disk yet",
                    why=str(fault),
                    mend="free disk space: it is then written automatically; if the agent ends before, submit it again",
                )
            )

    # --- blobs -----------------------------------------------------------------------------------
    async def _fetch(self, effect: FetchBlob) -> None:
        """Fetch a blob; ends in ``BlobStored`` or ``BlobFailed``."""
        sources, metered, roles = self._sources_of(effect)

        def on_notice(notice: FetchNotice) -> None:
            self._feed(FetchNoticed(effect.digest, notice))

        pause = asyncio.timeout(None)
        arrival = asyncio.create_task(self._report_arrival(effect.digest))
        try:
            if not sources and not self._blobs.is_held(effect.digest):
                raise Unreachable("no living site is known to have it")
            if effect.model_files and not self._blobs.is_held(effect.digest):
                self._blobs.model_space.promise(effect.model_files, effect.model_bytes)
            async with pause:
                self._fetches[pause] = effect.digest
                await self._blobs.fetch(effect.digest, sources, effect.bytes_max, metered, roles, on_notice)
        except (AtollError, OSError) as error:  # a disk error with one blob must not stop the site
            if not pause.expired():
                self._feed(BlobFailed(effect.digest, str(error)))
        else:
            self._tell_stored(effect.digest)
        finally:
            arrival.cancel()
            self._fetches.pop(pause, None)

    def _sources_of(self, effect: FetchBlob) -> tuple[list[RemoteBlobs], set[str], dict[str, SourceRole]]:
        """Return the sources, the names of the metered ones, and the roles by name."""
        sources = [RemoteBlobs(self._mesh, site, endpoint) for site, endpoint in effect.sources]
        return sources, set(map(short, effect.metered)), {short(site): role for site, role in effect.roles}

    async def _report_arrival(self, digest: Digest) -> None:
        """Feed ``BlobArriving`` once the fetch has received data, or is verifying what an earlier one has received."""
        # Otherwise a job would wait for ever for a fetch that checks the same file again and again, and then fails.
        former = self._blobs.last_progress(digest)
        counts_check = former is None or former.wire_bytes > 0
        while True:
            await asyncio.sleep(ARRIVAL_LOOK_S)
            if (progress := self._blobs.progress(digest)) is None:
                continue
            if progress.wire_bytes or (counts_check and progress.waits_for == "checking" and progress.stored_bytes):
                self._feed(BlobArriving(digest))
                return

    async def _pause_fetch(self, digest: Digest) -> None:
        for pause, fetched in self._fetches.items():
            if fetched == digest and not pause.expired():
                pause.reschedule(0.0)
        self._feed(BlobFailed(digest, "the hours for transfers have ended"))

    async def _read(self, digest: Digest, *, is_start: bool) -> None:
        """Read a small blob; ends in ``BlobLoaded`` or ``BlobFailed``."""
        try:
            is_small = self._blobs.size(digest) <= SMALL_BLOB_BYTES_MAX
            if not is_small and not is_start:
                raise Unreachable("the blob is too large to be read into memory")
            # A large blob is verified only when it is used: that would take too long just to read its start.
            path = await self._verified(digest) if is_small else self._blobs.path(digest)
            data = await asyncio.to_thread(_start_of, path)
        except (AtollError, OSError) as error:
            self._feed(BlobFailed(digest, str(error)))
        else:
            self._feed(BlobLoaded(digest, data))

    async def _verified(self, digest: Digest, *, is_loaded: bool = False) -> Path:
        """Return the path of a blob after verifying it; a damaged one is fetched again.

        ``is_loaded``: a running trainer has read it already.
        """
        try:
            if is_loaded:
                return await self._blobs.recently_verified_path(digest)
            return await self._blobs.verified_path(digest)
        except Corruption:
            self._feed(BlobDamaged(digest))
            raise

    async def store_bytes(self, digest: Digest, data: bytes) -> None:
        """Store a small blob; it is on disk when this returns."""
        stored = await self._blobs.put_bytes(data)
        assert stored == digest, "the machine and the store name blobs alike"

    async def _forget(self, digest: Digest) -> None:
        try:
            await self._blobs.remove(digest)
        except AtollError as error:
            _log.info("a blob that is no longer needed was not deleted: %s", error)

    # --- jobs ------------------------------------------------------------------------------------
    async def _initialise(self, effect: job.Initialise) -> _Output:
        code = await self._code(effect.job)
        start = await self._path(Digest(effect.job.start) or None)
        async with self._naming_bad_rows(effect.job):
            cycle = self.cycle_of(effect.job)
            first = await self._trainers.initialise(effect.job, self._sample(effect.job), code, start, cycle)
        return _Output(first, is_temporary=False, may_move=False)

    async def _aggregate(self, effect: job.Aggregate) -> _Output:
        mean = await self._trainers.aggregation.aggregate(
            effect.job,
            effect.round,
            await self._weighted(effect.updates),
            await self._verified(effect.base),
            None if effect.job.has_small_results else await self._path(effect.carried),
        )
        outliers = tuple(effect.updates[index].part for index in mean.outliers)
        return _Output(mean.parameters, mean.carried, outliers=outliers)

    async def _aggregate_range(self, effect: job.AggregateRange) -> _Output:
        path = await self._trainers.aggregation.aggregate_range(
            effect.job,
            effect.round,
            await self._weighted(effect.updates),
            await self._verified(effect.base),
            effect.part,
        )
        return _Output(path)

    async def _join(self, effect: job.Join) -> _Output:
        mean = await self._trainers.aggregation.join(
            effect.job,
            effect.round,
            [await self._verified(digest) for digest in effect.ranges],
            await self._verified(effect.base),
            None if effect.job.has_small_results else await self._path(effect.carried),
        )
        return _Output(mean.parameters, mean.carried)

    async def _apply_result(self, effect: job.ApplyResult) -> _Output:
        made = await self._trainers.aggregation.apply_result(
            effect.job,
            effect.round,
            [await self._verified(digest) for digest in effect.ranges],
            await self._verified(effect.base),
            await self._path(effect.carried),
        )
        return _Output(made.parameters, made.carried)

    async def _export(self, effect: job.Export) -> _Output:
        the_job = effect.job
        parameters, code = await self._verified(effect.parameters), await self._code(the_job)
        model = await self._trainers.export(
            the_job, parameters, self._sample(the_job), code, effect.columns, effect.fallback
        )
        _log.info("job %s: ONNX model agrees with PyTorch within %.1e", the_job.id, model.error_max)
        # It is temporary: in the trainer's folder it would count against the code's limit.
        return _Output(model.path, may_move=False, answers=model.answers, rows=model.rows, reaction=model.reaction)

    def _data(self, the_job: Job, *, is_asked: bool = False) -> LocalData | None:
        """Return the data that the job may use here.

        Call this after the last ``await``, because the operator may withdraw the data at any time.
        ``is_asked``: the operator wants to try the code, so it needs no approval.

        Raises:
            AttemptFailed: its code may not run here any more, or the samples wait for the learning worker.
        """
        allowed, bound = self.permissions(the_job), self.datasets.get(the_job.dataset)
        if "code" not in allowed and not is_asked:
            raise AttemptFailed(NOT_ALLOWED, summary=NOT_ALLOWED)
        if the_job.shared_name and "data" in allowed:
            return shared_data_of(the_job)
        if bound is None or "data" not in allowed:
            return None
        samples = self._samples_dir / the_job.dataset / LABELLED
        if bound.collect:
            require_current(samples, bound.residency)
        has_both = bound.collect and bound.path != samples and samples.exists()
        return replace(bound.local_data(), cycle=self.cycle_of(the_job), samples=str(samples) if has_both else "")

    def _sample(self, the_job: Job) -> LocalData | None:
        """As ``_data``, for an aggregator, whose own data set may still be empty."""
        data = self._data(the_job)
        if the_job.shared_name:  # also a site that does not train may read the samples for validation
            return shared_data_of(the_job)
        return None if self._new_rows.lacks_rows(the_job) else data

    def _required_data(self, the_job: Job, *, is_asked: bool = False) -> LocalData:
        if (data := self._data(the_job, is_asked=is_asked)) is None:
            raise AttemptFailed(f"the job may no longer use the dataset {the_job.dataset!r}")
        return data

    async def _count_rows(self, effect: job.CountRows) -> None:
        """Find out whether this site can train in the next cycle; ends in ``RowsCounted``."""
        the_job, cycle = effect.job, effect.cycle
        try:
            if why := await self.ledgers.why_no_cycle(the_job):
                event = job.RowsCounted(cycle, 0, why, is_spent=True)
            else:
                data = replace(self._required_data(the_job), cycle=cycle)
                rows, reason = await self._new_rows.count(the_job, data, partial(self._read_rows, the_job, cycle))
                event = job.RowsCounted(cycle, rows, reason, text=self._new_rows.fault(the_job)[1])
        except (AtollError, OSError) as error:
            event = job.RowsCounted(cycle, 0, summary_of(error))
        self._feed(JobEventReceived(the_job.id, event))

    async def _read_shard_sizes(self, the_job: Job) -> None:
        source = self._trainers.shard_folders.source
        assert source is not None, "set when the site starts"
        try:
            index = await source.index(Digest(the_job.shared_data))
            event = job.ShardSizesRead(tuple(shard.samples * (shard.role == "train") for shard in index.shards))
        except (AtollError, OSError) as error:
            _job_log.warning("job %s: the index of its dataset cannot be read: %s", the_job.id, error)
            event = job.ShardSizesRead(reason=summary_of(error))
        self._feed(JobEventReceived(the_job.id, event))

    async def _read_rows(self, the_job: Job, cycle: int) -> int:
        code = await self._code(the_job)
        data = replace(self._required_data(the_job), cycle=cycle)
        return await self._trainers.count_new_rows(the_job, data, code, is_checked=self._new_rows.is_suspected(the_job))

    @asynccontextmanager
    async def _naming_bad_rows(self, the_job: Job) -> AsyncIterator[None]:
        """Replace the error of a standing job's code with one that names the row at fault, if there is one.

        Not with ``epsilon``, where no row may decide whether the site takes part.
        """
        try:
            yield
        except AttemptFailed as error:
            may_be_row = error.cause == "code" or error.summary == COLUMN_UNCLEAR
            if may_be_row and the_job.repeat and not the_job.privacy.epsilon and (data := self._sample(the_job)):
                await self._new_rows.failed(the_job, data, partial(self._read_rows, the_job, data.cycle))
            raise

    async def try_rows(self, the_job: Job, rows_max: int, *, is_asked: bool) -> RowDryRunReply:
        """See ``Trainers.try_rows`` and ``_data``. Nothing leaves the site, so nothing is charged."""
        if the_job.base and not self._blobs.is_held(Digest(the_job.base)):  # it is fetched only after the approval
            the_job = replace(the_job, base=b"")
        code = await self._code(the_job)
        return await self._trainers.try_rows(the_job, self._required_data(the_job, is_asked=is_asked), code, rows_max)

    def data_fault(self, the_job: Job) -> str:
        """Why a standing job cannot use this site's data, as all members may know it; empty if it can."""
        return self._new_rows.fault(the_job)[0]

    async def _delay_training(self, the_job: Job) -> None:
        """Wait as ``on_training`` asks. A job that is cancelled or paused meanwhile must spend nothing."""
        if wait_s := self.on_training(the_job):
            self._delayed.add(the_job.id)
            await asyncio.sleep(wait_s)
            if the_job.id not in self._delayed:
                raise AttemptFailed("the job was stopped before its training began")
            self._delayed.remove(the_job.id)

    async def _train(self, effect: job.Train) -> None:
        """Train one update; ends in ``Trained`` or ``AttemptEnded``."""
        the_job = effect.job
        try:
            await self._delay_training(the_job)
            self._new_rows.require_rows(the_job)
            base, carried = await self._verified(effect.base), await self._path(effect.carried)
            code = await self._code(the_job)
            seed = int.from_bytes(self._me[:4], "big")

            def advanced(said: TrainProgress) -> None:
                progress = job.Advanced(
                    effect.round, said.done, said.samples, said.is_guess, said.is_queued, said.work, said.is_fetching
                )
                self._feed(JobEventReceived(the_job.id, progress))

            def train(pay: Pay) -> Awaitable[TrainingResult]:
                data, length = self._required_data(the_job), self.length_of(the_job)
                assigned = RoundAssignment(
                    effect.spans,
                    effect.step,
                    effect.seconds,
                    effect.quota,
                    length.rounds,
                    length.passes,
                    effect.passes_done,
                    effect.passes_planned,
                    effect.evaluates,
                )
                return self._trainers.train(
                    the_job,
                    data,
                    effect.round,
                    base,
                    seed,
                    carried,
                    advanced,
                    code,
                    effect.whole_round,
                    pay=pay,
                    assigned=assigned,
                    then=effect.then,
                )

            async with self._naming_bad_rows(the_job):
                trained = await self.ledgers.paid_update(the_job, train)
            self._new_rows.trained(the_job)
            report = await self._trainers.report(the_job)
            if the_job.privacy.secure_sum:
                event: job.JobEvent = await self._sums.kept_update(effect, trained, report)
            else:
                digest, parts = await self._store_update(the_job, trained.update)
                event = job.Trained(
                    effect.round,
                    effect.base,
                    digest,
                    trained.samples,
                    trained.metrics,
                    parts,
                    trained.counts,
                    data=report,
                    spans=trained.spans,
                    work=trained.work,
                )
                self._stored(digest, *parts)
        except (AtollError, OSError) as error:
            is_final = isinstance(error, AttemptFailed) and error.is_final
            _job_log.log(_level_of(error), "job %s: no update for round %d: %s", the_job.id, effect.round, error)
            summary, cause = (summary_of(error), cause_of(error)) if is_final else self._summary_and_cause(error)
            event = job.AttemptEnded(
                effect.round, full_text(error), summary, is_final, cause, await self._trainers.report(the_job)
            )
        self._feed(JobEventReceived(the_job.id, event))

    def _summary_and_cause(self, error: AtollError | OSError) -> tuple[str, Cause]:
        """Name a full disk as such. The error need not tell: it may be withheld, or blame the site's data."""
        may_be_disk = cause_of(error) != "code" and not isinstance(error, UpdatesRejected)
        if may_be_disk and (isinstance(error, DiskFull) or self._blobs.room.is_disk_full()):
            return DISK_FULL, ""
        return summary_of(error), cause_of(error)

    async def _evaluate(self, effect: job.Evaluate) -> None:
        """Evaluate parameters on this site's hold-out; ends in ``Evaluated``."""
        event = job.Evaluated(effect.parameters, ())
        try:
            self._new_rows.require_rows(effect.job)
            path, code = await self._verified(effect.parameters), await self._code(effect.job)
            of = effect.regional or effect.job
            found = await self.ledgers.paid_evaluation(
                of, lambda: self._trainers.evaluate(of, self._required_data(effect.job), path, code)
            )
            plain = job.Evaluated(effect.parameters, found.metrics, found.counts, found.is_personal)
            is_secure = effect.job.privacy.secure_sum
            event = await self._sums.kept_metrics(effect, plain) if is_secure else plain
        except (AtollError, OSError) as error:
            _job_log.log(_level_of(error), "job %s: the result was not evaluated here: %s", effect.job.id, error)
        self._feed(JobEventReceived(effect.job.id, event))

    async def _check(self, effect: job.Check) -> None:
        """Evaluate the exported model on this site's hold-out; ends in ``Checked``."""
        if effect.job.privacy.epsilon:  # a verdict would tell of the rows without noise
            self._feed(JobEventReceived(effect.job.id, job.Checked(effect.model, "", "")))
            return
        try:
            files = await self._verified(effect.parameters), await self._verified(effect.model)
            code = await self._code(effect.job)
            difference, fallback, rows = await self._trainers.check(
                effect.regional or effect.job, self._required_data(effect.job), *files, code
            )
            event = job.Checked(effect.model, "differs" if difference else "agrees", difference, fallback, rows)
        except (AtollError, OSError) as error:
            _job_log.log(
                _level_of(error), "job %s: the exported model was not evaluated here: %s", effect.job.id, error
            )
            event = job.Checked(effect.model, "failed", summary_of(error))
        self._feed(JobEventReceived(effect.job.id, event))

    async def _store_update(self, the_job: Job, path: Path) -> tuple[Digest, tuple[Digest, ...]]:
        """Store an update; if the job divides updates, store the parts and a ``UpdateParts`` that lists them."""
        most = parts_of(the_job)
        if most == 1:
            return await self._blobs.put_file(path), ()
        stored: list[Digest] = []
        put: Callable[[Path, range], Awaitable[Digest]]
        try:
            if the_job.is_quantized:
                put, parts = self._blobs.put_part, await asyncio.to_thread(find_parts, path)
            else:
                put, parts = self._blobs.put_file, cut((await asyncio.to_thread(path.stat)).st_size, most)
            for part in parts:
                stored.append(await put(path, part))  # noqa: PERF401 - one may fail
            digest = await self._blobs.put_bytes(pack(UpdateParts(tuple(stored))))
        except (AtollError, OSError):
            for blob in stored:  # useless without the others
                await self._forget(blob)
            raise
        return digest, tuple(stored)

    async def _work(
        self, effect: WorkT, make: Callable[[WorkT], Awaitable[_Output]], updates: Sequence[Summand] = ()
    ) -> None:
        """Run ``make`` and store its files as blobs; ends in ``WorkDone`` or ``WorkFailed``.

        ``updates``: those that it averages, so that a failure can name the ones that were rejected.
        """
        try:
            made = await make(effect)
            try:
                size = made.path.stat().st_size
                digest, carried = await self._store_output(made)
            finally:
                if made.is_temporary:
                    await asyncio.to_thread(_unlink, made.path, made.carried)
            event: job.JobEvent = job.WorkDone(
                effect.token, digest, size, carried, made.outliers, made.answers, made.rows, made.reaction
            )
            self._stored(digest, *(() if carried is None else (carried,)))
        except (AtollError, OSError) as error:
            rejected = error.rejected if isinstance(error, UpdatesRejected) else ()
            culprits = tuple(updates[index].part for index, _ in rejected)
            _job_log.log(_level_of(error), "job %s: %s failed: %s", effect.job.id, type(effect).__name__, error)
            summary, cause = self._summary_and_cause(error)
            event = job.WorkFailed(effect.token, summary, culprits, cause, full_text(error))
        self._feed(JobEventReceived(effect.job.id, event))

    async def _store_output(self, made: _Output) -> tuple[Digest, Digest | None]:
        """Store the files at the same time, so that one is hashed while the other waits for the disk."""
        store = self._blobs.move_file if made.may_move else self._blobs.put_file
        if made.carried is None:
            return await store(made.path), None
        digest, carried = await asyncio.gather(store(made.path), store(made.carried), return_exceptions=True)
        if isinstance(digest, BaseException):
            raise digest
        if isinstance(carried, BaseException):
            raise carried
        return digest, carried

    async def _sum_step(self, effect: Step) -> None:
        event = await self._sums.result(effect)
        self._feed(JobEventReceived(effect.job.id, event))

    async def _path(self, digest: Digest | None, *, is_loaded: bool = False) -> Path | None:
        return None if digest is None else await self._verified(digest, is_loaded=is_loaded)

    async def _code(self, the_job: Job) -> JobFiles | None:
        """Return the files that were submitted with the job, if it has its own code."""
        if not the_job.code:
            return None
        base = Digest(the_job.base) if the_job.base else None
        # A site that has all packages does not fetch them.
        has_wheels = the_job.wheels and self._blobs.is_held(Digest(the_job.wheels))
        wheels = Digest(the_job.wheels) if has_wheels else None
        # Otherwise a job would spend its rounds reading a base of 140 GB.
        is_loaded = any(process.job == the_job.id for process in self._trainers.processes())
        return JobFiles(
            await self._verified(Digest(the_job.code)),
            await self._path(base, is_loaded=is_loaded),
            await self._path(wheels, is_loaded=is_loaded),
        )

    async def _weighted(self, updates: Sequence[Summand]) -> list[WeightedUpdate]:
        """Many late updates may have started from the same parameters, which are verified once."""
        starts = {digest: await self._path(digest) for digest in {update.started_from for update in updates}}
        return [
            WeightedUpdate(await self._verified(update.part), update.weight, starts[update.started_from])
            for update in updates
        ]

    def _stored(self, *blobs: Digest) -> None:
        """Tell the site that these blobs are stored. Feed the event that refers to them without an ``await``.

        Another job may have produced the same blobs, and deleted them since they were stored.

        Raises:
            Busy: one of them was deleted.
        """
        self._blobs.retain(blobs)
        for blob in blobs:
            self._tell_stored(blob)

    def _tell_stored(self, blob: Digest) -> None:
        is_large = False
        with suppress(AtollError, OSError):  # its reader reports that it is gone
            is_large = self._blobs.size(blob) > OLDER_FILE_BYTES_MAX
        self._feed(BlobStored(blob, is_large))

    # --- watchers --------------------------------------------------------------------------------
    def watch_jobs(self, changed: Callable[[], object]) -> Callable[[], None]:
        """Call ``changed`` whenever a job makes progress; call the result to stop."""
        self._job_watchers.add(changed)
        return lambda: self._job_watchers.discard(changed)

    def watch_models(self, changed: Callable[[], object]) -> Callable[[], None]:
        """Call ``changed`` whenever a model's state may have changed; call the result to stop."""
        self._model_watchers.add(changed)
        return lambda: self._model_watchers.discard(changed)


def _level_of(error: Exception) -> int:
    """Work that this site has stopped itself, as for a pause, is no reason for a warning."""
    return logging.INFO if isinstance(error, Interrupted) else logging.WARNING


def _start_of(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(max(SMALL_BLOB_BYTES_MAX, HEAD_BYTES_MAX))


def _unlink(*paths: Path | None) -> None:
    for path in paths:
        if path is not None:
            path.unlink(missing_ok=True)
