"""The blobs and models that this site holds and offers to others.

Catalog and jobs decide what is fetched, loaded and announced. Each blob gets its residency label
before another site can request it.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from functools import partial
from random import Random

from agent.foundation.database_write_requests import Write
from agent.foundation.errors import Refused
from agent.foundation.ids import Digest, SiteId, short
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.deployment_site_matching import unable
from agent.logic.catalog.own_versions import OwnVersion, OwnVersions
from agent.logic.catalog.rollout import GONE_BACK, RolloutState
from agent.logic.federation.state import events as job
from agent.logic.identity.claims import Claims
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.events import LocalChanged
from agent.logic.membership.swim import Swim
from agent.logic.site.code_permission import CodePermission
from agent.logic.site.jobs import SiteJobs
from agent.logic.site.model_load_overrides import (
    ALL,
    WHO_CHARS_MAX,
    ModelOverride,
    ModelOverrides,
    allowed_versions,
    find_versions,
)
from agent.logic.site.models.adapter_bases import AdapterBases
from agent.logic.site.models.blob_labels import BlobLabels
from agent.logic.site.models.blob_location_hints import BlobLocationHints
from agent.logic.site.models.blob_search import BlobSearch
from agent.logic.site.models.copy_repair import CopyRepair
from agent.logic.site.models.file_locations import FileLocations
from agent.logic.site.models.interim_versions import InterimVersions
from agent.logic.site.models.lifecycle import SiteModels
from agent.logic.site.models.member_index import MemberIndex
from agent.logic.site.models.rollouts import Rollouts
from agent.logic.site.models.scaling_machine import ScalingHost, ScalingMachine
from agent.logic.site.models.spare_files import SpareFiles
from agent.logic.site.models.trained_versions import DeployedCatalog, Published, load_versions
from agent.logic.site.models.version_selection import ModelVersions
from agent.logic.site.models.version_switches import VersionSwitches
from agent.logic.site.restored_state import SiteCapabilities
from agent.logic.site.site_events_and_effects import (
    AccuracyRequirement,
    AskSite,
    FetchBlob,
    GatewayChanged,
    LoadMeasured,
    LogMessage,
    ModelFailed,
    ModelOverridden,
    ModelReady,
    PauseFetch,
    Persist,
    Resolved,
    ShardClaim,
    SiteEffect,
    UnloadModel,
)
from agent.logic.site.transfer_hours import TransferHours
from agent.wire.catalog_documents import Job, ModelVersion, Rollout
from agent.wire.gateway_control_messages import model_key
from agent.wire.limits import BLOB_BYTES_MAX
from agent.wire.membership_records import Device, Served, Signed, Stage
from agent.wire.model_inventory import failing_key, handover_key
from agent.wire.residency_matching import is_within

LARGE_MODEL_BYTES = 64 << 20
"""For a smaller model it is enough that each file's space is checked by itself."""
CANCELLED_BYTES_MIN = 1 << 20
"""A smaller download may finish although it is needless: that takes seconds even over a satellite."""
LOOK_INTERVAL_S = 1.0
"""Least time between two placements: many members change at once when a cluster is in trouble."""
NEXT_PART_S = 0.5
"""How long a full request of documents waits for the next part of its file. The last part may be full too."""
BATCHED_PER_S = 4000
"""News that come in batches wait for further ones, the longer the more models a site has. Placing one takes some 25
microseconds, so that never uses more than a tenth of the event loop."""
UNBATCHED_MAX = 100
"""A site with more models announces those that become ready in batches, as each announcement lists them all."""


def _either(one: tuple[str, ...], other: tuple[str, ...]) -> tuple[str, ...]:
    """The residency of a blob that may be wherever ``one`` or ``other`` allows it."""
    return tuple(sorted({*one, *other})) if one and other else ()


class SiteBlobs:
    """Blobs, their residency labels, and models of one site."""

    def __init__(
        self,
        *,
        claims: Claims,
        catalog: Catalog,
        swim: Swim,
        identities: KnownIdentities,
        site_jobs: SiteJobs,
        held: set[Digest],
        crashes: Mapping[bytes, int],
        overrides: ModelOverrides,
        rollouts: Mapping[str, tuple[bytes, RolloutState]],
        own_versions: Collection[OwnVersion],
        last_served: Collection[ModelVersion],
        spare_files: Collection[Digest],
        settings: Callable[[], SiteCapabilities],
        permission: CodePermission,
        transfers: TransferHours,
        lost_s: float,
        rng: Random,
        emit: Callable[[SiteEffect], None],
        ask: AskSite,
        update_record: Callable[[LocalChanged, float], None],
        take_record: Callable[[Signed, float], None],
        scaling: type[ScalingMachine],
        now: float,
    ) -> None:
        """``emit`` takes effects in order; ``update_record`` changes this site's record.

        ``rollouts``: state from the database, by model. ``lost_s``: see ``StoredState``.
        """
        abilities = settings().abilities
        self._catalog, self._swim = catalog, swim
        self._identities, self._site_jobs = identities, site_jobs
        self._emit, self._update_record = emit, update_record
        self._transfers, self._lost_s, self._settings = transfers, lost_s, settings
        self.held = held
        self.damaged_here: set[Digest] = set()
        """Complete blobs that are damaged on this site's disk and were not fetched again yet."""
        self.labels = BlobLabels()
        self.dataset_claims: Mapping[Digest, ShardClaim] | None = None
        """See ``ShardsClaimed``; None until the site has read its datasets."""
        self.site_models = SiteModels(
            held.__contains__, self._fetch_model, dict(crashes), self._accuracy_required, permission, transfers
        )
        self._place, self.overrides = claims.jurisdiction, overrides
        self.index = MemberIndex(swim, identities)

        def is_meant(trained: Published) -> bool:
            version, sites = trained
            return claims.is_among(sites) and is_within(self._place, version.residency, identities.groups)

        deployed = DeployedCatalog(catalog, site_jobs, is_meant)
        self.bases = AdapterBases(
            self._place,
            catalog,
            self.site_models,
            swim,
            overrides,
            identities,
            self.index,
            lambda: self.versions.abilities,
        )
        self.rollouts: Rollouts = Rollouts(
            claims,
            deployed,
            self.site_models,
            swim,
            overrides,
            identities,
            rollouts,
            self.index,
            OwnVersions(own_versions),
            self.bases,
        )
        self.versions: ModelVersions = ModelVersions(
            claims,
            catalog,
            site_jobs,
            self.site_models,
            swim,
            overrides,
            identities,
            abilities,
            self.rollouts,
            self.index,
            InterimVersions(last_served, self.site_models, abilities),
            lambda: settings().sources,
        )
        self._switches = VersionSwitches(
            self.site_models,
            swim,
            identities,
            self.versions.all_versions,
            self.versions.list_adapters_of,
            self.versions.bases.is_deployed,
        )
        host = ScalingHost(
            claims=claims,
            swim=swim,
            identities=identities,
            index=self.index,
            versions=self.versions,
            site_models=self.site_models,
            rollouts=self.rollouts,
            overrides=overrides,
            transfers=transfers,
            settings=settings,
            emit=emit,
            ask=ask,
            take_record=take_record,
            update_models=self.update_models,
            replace_machine=self._use_placement,
        )
        self._use_placement(scaling(host, now))
        self.search = BlobSearch(swim, identities, rng, self._emit_for_search, ask, claims.region)
        self.leads = BlobLocationHints(catalog, swim, identities, site_jobs, self.versions)
        self.spare_files = SpareFiles(
            spare_files,
            held,
            lambda: settings().spare_bytes,
            lambda key: key in self.site_models.items and not self.site_models.items[key].unable,
            self._fetch_spare,
            emit,
        )
        self.file_places = FileLocations(claims, swim, identities, self.versions, deployed, self.leads)
        self.copy_repair = CopyRepair(
            swim=swim,
            index=self.index,
            places=self.file_places,
            spares=self.spare_files,
            held=held,
            list_in_use=self.versions.in_use,
            offer=self._offer_model,
            transfers=transfers,
            ask=ask,
        )
        self.answered: frozenset[bytes] = frozenset()
        """Keys of the models that the gateway has confirmed to answer for."""
        self._announced: dict[bytes, Served] = {}
        self._is_drained = False
        self._handover_keys: set[bytes] = set()
        self._update_at, self._updated_at = NEVER, -math.inf
        self._rollouts_at = NEVER
        self._batch_at = self._documents_end_at = NEVER
        self._holder_changes = 0

    def _use_placement(self, placement: ScalingMachine) -> None:
        self.placement = placement
        self.rollouts.copies = placement.list_copies

    # --- models to serve -------------------------------------------------------------------------
    def update_models(self, now: float) -> None:
        """Work out which models to serve here, and fetch, load or unload accordingly."""
        self._update_at, self._updated_at = NEVER, now
        self._batch_at = self._documents_end_at = NEVER
        self.rollouts.deployed.refresh()
        self.placement.read_catalog(now)
        if self._check_rollouts(now):
            self.placement.read_catalog(now)  # this site's versions may have changed
        placed = self.versions.placements()
        bases = self.bases.models_here
        versions = self.versions.to_serve(placed, now)
        if bases != self.bases.models_here and self._has_adapter_rollout():
            self.schedule_update(now)  # this site joins it or leaves it
        for version in versions:
            # Other jobs may have the same code, and have labelled it for their sites.
            blobs = [blob for blob in version.blobs if not (version.kind.is_attached and blob in self.labels)]
            self.labels.update(dict.fromkeys(blobs, version.residency))
        self._label_models(self.held)
        if self._lost_s and self._transfers.text:
            from agent.logic.site.models.models_after_restore import needed_at_once  # noqa: PLC0415 - few sites need it

            needed = needed_at_once(self._catalog, self.versions, versions, self._settings().sources, self._lost_s)
            self.site_models.needed_at_once = needed
        before = dict(self.site_models.items)
        staying = [placement for placement in placed if placement.deployment.model not in self.versions.handovers.kept]
        for effect in self.site_models.want(versions, now, {**self.bases.unable, **unable(staying)}):
            if isinstance(effect, UnloadModel) and self.versions.may_finish(before[effect.key].version):
                self._emit(replace(effect, may_finish=True))
            else:
                self._emit(effect)
        targets = {placement.model.name: placement.model.version for placement in placed if placement.model}
        for effect in self._switches.update(targets, self.answered, now):
            self._emit(effect)
        self._cancel_downloads(item.version for key, item in before.items() if key not in self.site_models.items)
        self.placement.count_memory({})
        self.serving_changed(now)

    def _has_adapter_rollout(self) -> bool:
        return any(map(self.rollouts.find_base_name, self.rollouts.running()))

    def _cancel_downloads(self, dropped: Iterable[ModelVersion]) -> None:
        """Stop fetching versions that are no longer wanted here, to free the link for their successors."""
        large = (version for version in dropped if version.bytes >= CANCELLED_BYTES_MIN)
        if not (running := {digest for version in large for digest in version.blobs if self.search.is_running(digest)}):
            return
        wanted = (*(item.version for item in self.site_models.items.values()), *self.spare_files.list_kept())
        running -= {digest for version in wanted for digest in version.blobs}
        jobs = self._site_jobs.machines.values()
        self.search.cancel(digest for digest in sorted(running) if not any(machine.needs(digest) for machine in jobs))

    def update_after_documents(self, now: float) -> None:
        """Call ``update_models`` once the parts of a large file have ceased to come."""
        self._documents_end_at = now + NEXT_PART_S

    def schedule_update(self, now: float) -> None:
        """Call ``update_models`` within ``LOOK_INTERVAL_S``, once for all changes until then."""
        self._update_at = min(self._update_at, max(now, self._updated_at + LOOK_INTERVAL_S))

    def schedule_rollout_check(self, now: float) -> None:
        """Check the rollouts soon, because something they depend on has changed."""
        self._rollouts_at = min(self._rollouts_at, self.rollouts.next_check_at(now))

    def _check_rollouts(self, now: float) -> bool:
        """Advance this site's rollouts; returns whether any changed."""
        self._rollouts_at = NEVER
        if not (self.rollouts.parts or self.rollouts.own.by_model or self.rollouts.running()):
            return False
        keys = [
            model_key(deployment.model, deployment.version)
            for deployment in self.rollouts.running()
            if self.rollouts.is_undecided(deployment)
        ]
        for effect in self.site_models.measure_again(keys, now):
            self._emit(effect)
        held = {model for model, part in self.rollouts.parts.items() if part.why_held}
        before = {model: part.state for model, part in self.rollouts.parts.items()}
        writes = self.rollouts.check(self.versions.placements(as_written=True), now)
        if writes:
            self._emit(Persist(tuple(writes)))
        for model, part in self.rollouts.parts.items():
            state = part.state
            is_comparing = part.comparison and state.stage is Stage.UNABLE  # which is no trouble
            if part.why_held and model not in held:
                self._emit(LogMessage(f"rollout of {part.version} waits: {part.why_held}"))
            elif before.get(model, RolloutState()) != state and not is_comparing:
                why = f": {state.reason}" if state.reason else ""
                text = f"rollout of {part.version}: this site is {state.stage.name.lower()}{why}"
                self._emit(LogMessage(text, state.stage in GONE_BACK))
        return bool(writes)

    def members_changed(self, now: float) -> None:
        """Members changed as ``index`` was told: do again only what depends on that."""
        news = self.index.take_news()
        self.copy_repair.members_changed(now)
        holder_changes, self._holder_changes = self._holder_changes, self.index.holder_changes
        # The waves of an adapter's rollout have the sites that serve its base.
        if news.is_for_rollouts or (holder_changes != self._holder_changes and self.rollouts.awaits_bases):
            self.schedule_rollout_check(now)
        if news.is_first_or_last and self.versions.is_awaiting_successor:
            self.update_models(now)
        elif (news.is_first_or_last and self.rollouts.is_outside_of_any()) or (
            news.is_for_replicas and self.versions.has_replicas
        ):
            self.schedule_update(now)

    def woke(self, now: float) -> None:
        """Do what is due."""
        self.search.woke(now)
        self.members_changed(now)  # this site's own record may just have been published
        if now >= self.placement.wake_at():
            self.placement.step(Woke(), now)
        is_due = now >= min(self._rollouts_at, self.rollouts.wake_at())
        if now >= self._placement_at() or (is_due and self._check_rollouts(now)):
            self.update_models(now)  # one record tells of stages and models
        elif is_due:
            self._update_record(LocalChanged(trials=self.rollouts.trials()), now)

    def wake_at(self) -> float:
        """When the next placement, rollout check or fetch is due."""
        parts_at = min(self.rollouts.wake_at(), self.search.wake_at(), self.placement.wake_at())
        return min(self._placement_at(), self._rollouts_at, parts_at)

    def _placement_at(self) -> float:
        lingers_until = max(min(self.versions.wake_at(), self._switches.wake_at()), self._updated_at + LOOK_INTERVAL_S)
        return min(self._update_at, self._batch_at, self._documents_end_at, lingers_until)

    def serving_changed(self, now: float) -> None:
        """Announce which models are ready and which are refused here, and how far its rollouts are."""
        self.copy_repair.models_changed(now)
        if self.bases.is_outdated():
            self.schedule_update(now)
        self.versions.stand_ins.note_ready()
        if writes := self.versions.stand_ins.take_writes():
            self._emit(Persist(tuple(writes)))
        self._update_record(LocalChanged(serving=self._serving(), trials=self.rollouts.trials()), now)
        self._emit(GatewayChanged())

    def is_batched(self, event: ModelReady | ModelFailed) -> bool:
        """Whether a worker's word is for ``take_in_batch``."""
        if isinstance(event, ModelFailed) and event.is_crash:
            return False
        if self.site_models.is_adapter(event.key):
            return True
        items = self.site_models.items
        # A model on a GPU changes the site's capacity, and one that waits may need another's room.
        is_plain = (
            event.device in (Device.CPU, Device.UNKNOWN) if isinstance(event, ModelReady) else not event.is_temporary
        )
        return is_plain and len(items) > UNBATCHED_MAX and event.key in items

    def take_in_batch(self, event: ModelReady | ModelFailed, now: float) -> None:
        """Take a worker's word on a model. Thousands may come at once, so what follows is done for all together."""
        effects: list[SiteEffect] = []
        if isinstance(event, ModelReady):
            effects = self.site_models.ready(event.key, event.providers, event.metadata, event.service_us)
            item = self.site_models.items[event.key]
            item.device, item.fallback, item.context_tokens = event.device, event.fallback, event.context_tokens
        elif event.is_temporary:
            self.site_models.delayed(event.key, event.reason, event.metadata)
        else:
            effects = self.site_models.failed(event.key, event.reason, is_crash=False)
        for effect in effects:
            self._emit(effect)
        self._batch_at = min(self._batch_at, now + len(self.site_models.items) / BATCHED_PER_S)

    def runs_on(self, event: ModelReady, site: SiteCapabilities, now: float) -> None:
        """Note what computes a model. If models fall back and none uses the GPU, the site has its CPU's capacity.

        Only a model on the GPU restores the capacity. If unloading did, the replica that has left would come back.
        """
        items = self.site_models.items
        if (item := items.get(event.key)) is None:
            return
        item.device, item.fallback, item.context_tokens = event.device, event.fallback, event.context_tokens
        devices = {state.device for state in items.values() if state.stage == "ready"}
        if devices & {Device.GPU, Device.SPLIT}:
            self._update_record(LocalChanged(capacity=site.capacity), now)
        elif event.device is Device.FALLBACK:
            self._update_record(LocalChanged(capacity=min(site.capacity, site.cpu_capacity)), now)

    def gateway_answers(self, models: frozenset[bytes], now: float) -> None:
        """Announce the models that the gateway answers for since its last view."""
        self.answered = models
        self._update_record(LocalChanged(serving=self._serving()), now)

    def _serving(self) -> tuple[Served, ...]:
        hidden = self.versions.candidates | self.versions.awaited_code.list_waiting()
        items = sorted(entry for entry in self.site_models.items.items() if entry[0] not in hidden)
        # Only the first few have room for their token times, and requests for adapters are routed by their base's.
        items.sort(key=lambda entry: (not entry[1].version.kind.engine, entry[1].version.kind.is_adapter))
        serving = [
            Served(
                key, item.service_us, False, *item.token_times, int(item.device), item.is_failing, item.context_tokens
            )
            for key, item in items
            if item.stage == "ready" and key in self.answered
        ]
        if any(item.stage == "ready" and key not in self.answered for key, item in items):
            # One record exchanges a version for the next. After a record with neither, requests would find no site.
            replaced = (self._announced.keys() & self.answered) - self.site_models.items.keys()
            serving += [self._announced[key] for key in sorted(replaced)]
        self._announced = {served.key: served for served in serving}
        serving += [
            Served(key, 0, True)
            for key, item in items
            if item.stage == "refused" or (item.is_stuck and item.stage != "ready")
        ]
        self._handover_keys = {*self.versions.handovers.list_announced(), *self.placement.list_announced()}
        if self._is_drained:
            with_base = self._list_adapters_moved_by_drain()
            announced = ((key, item.version) for key, item in items if key in self._announced)
            moved = (key for key, version in announced if version.name in with_base or self._is_moved_by_drain(version))
            self._handover_keys.update(map(handover_key, moved))
        unloaded = self.versions.unloaded_adapters - self._announced.keys()
        failing = (failing_key(key) for key, item in items if item.fails_check and item.stage == "ready")
        switching = self._switches.list_announced(self.answered)
        serving += [Served(key, 0, True) for key in sorted({*self._handover_keys, *failing, *switching, *unloaded})]
        return tuple(serving)

    def _is_moved_by_drain(self, version: ModelVersion) -> bool:
        deployment = self.rollouts.deployed.deployment(version.name)
        if deployment is None or not deployment.is_active or version.kind.is_adapter:
            return False
        return self.versions.handovers.is_moved_by_drain(deployment, version)

    def _list_adapters_moved_by_drain(self) -> set[str]:
        found: set[str] = set()
        is_moved = self.versions.handovers.is_adapter_moved_by_drain
        for name, adapters in self.versions.list_adapters().items():
            base = self.rollouts.deployed.deployment(name)
            if base is None or not base.is_active:
                continue
            if (version := self.rollouts.model(name, self.rollouts.version_here(base))) is not None:
                found.update(adapter.version.name for adapter in adapters if is_moved(adapter, base, version))
        return found

    def announce_drain(self, now: float, *, is_drained: bool) -> None:
        """Tell of a drain or its end. The same record names the copies that answer until their successors do."""
        self._is_drained = is_drained
        self._update_record(LocalChanged(status="draining" if is_drained else "alive", serving=self._serving()), now)

    def outlasts_drain(self, key: bytes) -> bool:
        """Whether this site is drained, and has told the others that they may still ask it for a version."""
        return self._is_drained and handover_key(key) in self._handover_keys

    def list_awaiting_successor(self, *, in_jurisdiction: bool = False) -> list[str]:
        """Return the models for which other sites still depend on this drained one.

        ``in_jurisdiction``: for the requests that must stay in this site's jurisdiction.
        """
        members = self._swim.members()
        taking = [
            members[site]
            for site, candidate in self.versions.shortlists.candidates().items()
            if site in members and candidate.is_taking and members[site].state == "alive"
            if not in_jurisdiction or candidate.place.jurisdiction == self._place
        ]
        deployed = self.versions.deployed()
        awaiting = set()
        for key, item in self.site_models.items.items():
            name = item.version.name
            successors = key, model_key(name, deployed.get(name, item.version.version))
            if self.outlasts_drain(key) and all(member.ready.isdisjoint(successors) for member in taking):
                awaiting.add(name)
        return sorted(awaiting)

    # --- loading and unloading by an operator ----------------------------------------------------
    def check_loadable(self, name: str, version: str) -> list[ModelVersion]:
        """The versions that loading a model would serve here; ``version`` may be ``ALL``.

        Raises:
            NotFound: the catalog does not have it.
            Refused: its residency does not allow this site, or it is an adapter whose base model is not here.
            Busy: no room for another override.
        """
        every = self.versions.loadable()
        matching = allowed_versions(find_versions(every, name, version), self._place, self._identities.groups)
        if not self.bases.without_baseless(matching):
            raise Refused(
                f"adapter {name!r} cannot be loaded here",
                why=self.bases.why_elsewhere(matching[-1]),
                mend=f"load that first: atoll model load {matching[-1].base_name}",
            )
        self.overrides.require_room(name, version)
        if version != ALL:
            return matching
        planned = {(model.name, model.version) for model in self.versions.planned()}
        if planned_here := [model for model in matching if (model.name, model.version) in planned]:
            return planned_here
        default = self.versions.defaults(every.values()).get(name)
        return [model for model in matching if model.version == default] or matching[-1:]

    def check_unloadable(self, name: str, version: str) -> None:
        """Check that a model can be unloaded.

        Raises:
            NotFound: the catalog does not have it.
            Busy: no room for another override.
        """
        find_versions(self.versions.all_versions(), name, version)
        self.overrides.require_room(name, version)

    def override(self, event: ModelOverridden, wall_s: float, now: float) -> None:
        """Load or unload a model here whatever the catalog says; durable before it takes effect."""
        decided = ModelOverride(event.name, event.version, event.is_served, event.who[:WHO_CHARS_MAX], wall_s)
        if event.is_served:
            targets = self.check_loadable(event.name, event.version)
            planned = {(version.name, version.version) for version in self.versions.planned()}
            if event.name in self.placement.offered:
                planned = self.placement.plan_load(event.name, now)
            numbers = [target.version for target in targets]
            writes: list[Write] = self.overrides.load(event.name, event.version, numbers, planned, decided.who, wall_s)
            for target in targets:
                self.site_models.retry(model_key(target.name, target.version))
        else:
            writes = self.overrides.unload(decided)
        if writes:
            self._emit(Persist(tuple(writes)))
        self._emit(LogMessage(f"model {decided.reference} is {decided}"))
        self.update_models(now)
        self._emit(Resolved(event.token, ("",)))

    def measured(self, found: LoadMeasured, now: float) -> None:
        """Take the gateway's measurements."""
        if found.counts:
            self.rollouts.count_requests(found.counts)
            self.schedule_rollout_check(now)
        for key, item in self.site_models.items.items():
            if not item.version.base:  # an adapter has its base's times, which would change thousands of entries
                item.service_us = found.service_us.get(key, item.service_us)
                item.token_times = found.token_times.get(key, item.token_times)
            item.is_failing = (self._swim.record.site, key) in found.failing
            item.fails_check = (self._swim.record.site, key) in found.failing_check
        self._update_record(LocalChanged(load=found.load, serving=self._serving()), now)

    def power_measured(self, free_w: float | None, now: float) -> None:
        """Update the free power, in watts; models that need some may be loaded or unloaded."""
        self.versions.abilities = replace(self.versions.abilities, power_free_w=free_w)
        self.schedule_update(now)

    def reconfigured(self, upstreams: frozenset[str], now: float) -> None:
        """The site's upstreams, or the code that it allows as models, may have changed."""
        self.site_models.forget_skipped()
        added = upstreams - self.versions.abilities.upstreams
        self.versions.abilities = replace(self.versions.abilities, upstreams=upstreams)
        for key, item in tuple(self.site_models.items.items()):
            version = item.version
            if version.kind.needs_approval:
                self.code_decided(version.manifest, now)
            elif version.kind.needs_upstream and version.upstream_name in added:
                self.site_models.retry(key)  # no placement covers one that the operator has loaded
        self.update_models(now)
        self.schedule_rollout_check(now)  # by then the workers have the new settings too

    def code_decided(self, digest: Digest, now: float) -> None:
        """See ``SiteModels.code_decided``."""
        for effect in self.site_models.code_decided(digest, now):
            self._emit(effect)
        self.schedule_rollout_check(now)  # an approval may allow the test of accuracy
        self.serving_changed(now)

    # --- blobs -----------------------------------------------------------------------------------
    def fetch_for_job(self, wanted: job.FetchBlob, now: float) -> None:
        """Fetch a blob as a job asks."""
        if wanted.submitted_with is None:
            self.search.fetch(wanted.digest, wanted.sources, wanted.bytes_max)
            return
        must_pause = partial(self._must_pause_for_job, wanted.submitted_with, wanted.digest)
        if must_pause(now):
            self._emit(PauseFetch(wanted.digest))  # the job tries again
        else:
            self.search.find(wanted.digest, self.leads.of_job(wanted.submitted_with), wanted.bytes_max, must_pause)

    def _must_pause_for_job(self, submitted: Job, digest: Digest, now: float) -> bool:
        """Whether a large file of a job waits for the hours for transfers, as training does.

        The code is small and must be read to be approved. A site that leads the job would hold up all others.
        """
        if digest == submitted.code or not self.site_models.must_pause(digest, now):
            return False
        machine, me = self._site_jobs.machines.get(submitted.id), self._swim.record.site
        return machine is None or (machine.aggregation is None and me not in machine.register.members)

    def stored(self, digest: Digest, now: float) -> None:
        """A blob is complete: label it, and continue with the models that need it."""
        self.held.add(digest)
        self.search.stored(digest)
        self.spare_files.fetch_next()
        self.copy_repair.file_changed(digest, now)
        self.damaged_here.discard(digest)
        self._label_models({digest})
        if digest in self.labels:
            self._tell_label(digest)
        for effect in self.site_models.advance(now):
            self._emit(effect)
        if self.versions.stand_ins.versions:  # one of them may have to make room
            self.schedule_update(now)
        self._emit(GatewayChanged())

    def damaged(self, digest: Digest, now: float, *, is_missing: bool = False) -> None:
        """A blob on this disk is damaged or gone: fetch it again from another site.

        May be called again while no site has sent it.
        """
        if digest in self.held:
            self.held.discard(digest)
            self.damaged_here.add(digest)
            self.copy_repair.file_changed(digest, now)
            text = f"blob {short(digest)} is {'missing from' if is_missing else 'damaged on'} this site's disk"
            self._emit(LogMessage(text, is_warning=True))
            if self.site_models.damaged(digest):
                for effect in self.site_models.advance(now):
                    self._emit(effect)
                self.serving_changed(now)
        elif digest not in self.damaged_here:
            return
        label = self.labels.get(digest)
        must_pause = partial(self.site_models.must_pause, digest)
        if label is not None and not (self.site_models.is_fetching(digest) or must_pause(now)):
            self.search.find(digest, self.leads.of_blob(digest, label), BLOB_BYTES_MAX, must_pause)

    def withdraw(self, digest: Digest) -> tuple[str, ...] | None:
        """Stop offering a blob to others; returns its residency label, if it had one and is no update."""
        self.held.discard(digest)
        self.damaged_here.discard(digest)
        is_update = self.labels.readers(digest) is not None
        label = self.labels.pop(digest, None)
        return None if is_update else label

    def label(self, effect: job.Label) -> None:
        """Set a blob's residency label as a job asks.

        The first label stays while the blob is here; else one job's call could open up another
        job's blob. Only for a blob that the job made itself, both labels are combined.
        """
        known, wanted = self.labels.get(effect.digest), effect.residency
        residency = wanted if known is None else known
        if known is not None and effect.is_own:
            residency = _either(known, wanted)
        self.labels.give(effect.digest, residency, effect.readers)
        self._tell_label(effect.digest)  # before the job offers it to others

    def _tell_label(self, digest: Digest) -> None:
        self._emit(job.Label(digest, self.labels[digest], readers=self.labels.readers(digest)))

    def offer(self, digests: Collection[Digest]) -> None:
        """Let any member fetch these blobs."""
        for digest in digests:
            if digest not in self.labels:
                self.labels[digest] = ()
                self._emit(job.Label(digest, ()))
                self._emit(GatewayChanged())

    def _label_models(self, digests: set[Digest]) -> None:
        """Label those of ``digests`` that are files of models in the catalog.

        Versions may share a file, such as a graph whose weights were trained again. Such a file is allowed wherever any
        of these versions is.
        """
        found: dict[Digest, tuple[str, ...]] = {}
        for version in self._catalog.of_kind(ModelVersion):
            for digest in digests.intersection(version.blobs):
                known = found.get(digest)
                found[digest] = version.residency if known is None else _either(known, version.residency)
        self.labels.update(found)

    def forget(self, digest: Digest, *, is_evicted: bool = False) -> None:
        """Remove a job's blob, or a shard that the cache has evicted, unless something else needs it."""
        if digest in (self.dataset_claims or ()) and not is_evicted:
            return
        if any(machine.needs(digest) for machine in self._site_jobs.machines.values()):
            return
        models = [item.version for item in self.site_models.items.values()]
        models += [version for version, _ in self.versions.published()]  # of deleted jobs too
        models += self.rollouts.own.versions()
        models += self.spare_files.list_kept()
        if all(digest not in version.blobs for version in (*models, *self._catalog.of_kind(ModelVersion))):
            self.withdraw(digest)
            self._emit(job.ForgetBlob(digest))

    def _fetch_model(self, version: ModelVersion) -> None:
        leads = self.leads.of_model(version)
        for digest in self.site_models.needed(version):
            if digest not in self.held:
                self.search.find(digest, leads, BLOB_BYTES_MAX, partial(self.site_models.must_pause, digest))

    def _emit_for_search(self, effect: SiteEffect) -> None:
        """Tell the fetch of a large model's file how much space the whole model needs."""
        if isinstance(effect, FetchBlob):
            fetched = (item.version for item in self.site_models.items.values() if item.needs_fetch)
            for version in (*fetched, *self.spare_files.list_kept()):
                is_large = version.bytes >= LARGE_MODEL_BYTES
                if is_large and effect.digest in version.blobs and self.site_models.needed(version) == version.blobs:
                    effect = replace(effect, model_files=version.blobs, model_bytes=version.bytes)
                    break
        self._emit(effect)

    def _fetch_spare(self, version: ModelVersion, holder: SiteId) -> None:
        leads = self.leads.of_model(version, is_alone=True)
        leads = replace(leads, origins=(holder, *leads.origins))
        missing = set(version.blobs) - self.held
        self._label_models(missing)
        self._offer_model(version)
        for digest in sorted(missing):
            self.search.find(digest, leads, BLOB_BYTES_MAX)

    def _offer_model(self, version: ModelVersion) -> None:
        """Label the files that have no label yet: a job's model has no document for ``_label_models``."""
        for digest in version.blobs:
            if digest not in self.labels:
                self.labels[digest] = version.residency
                self._emit(GatewayChanged())

    def _accuracy_required(self, version: ModelVersion) -> AccuracyRequirement | None:
        """The accuracy that a version must reach by its rollout; None if none is required."""
        body = self.rollouts.deployed.deployment(version.name)
        if body is None or body.rollout is None or not body.is_active:
            return None
        terms = body.rollout
        if body.version != version.version or not terms.accuracy_min or not terms.holdout:
            return None
        if terms.target and self.rollouts.has_passed(body):  # a restart must not take minutes, nor end the version
            return None
        return self.plan_accuracy_test(version, terms)

    def plan_accuracy_test(self, version: ModelVersion, terms: Rollout) -> AccuracyRequirement:
        """Return how this site would measure a version under these terms."""
        if not terms.target:
            return AccuracyRequirement(terms.holdout, terms.accuracy_min)
        permission = self.site_models.permission
        # A Python model under a job's name and version needs an approval of its own.
        loads = {} if version.kind.needs_approval else load_versions(self._catalog, self._site_jobs)
        load = loads.get((version.name, version.version))
        return AccuracyRequirement(
            terms.holdout,
            terms.accuracy_min,
            terms.target,
            terms.inputs,
            terms.classes,
            permission.is_approved(load or version),
            load,
            "" if load is None else permission.refusal_of_model(load),
            terms.attempt,
            terms.answer_field,
        )
