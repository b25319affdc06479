"""One site as one pure machine: it combines membership, catalog, jobs, models and blobs.

Each event goes to the part that handles it, and this file tells the other parts what has changed.
The driver carries out effects in list order and waits until each ``Persist`` is on disk before it
takes the next.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import replace
from random import Random
from typing import assert_never, cast

from agent.foundation.database_write_requests import Delete
from agent.foundation.errors import AtollError
from agent.foundation.ids import Digest, JobId, SiteId
from agent.foundation.signer_interface import Signer
from agent.foundation.state_machine_interface import Woke
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.history import DocumentHistory
from agent.logic.catalog.hybrid_clock import HybridClock
from agent.logic.catalog.immutable_versions import require_same_content
from agent.logic.catalog.own_versions import OWN_VERSION_KEY
from agent.logic.catalog.rollout import TABLE as ROLLOUTS
from agent.logic.distribution.retention import Retention
from agent.logic.federation.rounds.job_protections import JobProtections
from agent.logic.federation.state import events as job
from agent.logic.federation.state.events import JobEffect
from agent.logic.federation.state.metric_averaging import measured
from agent.logic.hardware.load_shedding import TRAINING
from agent.logic.identity.certificates import BACKDATE, Identity
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.identity.publishers import holder_of
from agent.logic.identity.trust_log import TrustLog
from agent.logic.membership import events as swim_events
from agent.logic.membership.records_and_accusations import Read, read_statement
from agent.logic.membership.settings import Settings as SwimSettings
from agent.logic.serving.named.model_names import needs_code
from agent.logic.site.code_permission import CodePermission, not_run
from agent.logic.site.dataset_readers import check_readers
from agent.logic.site.feature_machines import choose_machine
from agent.logic.site.jobs import NEW_JOB_S, SiteJobContext, SiteJobs
from agent.logic.site.mesh.inbound_reachability import NOT_LISTENING
from agent.logic.site.mesh.membership_discovery_and_sync import SiteMembership, record_of
from agent.logic.site.mesh.state_sync import digest8
from agent.logic.site.model_load_overrides import ModelOverrides
from agent.logic.site.models.blob_garbage_collection import BlobRetention
from agent.logic.site.models.dataset_blobs import DatasetBlobs
from agent.logic.site.models.model_and_blob_reconciliation import SiteBlobs
from agent.logic.site.models.scaling_machine import ScalingMachine
from agent.logic.site.publisher_submissions import PublisherRules
from agent.logic.site.restored_state import SiteCapabilities, StoredState
from agent.logic.site.site_events_and_effects import (
    AccuracyChecked,
    AdapterLoadTimes,
    Ask,
    BackComparisonEnded,
    BlobArriving,
    BlobDamaged,
    BlobFailed,
    BlobLoaded,
    BlobsFull,
    BlobStored,
    CallEnded,
    CallReceived,
    CodeDecided,
    CollectRequested,
    Compared,
    Discovered,
    DocumentsChanged,
    DrainRequested,
    FetchNoticed,
    GatewayChanged,
    GatewayViewInUse,
    HomeRelaysChanged,
    InstallerReported,
    JobEventReceived,
    LeaveRequested,
    LoadMeasured,
    LogMessage,
    MemoryMeasured,
    ModelFailed,
    ModelOverridden,
    ModelReady,
    ModelReleased,
    NetworkChanged,
    Persist,
    PowerMeasured,
    Recertified,
    Reconfigured,
    Resolved,
    ReviewsChanged,
    RevocationsRestored,
    SendReply,
    SettingsProgressed,
    SettingsRead,
    ShardsClaimed,
    ShardsPlanned,
    SiteEffect,
    SiteEvent,
    StopAnnounced,
    Submitted,
    SyncRequested,
    Then,
    Throttled,
    TrustFetched,
    TrustSubmitted,
    WallClock,
    WorkerDown,
    WorkerUp,
)
from agent.logic.site.transfer_hours import TransferHours
from agent.logic.site.upgrade import SiteUpgrade
from agent.logic.training.job_spec_fields import require_same_terms
from agent.wire.backup_messages import BackupPieceRequest, BackupsRequest, DropBackups, HoldBackup
from agent.wire.capability_levels import BITS_FOR_OLDER_SITES, OWN_LEVEL
from agent.wire.catalog_documents import (
    NO_EXTENSION,
    Body,
    Document,
    FleetSettings,
    Job,
    Release,
    Review,
    Reviewer,
    Stamp,
    Submitter,
)
from agent.wire.documents.kinds import BODIES, key_of
from agent.wire.documents.publisher import KeyClaim, Publisher
from agent.wire.engines import announce_engines
from agent.wire.erasure_messages import ErasureOrdered, ErasureRecords, OrdersRequest, SecretsRequest
from agent.wire.limit_messages import BalancesRequest, LimitReports, ReportsRequest
from agent.wire.limits import DOCUMENTS_PER_REQUEST_MAX
from agent.wire.membership_records import Address, CertificateChain, Endpoint, Feature, SiteRecord
from agent.wire.mesh_calls import (
    Call,
    Declined,
    DialBack,
    Done,
    Have,
    HaveReply,
    InventoriesRequest,
    IssuerKeyRequest,
    ModelReasonRequest,
    Notice,
    Push,
    ReceiptRequest,
    SiteAsked,
    SyncRequest,
    WitnessRequest,
)
from agent.wire.placement_messages import (
    DemandCounted,
    DemandReferred,
    RecordReply,
    RecordRequest,
    ReplicaClaims,
    ReplicaRequest,
)
from agent.wire.secure_sum_messages import MaskRequest
from agent.wire.spare_messages import FilesLost, SpareRequest
from agent.wire.statistics_messages import MaskedSumsRequest, StatisticsOfferRequest
from agent.wire.usage_records import KeepUsage
from agent.wire.witness_record_messages import StoreWitnessRecord

CLOCKS_MIN = 2
"""With fewer other clocks to compare with, nobody can say whose clock is wrong."""
DEFERRED_MAX = 256
"""Calls for this site's data that may wait while ``is_behind``, which lasts about a second; more are declined."""


class Site:
    """The state machine that makes all decisions of one site (``Machine[SiteEvent, SiteEffect]``)."""

    def __init__(
        self,
        *,
        identity: Identity,
        passport: CertificateChain,
        endpoint: Endpoint,
        boot_epoch: int,
        settings: SiteCapabilities,
        swim_settings: SwimSettings,
        signer: Signer,
        identities: KnownIdentities,
        trust: TrustLog,
        stored: StoredState,
        rng: Random,
        now: float,
        wall_offset_s: float,
        mark: bytes = b"",
        addresses: tuple[Address, ...] = (),
        read: Read = read_statement,
        machines: Sequence[type] = (),
    ) -> None:
        """Continue from ``stored``.

        ``boot_epoch`` is durable and was never used before; ``mark`` is random
        (``duplicate_identities.make_mark``); ``read``: see ``Swim``; ``machines``: those of the features.
        """
        self.me = me = identity.site
        self.identity, self.settings = identity, settings
        self.identities, self.trust = identities, trust
        self._wall_offset_s, self._began_at = wall_offset_s, now
        self.catalog, self._clock = Catalog(), HybridClock()
        start = boot_epoch << 32
        may_relay = settings.relays and settings.listens and not swim_settings.is_metered
        record = SiteRecord(
            me,
            start,
            boot_epoch,
            start,
            "alive",
            endpoint,
            0.0,
            settings.capacity,
            (),
            digest8(self.catalog, trust),
            stored.coordinate,
            mark,
            is_metered=swim_settings.is_metered,
            sends_alerts=settings.sends_alerts,
            closed=0 if settings.listens else int(NOT_LISTENING),
            addresses=addresses,
            relay_in=settings.relay_in,
            public_url=settings.public_url,
            settings=stored.settings_progress,
            features=int(
                BITS_FOR_OLDER_SITES
                | (Feature.RELAY if may_relay else 0)
                | (Feature.LAUNCHER if settings.has_launcher else 0)
                | announce_engines(settings.abilities.engines)
            ),
            level=OWN_LEVEL,
        )
        self._outbox: list[SiteEffect] = []
        self._has_unread_settings = False
        self._deferred: list[CallReceived] = []
        self._members = members = SiteMembership(
            host=self,
            record=record,
            identity=identity,
            passport=passport,
            signer=signer,
            settings=swim_settings,
            identities=identities,
            trust=trust,
            catalog=self.catalog,
            clock=self._clock,
            history=DocumentHistory(stored.history),
            rng=rng,
            now=now,
            read=read,
        )
        self.swim, self.discovery = members.swim, members.discovery
        self.state_sync, self.duplicates = members.state_sync, members.duplicates
        self.synced_with = members.synced_with
        self.removed_keys = self.state_sync.removed_keys
        self.reachability, self.inbound = members.reachability, members.inbound
        self.planner, self.gossip_paths = members.planner, members.gossip_paths
        self.held: set[Digest] = set(stored.blobs)
        self.arriving: set[Digest] = set()
        """See ``BlobArriving``."""
        self.throttled = Throttled(0, "")
        self.code_permission = CodePermission(
            stored.approved_code,
            settings.package_version,
            settings.why_no_code,
            settings.code_of_models,
            settings.wheel_tags,
            refused=stored.refused_code,
            awaits_witnesses=stored.awaits_witnesses,
            advice=settings.package_advice,
        )
        self.signer = signer
        protections = choose_machine(JobProtections, machines)()
        self._job_context = SiteJobContext(
            identity,
            self.swim,
            identities,
            settings,
            self.held,
            self.arriving,
            self.reachability,
            self._cluster_wall_s,
            self.code_permission,
            signer,
            self.catalog,
            stored.lost_s,
            protections,
            stored.plain_jobs,
        )
        self.site_jobs = SiteJobs(
            me,
            boot_epoch,
            self._number,
            self._job_context,
            rng,
            stored.jobs,
            stored.barred_because,
            tombstones=stored.tombstones,
            jobs_kept=settings.jobs_kept,
            protections=protections,
        )
        self.transfers = transfers = TransferHours(
            settings.transfer_hours,
            lambda at: settings.second_of_day(self.wall_s(at), self.settings.maintenance.time_zone),
        )
        self.site_blobs = site_blobs = SiteBlobs(
            claims=identity.claims,
            catalog=self.catalog,
            swim=self.swim,
            identities=identities,
            site_jobs=self.site_jobs,
            held=self.held,
            crashes=stored.crashes,
            overrides=ModelOverrides(stored.overrides),
            rollouts=stored.rollouts,
            own_versions=stored.own_versions,
            last_served=stored.last_served,
            spare_files=stored.spare_files,
            settings=lambda: self.settings,
            permission=self.code_permission,
            transfers=transfers,
            lost_s=stored.lost_s,
            rng=rng,
            emit=self.emit,
            ask=self.ask,
            update_record=self._members.step,
            take_record=members.take_record,
            scaling=choose_machine(ScalingMachine, machines),
            now=now,
        )
        self.blob_retention = BlobRetention(
            site_blobs=site_blobs,
            catalog=self.catalog,
            site_jobs=self.site_jobs,
            retention=Retention(unnamed_s=settings.unnamed_s, now=now),
            parts=set(stored.parts),
            emit=self.emit,
        )
        self.dataset_blobs = DatasetBlobs(site_blobs, self.blob_retention, self.emit)
        self.labels, self.versions = site_blobs.labels, site_blobs.versions
        self.site_models = site_blobs.site_models
        self.upgrade = SiteUpgrade(
            me=me,
            claims=identity.claims,
            program=settings.program,
            catalog=self.catalog,
            swim=self.swim,
            identities=identities,
            site_blobs=site_blobs,
            transfers=transfers,
            windows=lambda: self.settings.maintenance,
            wall_s=self.wall_s,
            stored=stored.upgrade,
            emit=self.emit,
            update_record=self._members.step,
        )
        self._is_gateway_draining = False
        """Whether the gateway still refuses work of other sites; it learns a moment later that draining has ended."""
        self._last_number = 0
        self._waiting: dict[int, Then] = {}
        self._restore(stored, now)

    # --- the machine -----------------------------------------------------------------------------
    def step(self, event: SiteEvent, now: float) -> list[SiteEffect]:  # noqa: C901, PLR0912, PLR0915 - one case an event
        """Handle one event and return the effects in the order in which to carry them out."""
        match event:
            case swim_events.GossipReceived():
                self._members.heard(event, now)
            case swim_events.SendFailed() | swim_events.PortRefused() | swim_events.ProbeRequested():
                self._members.step(event, now)
            case swim_events.LoopLagged(lag_s):
                self.gossip_paths.lagged(lag_s)
                self.inbound.lagged(lag_s)
                self._members.step(event, now)
            case HomeRelaysChanged(homes):
                self._members.step(swim_events.LocalChanged(homes=homes), now)
            case CallReceived():
                self._call_received(event, now)
            case CallEnded():
                self._call_ended(event, now)
            case Discovered(endpoint, mechanism, site, sender, sequence):
                if self.discovery.learn(endpoint, mechanism, site, now, sender=sender, sequence=sequence):
                    self._members.contact_candidates(now)
            case NetworkChanged(endpoint, addresses):
                self.reachability.network_changed()
                moved = swim_events.LocalChanged(endpoint=endpoint, addresses=addresses)
                self._members.step(moved, now)
                self.inbound.network_changed(now)
                self.planner.forget()
                self.discovery.retry_soon(now)
                self._members.contact_candidates(now)
            case WallClock(offset_s):
                self._members.check_clocks(self._wall_offset_s, offset_s, now)
                self._wall_offset_s = offset_s
                self.inbound.set_clock_wrong(is_wrong=self._is_clock_wrong(now), now=now)
                self._rest_or_train(now)
            case Submitted(token, documents):
                errors = self._submitted(documents, now)
                self._outbox.append(Resolved(token, tuple(errors)))
            case TrustSubmitted(token, entries):
                writes, reasons = self.state_sync.submit(entries)
                self._members.trust_changed(writes, now)
                self._outbox.append(Resolved(token, reasons))
            case TrustFetched(entries):
                self._members.learn_trust(entries, None, now)
            case BlobArriving(digest):
                self.arriving.add(digest)
            case BlobStored(digest, is_large):
                if is_large:
                    self._job_context.note_large(digest)
                self.arriving.discard(digest)
                self.blob_retention.stored(digest, now)
                self.dataset_blobs.stored(digest)
                self.site_blobs.stored(digest, now)
                self._job_effects(self.site_jobs.blob(event, now), now)
            case BlobFailed(digest) if self.site_blobs.search.goes_on(digest, now):
                self.arriving.discard(digest)
            case BlobFailed(digest, reason):
                self.arriving.discard(digest)
                self.blob_retention.fetch_failed(digest)
                self.dataset_blobs.fetch_ended(digest, reason)
                self.site_blobs.spare_files.fetch_failed(digest, reason, now)
                self.upgrade.fetch_failed(digest, now)
                self._job_context.fetch_failed(digest, reason)
                if self.site_models.fetch_failed(digest, reason, now):
                    self.site_blobs.serving_changed(now)
                if self.site_blobs.rollouts.own.by_model:  # it may have to give up its own version
                    self.site_blobs.schedule_rollout_check(now)
                self._outbox.append(GatewayChanged())
                self._job_effects(self.site_jobs.blob(event, now), now)
            case FetchNoticed(digest, notice):
                self.site_blobs.search.noticed(digest, notice, now)
            case BlobDamaged(digest, is_missing):
                self.site_blobs.damaged(digest, now, is_missing=is_missing)
            case BlobsFull():
                self.dataset_blobs.on_full()
                self.blob_retention.make_room(now)
            case ShardsClaimed():
                self.dataset_blobs.claim(event)
            case ShardsPlanned():
                self.dataset_blobs.carry_out(event, now)
            case CollectRequested(token, spared):
                self._outbox.append(Resolved(token, self.blob_retention.collect(spared, now)))
            case BlobLoaded(digest, data):
                self._code_read(digest, data, now)
                self._job_effects(self.site_jobs.blob(event, now), now)
            case JobEventReceived(job_id, job_event):
                self._job_effects(self.site_jobs.step(job_id, job_event, now), now)
            case ModelReady() | ModelFailed() if self.site_blobs.is_batched(event):
                self.site_blobs.take_in_batch(event, now)
            case ModelReady(key, providers, metadata, service_us):
                self._outbox += self.site_models.ready(key, providers, metadata, service_us)
                self.site_blobs.runs_on(event, self.settings, now)
                if self.versions.is_awaiting_successor or needs_code(metadata):
                    self.site_blobs.update_models(now)
                self.site_blobs.schedule_rollout_check(now)
                self.site_blobs.serving_changed(now)
            case ModelFailed(key, reason, is_temporary=True, metadata=metadata):
                self.site_models.delayed(key, reason, metadata, event.in_the_way if event.lacks_room else None)
                if needs_code(metadata) or event.lacks_room:  # the code has to be fetched, or a version to leave
                    self.site_blobs.update_models(now)
                self.site_blobs.serving_changed(now)
            case ModelFailed(key, reason, is_crash):
                self._outbox += self.site_models.failed(key, reason, is_crash=is_crash)
                if is_crash:
                    self.site_blobs.rollouts.crashed(key, reason)
                self.site_blobs.schedule_rollout_check(now)
                self._outbox += self.site_models.advance(now)
                self.site_blobs.serving_changed(now)
                self.site_blobs.schedule_update(now)  # the version before may take its place
                if self.placement.has_copies:  # or a waiting request would be refused meanwhile
                    self.site_blobs.update_models(now)
            case AccuracyChecked(key, reason):
                self.site_models.note_accuracy(key, reason)
                self.site_blobs.update_models(now)
            case ModelReleased(key):
                self._outbox += self.site_models.release(key, now)
                self.site_blobs.serving_changed(now)
            case ModelOverridden():
                self.site_blobs.override(event, self.wall_s(now), now)
            case CodeDecided():
                self._code_decided(event, now)
            case RevocationsRestored():
                self._release_code(now)
            case Reconfigured():
                self._reconfigured(event, now)
            case WorkerUp():
                self._outbox += self.site_models.worker_up(now)
            case WorkerDown(reason, lost, is_any_up):
                self._outbox += self.site_models.worker_down(reason, lost, now, is_any_up=is_any_up)
                self.site_blobs.schedule_rollout_check(now)
                self.site_blobs.serving_changed(now)
            case LoadMeasured():
                self.site_blobs.measured(event, now)
                self.upgrade.gateway_reported()
                self.inbound.ports_opened(now)
            case MemoryMeasured(by_model):
                self.placement.count_memory(by_model)
            case AdapterLoadTimes(by_adapter):
                self.site_models.note_load_times(by_adapter)
                self._outbox.append(GatewayChanged())
            case DemandCounted():
                self.placement.step(event, now)
            case GatewayViewInUse(models, is_draining):
                self.site_blobs.gateway_answers(models, now)
                self._outbox.append(GatewayChanged())  # wakes those who wait for a model
                is_back = self._is_gateway_draining and not (is_draining or self.is_draining)
                self._is_gateway_draining = is_draining
                if is_back:
                    self.site_blobs.announce_drain(now, is_drained=False)
            case PowerMeasured(free_w):
                self.site_blobs.power_measured(free_w, now)
            case Throttled():
                self._throttled(event, now)
            case InstallerReported(journal):
                self.upgrade.installer_reported(journal, now)
            case SettingsProgressed(progress, needs_counts):
                self.site_blobs.rollouts.counts_for_settings = needs_counts
                self._members.step(swim_events.LocalChanged(settings=progress), now)
                self._outbox.append(GatewayChanged())
            case Compared(model, rollout, comparison, reason):
                self.site_blobs.rollouts.own.compared(model, rollout, comparison, reason)
                self.site_blobs.update_models(now)
            case BackComparisonEnded(model, rollout, is_better):
                if returned := self.site_blobs.rollouts.looked_back(model, rollout, is_better=is_better):
                    self._outbox.append(LogMessage(returned, is_warning=True))
                self.site_blobs.update_models(now)
            case SettingsRead():
                self._has_unread_settings = False
            case DrainRequested(is_draining):
                self._job_context.is_draining = is_draining
                self.site_blobs.announce_drain(now, is_drained=is_draining or self._is_gateway_draining)
                self.members_changed(now)
                self._outbox.append(GatewayChanged())
            case Recertified(identity, passport):
                self.identity = identity
                self.state_sync.recertified(passport, identity)
                self.inbound.set_clock_wrong(is_wrong=self._is_clock_wrong(now), now=now)
            case SyncRequested(member):
                self._members.sync_with(member, reason="")
            case StopAnnounced(is_restarting):
                self._members.step(swim_events.LocalChanged(status="draining", is_restarting=is_restarting), now)
            case LeaveRequested():
                self._members.step(swim_events.Leave(), now)
            case job.Persisted(token):
                self._job_effects(self.site_jobs.persisted(token, now), now)
            case Woke():
                self._woke(now)
            case _:
                assert_never(event)
        self._wait_or_train(now)
        effects, self._outbox = self._outbox, []
        return effects

    def wake_at(self) -> float:
        """When the next timer of any part is due."""
        return min(
            self._members.wake_at(),
            self.site_models.wake_at(),
            self.site_jobs.wake_at(),
            self.site_blobs.wake_at(),
            self.site_blobs.copy_repair.wake_at(),
            self.blob_retention.wake_at(),
            self.upgrade.wake_at(),
            self.removed_keys.due_at,
        )

    @property
    def placement(self) -> ScalingMachine:
        """The machine for the models that follow demand. It may be replaced, so do not keep it."""
        return self.site_blobs.placement

    @property
    def is_isolated(self) -> bool:
        """Whether this site hears no other although it should."""
        return self._members.is_isolated

    @property
    def job_context(self) -> SiteJobContext:
        """What jobs may know of this site and the others."""
        return self._job_context

    @property
    def is_draining(self) -> bool:
        """Whether the operator asked this site to take no new work from others."""
        return self._job_context.is_draining

    @property
    def is_catching_up(self) -> bool:
        """Whether this site may have missed documents, and there is a member to ask."""
        return self._members.is_catching_up

    @property
    def is_behind(self) -> bool:
        """Whether the catalog may have stricter settings than this site runs with; none of its data may leave then."""
        return self._has_unread_settings or self._members.is_catching_up

    def wall_s(self, now: float) -> float:
        """Unix time; for display, stamps and certificates only."""
        return now + self._wall_offset_s

    def _cluster_wall_s(self, now: float) -> float:
        """Unix time by the members' median clock, if enough are known, so that one wrong clock ends no job."""
        ahead_s = self.clock_ahead_s if self.clocks_heard >= CLOCKS_MIN else 0.0
        return self.wall_s(now) - ahead_s

    def next_stamp(self, wall_ms: int) -> Stamp:
        """A stamp newer than every document seen here.

        Raises:
            Refused: this site's clock differs so much from the others' that they would drop the
                document.
        """
        self._members.clocks.require_agreement(self._wall_offset_s)
        return self._clock.tick(wall_ms)

    @property
    def clock_ahead_s(self) -> float:
        """How far this site's clock is ahead of the members' median, in seconds (negative: behind)."""
        return self._members.clocks.ahead_ms(self._wall_offset_s) / 1000.0

    @property
    def clocks_heard(self) -> int:
        """Number of members whose clocks are known."""
        return len(self._members.clocks)

    def _is_clock_wrong(self, now: float) -> bool:
        """Whether this site's certificate is not valid now, or its clock is so far off that others' are not."""
        identity, wall_s = self.identity, self.wall_s(now)
        if not identity.not_before.timestamp() <= wall_s <= identity.not_after.timestamp():
            return True
        is_outvoted = self.clocks_heard >= CLOCKS_MIN and not self._members.clocks.are_outdated
        return is_outvoted and abs(self.clock_ahead_s) > BACKDATE.total_seconds()

    def _woke(self, now: float) -> None:
        self._members.woke(now)
        if now >= self.removed_keys.due_at:
            self._expel_orphans(now)
        self._outbox += self.site_models.advance(now)
        self.site_blobs.woke(now)
        self.site_blobs.copy_repair.woke(now)
        self.blob_retention.woke(now)
        self.upgrade.woke(now)
        self._job_effects(self.site_jobs.woke(now), now)

    # --- MembersHost -----------------------------------------------------------------------------
    def emit(self, *effects: SiteEffect) -> None:
        """See ``MembersHost``."""
        self._outbox += effects

    def ask(self, site: SiteId | None, endpoint: Endpoint, message: Call, timeout_s: float, then: Then) -> None:
        """See ``MembersHost``."""
        call = self._number()
        self._waiting[call] = then
        # A sync can go to any other member, and its failure shows the operator a blocked port.
        may_detour = not isinstance(message, SyncRequest | Push | DialBack)
        self._outbox.append(Ask(call, site, endpoint, message, timeout_s, may_detour))

    def member_changed(self, site: SiteId) -> None:
        """See ``MembersHost``."""
        self.site_blobs.index.update(site)

    def members_changed(self, now: float) -> None:
        """See ``MembersHost``."""
        self._job_effects(self.site_jobs.step_all(job.ViewChanged(), now), now)
        self.site_blobs.members_changed(now)

    def records_changed(self, now: float) -> None:
        """See ``MembersHost``."""
        self.site_blobs.members_changed(now)

    def bar_from_voting(self, reason: str, wall_s: float) -> None:
        """See ``MembersHost``."""
        self._job_context.is_double, self._job_context.lost_s = True, wall_s
        self.site_jobs.bar(reason)

    def _number(self) -> int:
        self._last_number += 1
        return self._last_number

    # --- start -----------------------------------------------------------------------------------
    def _restore(self, stored: StoredState, now: float) -> None:
        self._members.introduce(stored.peers, now, is_from_book=True)
        # Log no line for each member of the peer book: its states may be outdated.
        self._outbox = [effect for effect in self._outbox if not isinstance(effect, LogMessage)]
        if known := len(self.swim.members()):
            self._outbox.append(LogMessage(f"{known} other sites are known from before"))
        for peer in stored.peers:
            # Also try peers whose passport is not valid now (expired, or this clock is wrong): a
            # call shows who is at that address today.
            record = record_of(peer)
            if record is not None and record.site not in {self.me, *self.identities.retired()}:
                self._members.look_for(record, now)
        self._job_context.is_behind = self.is_behind
        self.state_sync.restore(stored.documents)
        self._count_reviews()  # before jobs and models ask; it is no news
        for body in self.catalog.of_kind(Job):
            self.site_jobs.open(body, now)
        self.catalog_changed(now)
        self.upgrade.allow(self.settings.only_upgrade, now)
        self._outbox = [e for e in self._outbox if not isinstance(e, Persist) or _is_unsaved(e)]

    # --- calls from members ----------------------------------------------------------------------
    def _call_received(self, event: CallReceived, now: float) -> None:  # noqa: C901, PLR0912 - one case a call
        message = event.message
        match message:
            case SyncRequest():
                self._members.sync_requested(event.call, event.sender, message, now)
            case Push():
                self._members.push_received(message, now)
                self._outbox.append(SendReply(event.call, Done()))
            case Notice() | MaskRequest() if self.is_behind and len(self._deferred) < DEFERRED_MAX:
                self._deferred.append(event)  # a refusal would put this site out of the round
                if self._members.is_catching_up:
                    self._members.sync_with(event.sender)
            case Have():
                self.blob_retention.requested(message.blobs, now)
                self.site_blobs.copy_repair.confirmed_to(event.sender, message.blobs, now)
                held = tuple(digest in self.held for digest in message.blobs)
                self._outbox.append(SendReply(event.call, HaveReply(held)))
            case SpareRequest():
                taken = self.site_blobs.copy_repair.answer(event.sender, message, now)
                self._outbox.append(SendReply(event.call, taken))
            case FilesLost():
                self.site_blobs.copy_repair.files_lost(event.sender, now)
                self._outbox.append(SendReply(event.call, Done()))
            case ModelReasonRequest(key):
                item = self.site_models.items.get(key)
                reason = "this model is not deployed there" if item is None else item.reason
                if key in self.versions.unloaded_adapters:
                    reason = "its operator has unloaded it"
                self._outbox.append(SendReply(event.call, Declined(reason)))
            case DemandReferred() | ReplicaRequest() | ReplicaClaims():
                self.placement.answer(event.call, event.sender, message, now)
            case RecordRequest():
                self._outbox.append(SendReply(event.call, RecordReply(self.swim.signed)))
            case InventoriesRequest():
                reply = self._members.inventories.answer(message)
                self._outbox.append(SendReply(event.call, reply))
            case (
                DialBack()
                | IssuerKeyRequest()
                | WitnessRequest()
                | ReceiptRequest()
                | SiteAsked()
                | StoreWitnessRecord()
                | ErasureOrdered()
                | ErasureRecords()
                | OrdersRequest()
                | SecretsRequest()
                | KeepUsage()
                | HoldBackup()
                | BackupsRequest()
                | BackupPieceRequest()
                | DropBackups()
                | StatisticsOfferRequest()
                | MaskedSumsRequest()
                | LimitReports()
                | ReportsRequest()
                | BalancesRequest()
            ):
                # The daemon answers these itself: it has the connections, keys and audit log.
                self._outbox.append(
                    SendReply(event.call, Declined("this site does not handle such requests at present"))
                )
            case _:
                if (stone := self.site_jobs.tombstone(JobId(message.job))) is not None:
                    self._outbox.append(SendReply(event.call, stone.reply(message.job)))
                    return
                if message.job not in self.site_jobs.machines:
                    self._outbox.append(SendReply(event.call, Declined("this site knows no such job")))
                    self.site_jobs.missed(JobId(message.job))
                    self._members.sync_with(event.sender)
                    return
                called = job.Called(event.call, event.sender, message)
                self._job_effects(self.site_jobs.step(JobId(message.job), called, now), now)

    def _call_ended(self, ended: CallEnded, now: float) -> None:
        if (then := self._waiting.pop(ended.call, None)) is not None:
            then(ended, now)
        elif (effects := self.site_jobs.replied(job.Replied(ended.call, ended.reply), now)) is not None:
            self._job_effects(effects, now)

    # --- the catalog -----------------------------------------------------------------------------
    def _submitted(self, documents: tuple[Document, ...], now: float) -> list[str]:
        """Take an admin's documents, or none if one of them would change a published version or a job's terms."""
        try:
            bodies = [cast("Body", BODIES.unpack(document.body)) for document in documents]
            require_same_content(bodies, self.versions.all_versions())
            for document, body in zip(documents, bodies, strict=True):
                known = self.catalog.get(key_of(body))
                check_readers(self.catalog, body, document.author)
                if isinstance(body, Job) and known is not None and isinstance(known.body, Job):
                    require_same_terms(body, known.body)
                    if body.extension != known.body.extension:
                        self._job_context.check_extension(body)
            self._check_publishers(list(zip(documents, bodies, strict=True)), now)
        except AtollError as error:
            return [str(error)] * len(documents)
        return self.take_documents(documents, now, is_submitted=True)

    def _check_publishers(self, documents: list[tuple[Document, Body]], now: float) -> None:
        """Check the new documents of publishers. One that this site has had before may be sent again at any time."""
        known = {document.signature for document, body in self.removed_keys.orphans if isinstance(body, KeyClaim)}
        by_author: dict[bytes, list[tuple[Document, Body]]] = {}
        for document, body in documents:
            is_known = self.catalog.may_hold(document) or document.signature in known
            if not is_known and self.state_sync.is_publishers(document, body):
                by_author.setdefault(document.author, []).append((document, body))
        now_ms = int(self.wall_s(now) * 1000)
        for author, signed in by_author.items():
            if (holder := holder_of(author, self.catalog, now_ms)) is not None:
                self.publisher_rules(now_ms).check(holder, signed)

    def publisher_rules(self, now_ms: int) -> PublisherRules:
        """Return the rules for what publishers submit at this Unix time."""
        results: dict[str, Iterable[bytes]] = {}
        for body in self.catalog.of_kind(Job):
            machine, stone = self.site_jobs.machines.get(body.id), self.site_jobs.tombstone(body.id)
            if machine is not None and machine.value is not None:
                results[body.id] = machine.value.named
            elif stone is not None and stone.result is not None:
                results[body.id] = (stone.result,)
        versions = self.versions.all_versions()
        return PublisherRules(self.catalog, versions, results, self.identities.groups, self.trust.signers(), now_ms)

    def take_documents(
        self, documents: tuple[Document, ...], now: float, *, has_more: bool = False, is_submitted: bool = False
    ) -> list[str]:
        """See ``MembersHost``; ``is_submitted``: they come from an admin at this site."""
        changed, effects, errors = self.state_sync.merge(documents, self.wall_s(now), is_submitted=is_submitted)
        self._outbox += effects
        kinds = frozenset(type(body) for _, body in changed)
        if kinds & {Review, Reviewer}:
            self._reviews_changed(now)
        if FleetSettings in kinds:  # before any job sees the change
            self._has_unread_settings = self._job_context.is_behind = True
        if kinds:
            self._outbox.append(DocumentsChanged(kinds))
        if Release in kinds:
            self.upgrade.schedule_check(now)
        self._signers_changed(kinds, now)
        for document, body in changed:
            if isinstance(body, Job):
                age_s = self.wall_s(now) - document.stamp.wall_ms / 1000
                self._job_changed(body, now, is_new=age_s < min(NEW_JOB_S, now - self._began_at))
        if changed:
            self._announce_digest(now)
            if has_more:
                self.removed_keys.more_follows(now)
                self.site_blobs.schedule_update(now)
            else:
                self._members.step(
                    swim_events.CatalogGrew(tuple(changed_document for changed_document, _ in changed)), now
                )
                if len(documents) < DOCUMENTS_PER_REQUEST_MAX or not is_submitted:
                    self.site_blobs.update_models(now)
                else:
                    self.site_blobs.update_after_documents(now)
        return errors

    def _signers_changed(self, kinds: frozenset[type[Body]], now: float) -> None:
        if Submitter in kinds:
            self.removed_keys.keys_changed(now)
        if kinds & {Publisher, KeyClaim}:
            self.removed_keys.publishers_changed(now)
            self._outbox.append(GatewayChanged())  # which models a publisher's code may call

    def _job_changed(self, body: Job, now: float, *, is_new: bool) -> None:
        self.site_jobs.open(body, now, is_new=is_new)
        if (row := self.site_jobs.keep_terms(body)) is not None:
            self._outbox.insert(0, Persist((row,)))  # on disk before the document is
            text = f"job {body.id} was signed again with another job spec; this site keeps the first"
            self._outbox.append(LogMessage(text, is_warning=True))
        if body.is_cancelled:
            self._job_effects(self.site_jobs.step(body.id, job.Cancelled(), now), now)
        else:
            self._job_effects(self.site_jobs.pause(body, now), now)
            if body.extension != NO_EXTENSION:
                self._job_effects(self.site_jobs.step(body.id, job.Extended(body.extension), now), now)

    def catalog_changed(self, now: float) -> None:
        """See ``MembersHost``."""
        self._announce_digest(now)
        self.removed_keys.keys_changed(now)
        self._reviews_changed(now)  # an admin may be gone
        self.site_blobs.update_models(now)

    def _expel_orphans(self, now: float) -> None:
        """End what a removed key has signed and nobody has taken over."""
        expelled = self.removed_keys.expel()
        # Settings always, because they also depend on whose takeover is awaited.
        self._outbox.append(DocumentsChanged(frozenset({FleetSettings, *map(type, expelled)})))
        if not expelled:
            return
        text = f"{len(expelled)} resources of a removed key were not taken over; see atoll doctor"
        self._outbox += [LogMessage(text, is_warning=True), GatewayChanged()]
        for body in expelled:
            # Only paused, because an admin may still take it over.
            if isinstance(body, Job) and not body.is_cancelled:
                self._job_effects(self.site_jobs.pause(replace(body, is_paused=True), now), now)
        self.upgrade.schedule_check(now)
        self.catalog_changed(now)

    def _announce_digest(self, now: float) -> None:
        digest = digest8(self.catalog, self.trust)
        self._members.step(swim_events.LocalChanged(catalog=digest), now)

    # --- jobs ------------------------------------------------------------------------------------
    def lacks_approval(self, of: Job) -> bool:
        """See ``SiteJobContext``."""
        return self._job_context.lacks_approval(of)

    def _code_read(self, digest: Digest, data: bytes, now: float) -> None:
        """If the blob is the code of models or jobs, load the models, and report which jobs cannot run yet."""
        machines = self.site_jobs.with_code(digest)
        is_of_model = self.site_models.has_code(digest)
        if machines or is_of_model:
            self.code_permission.read(digest, data)
        if is_of_model:
            self.site_blobs.code_decided(digest, now)
        for machine in machines:
            why = self.site_jobs.refusal(machine.job)
            is_asked = bool(machine.job.shared_name) or machine.job.dataset in self.settings.datasets
            is_open = not (machine.is_over or machine.job.is_cancelled)
            if why and is_asked and is_open and self.site_jobs.is_whole(machine.job.id):
                self._outbox.append(LogMessage(f"job {machine.job.id} does not run here: {why}"))

    def _throttled(self, event: Throttled, now: float) -> None:
        """Stop or resume training as the machine is throttled; the gateway does the same with requests."""
        self.throttled = event
        self.placement.set_throttled(event.reason if event.step else "")
        if self.placement.loadable:
            self.site_blobs.update_models(now)
        self._rest_or_train(now)
        self._outbox.append(GatewayChanged())

    def _rest_or_train(self, now: float) -> None:
        """Train unless the machine is too hot, or the parameters would cross a paid link by day."""
        before, why = self._job_context.resting_because, ""
        if self.throttled.step >= TRAINING:
            why = self.throttled.reason
        elif self.transfers.closed_for_s(now):
            why = f"this site {self.transfers.why_waiting()}"
        self._job_context.resting_because = why
        if bool(why) != bool(before):
            if why:
                self._job_effects(self.site_jobs.rest(), now)
            self._job_effects(self.site_jobs.step_all(job.LookAgain(), now), now)
            self.members_changed(now)

    def _wait_or_train(self, now: float) -> None:
        was_behind, self._job_context.is_behind = self._job_context.is_behind, self.is_behind
        if was_behind and not self._job_context.is_behind:
            self._job_effects(self.site_jobs.step_all(job.LookAgain(), now), now)
            self.members_changed(now)
        if self._deferred and not self._job_context.is_behind:
            deferred, self._deferred = self._deferred, []
            for event in deferred:
                self._call_received(event, now)

    def _reconfigured(self, event: Reconfigured, now: float) -> None:
        """Let jobs and models begin or stop here as the new settings say."""
        settings, context = event.settings, self._job_context
        jobs = [machine.job for machine in self.site_jobs.machines.values() if not machine.is_over]
        whole = [spec for spec in jobs if self.site_jobs.is_whole(spec.id)]
        before = [context.permissions(spec) for spec in whole]
        self.settings = context.settings = settings
        self.code_permission.of_models = settings.code_of_models
        self.upgrade.allow(settings.only_upgrade, now)
        self._reviews_changed(now)
        self.blob_retention.keep_unnamed_for(settings.unnamed_s)
        self._members.step(
            swim_events.LocalChanged(sends_alerts=settings.sends_alerts, relay_in=settings.relay_in), now
        )
        self.site_models.check_hours_again(now)
        self.site_blobs.reconfigured(settings.abilities.upstreams, now)
        for spec, had in zip(whole, before, strict=True):
            has, region = context.permissions(spec), self.site_jobs.region(spec.id)
            if has == had and spec.dataset not in event.renewed:
                continue
            if not had <= has:
                self._outbox.append(LogMessage(f"job {spec.id} stops here: {context.refusal(spec)}"))
            for part in (spec,) if region is None else (spec, region.job):
                if not had <= has:
                    self._outbox.append(job.ReleaseTrainer(part, is_paused=True))
                again = job.LookAgain(has_new_settings=True)
                self._job_effects(self.site_jobs.step(part.id, again, now), now)
        self.members_changed(now)

    def _code_decided(self, event: CodeDecided, now: float) -> None:
        """Store the operator's decision, and let the models and jobs with that code begin or stop here."""
        writes = self.code_permission.decide(event.digest, self.wall_s(now), is_approved=event.is_approved)
        self._outbox.append(Persist(writes))
        word = "approved" if event.is_approved else "revoked"
        self._outbox.append(LogMessage(f"code {event.digest.hex()} is {word} by the operator"))
        self._approval_changed(event.digest, now)
        self._outbox.append(Resolved(event.token, ("",)))

    def _release_code(self, now: float) -> None:
        """Let the models and jobs begin whose code has waited for the witnesses."""
        self.code_permission.awaits_witnesses = False
        jobs = [machine.job for machine in self.site_jobs.machines.values() if not machine.is_over]
        versions = [item.version for item in self.site_models.items.values()]
        digests = {Digest(running.code) for running in jobs if running.code}
        digests.update(version.manifest for version in versions if version.kind.needs_approval)
        for digest in sorted(digests):
            self._approval_changed(digest, now)

    def _count_reviews(self) -> list[Digest]:
        signed = self.state_sync.review_keys().signatures(self.catalog.of_kind(Review))
        return self.code_permission.count_reviews(signed, self.settings.reviewers, self.settings.reviews_needed)

    def _reviews_changed(self, now: float) -> None:
        for digest in self._count_reviews():
            names = ", ".join(sorted(self.code_permission.reviewed.get(digest, {}).values()))
            state = f"is signed by the reviewers {names}" if names else "lacks signatures now"
            self._outbox.append(LogMessage(f"code {digest.hex()} {state}"))
            self._approval_changed(digest, now)

    def _approval_changed(self, digest: Digest, now: float) -> None:
        self._outbox.append(ReviewsChanged())
        self.site_blobs.code_decided(digest, now)
        for machine in self.site_jobs.with_code(digest):
            if not machine.is_over:
                if not self._job_context.may_run(machine.job):
                    # Signatures may come back, so only the operator's refusal deletes the trainer's files.
                    is_paused = digest not in self.code_permission.refused
                    self._outbox.append(job.ReleaseTrainer(machine.job, is_paused=is_paused))
                effects = self.site_jobs.step(machine.job.id, job.LookAgain(), now)
                self._job_effects(effects, now)

    def permissions(self, of: Job) -> set[str]:
        """See ``SiteJobContext.permissions``.

        The driver asks just before work starts, as that may wait for its files.
        """
        return self._job_context.permissions(self.site_jobs.whole_of(of))

    def _job_effects(self, effects: Sequence[JobEffect], now: float) -> None:  # noqa: C901, PLR0912 - one case an effect
        """Carry out what needs this site's knowledge, and leave all other effects of jobs to the driver."""
        queue, doubted = deque(effects), list[SiteId]()
        while queue:
            effect = queue.popleft()
            match effect:
                case job.Train() | job.Evaluate() | job.Check() | job.Initialise() | job.Export() if (
                    not self._job_context.may_run(effect.job)
                ):
                    # The operator has revoked the code's approval since the job asked for this work.
                    refused = not_run(effect)
                    queue.extend(self.site_jobs.step(effect.job.id, refused, now))
                case job.Ask(call, site, message, timeout_s):
                    member = self.swim.members().get(site)
                    if member is None:
                        queue.extend(self.site_jobs.replied(job.Replied(call, None), now) or ())
                        continue
                    self._outbox.append(Ask(call, site, member.record.endpoint, message, timeout_s))
                case job.FetchBlob():
                    self.site_blobs.fetch_for_job(effect, now)
                case job.Label():
                    self.site_blobs.label(effect)
                case job.ForgetBlob(digest):
                    self.site_blobs.forget(digest)
                case job.VersionsChanged():
                    self.site_blobs.update_models(now)
                case job.Finished():
                    self._outbox.append(LogMessage(_job_summary(effect)))
                    self.site_blobs.update_models(now)
                case job.Doubt(site) if site == self.me:
                    self._members.inbound.network_changed(now)  # can others call this site?
                case job.Doubt(site):
                    doubted.append(site)
                case job.Tell():
                    raise AssertionError("SiteJobs delivers events between its own jobs")
                case _:
                    self._outbox.append(effect)  # the driver carries it out as it is
        for site in doubted:  # last, because membership changes cause further job events
            self._members.step(swim_events.ProbeRequested(site), now)


def _is_unsaved(effect: Persist) -> bool:
    """Whether an effect of the start changes the database; the others only repeat what was just read from it."""
    return any(
        isinstance(write, Delete) or write.table == ROLLOUTS or str(write.row.get("key")).startswith(OWN_VERSION_KEY)
        for write in effect.writes
    )


def _job_summary(finished: job.Finished) -> str:
    made = f", model {finished.exported.hex()[:12]}" if finished.exported is not None else ""
    final = finished.final
    metrics = {} if final is None else measured(final.all_metrics)
    scores = "".join(f", {name} {number:.4g}" for name, number in metrics.items())
    if metrics and final is not None and finished.job.code and not final.findings.is_pooled:
        scores += " (mean over sites)"
    if final is not None and final.is_at_chance:
        scores += ", which may be no better than guessing"
    return f"job {finished.job.id} ended after {finished.round} rounds{made}{scores}"
