"""Decides which versions of each model this site serves, and which one answers by default.

A deployment names the version; without one, the newest job that publishes the model does. Until a
site serves that version, the former one stays loaded, so a broken new version never takes a working
one away. After that it stays as a stand-in until this site has the new one ready too.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace

from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.deployment_site_matching import (
    Placement,
    PlacementCandidate,
    SiteResources,
    lacking_software,
    place_of,
    placements,
    unable,
)
from agent.logic.catalog.rollout import GONE_BACK
from agent.logic.identity.claims import Claims
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.swim import Swim
from agent.logic.serving.named.model_names import needs_code
from agent.logic.site.jobs import SiteJobs
from agent.logic.site.model_load_overrides import ModelOverrides
from agent.logic.site.models.adapter_bases import AdapterBases, DeployedAdapter
from agent.logic.site.models.awaited_code import AwaitedCode
from agent.logic.site.models.handovers import Handovers, Move
from agent.logic.site.models.interim_versions import InterimVersions
from agent.logic.site.models.lifecycle import SiteModels
from agent.logic.site.models.member_index import MemberIndex
from agent.logic.site.models.replica_shortlists import ReplicaShortlists
from agent.logic.site.models.rollouts import RolloutCatalog, Rollouts
from agent.logic.site.models.trained_versions import (
    Published,
    load_versions,
    newest,
    published,
    served_cycles,
    stamp_of,
)
from agent.wire.catalog_documents import Deployment, Key, ModelVersion, Stamp
from agent.wire.documents.stream import Stream
from agent.wire.gateway_control_messages import base_key, model_key
from agent.wire.residency_matching import is_within


class ModelVersions:
    """Reads catalog, jobs, local models and members; changes nothing."""

    def __init__(
        self,
        claims: Claims,
        catalog: Catalog,
        site_jobs: SiteJobs,
        site_models: SiteModels,
        swim: Swim,
        overrides: ModelOverrides,
        identities: KnownIdentities,
        abilities: SiteResources,
        rollouts: Rollouts,
        index: MemberIndex,
        stand_ins: InterimVersions,
        sources: Callable[[], Collection[str]],
    ) -> None:
        """``claims`` are those of this site's certificate. ``sources``: the names of its cameras and sensors."""
        self._claims, self._catalog, self._site_jobs = claims, catalog, site_jobs
        self._site_models, self._swim, self._overrides = site_models, swim, overrides
        self._identities, self._rollouts, self._sources = identities, rollouts, sources
        self._index, self.shortlists = index, ReplicaShortlists(swim, identities, index)
        self.abilities = abilities
        """What this machine can do now."""
        self.stand_ins = stand_ins
        self.awaited_code = AwaitedCode(site_models, index)
        site_models.is_waiting_for_code = self.awaited_code.is_waiting
        self.bases: AdapterBases = rollouts.bases
        self.handovers = Handovers(place_of(claims), swim, identities, self.shortlists, self.bases)
        self.candidates: set[bytes] = set()
        """Keys of the versions that are loaded only for a comparison; they answer no application and no other site."""
        self.baseless: set[bytes] = set()
        """Keys of the adapters that would be served here if their base model were."""
        self.unloaded_adapters: set[bytes] = set()
        """Keys of the adapters that others expect here, because the base is, and that the operator has unloaded."""
        self.is_awaiting_successor = False
        """Whether an old version stays loaded until its successor is ready; then check after each
        change."""

    def published(self) -> list[Published]:
        """Models published by jobs, oldest job first."""
        site_jobs = self._site_jobs
        return published(site_jobs.machines.values(), self._catalog, site_jobs.tombstone)

    def _not_retired(self) -> list[Published]:
        """Those of them that no admin has retired."""
        found = []
        for version, sites in self.published():
            known = self._catalog.model(version.name, version.version)
            if known is None or not known.is_retired:
                found.append((version, sites))
        return found

    def all_versions(self) -> dict[tuple[str, str], ModelVersion]:
        """All versions by name and version, including old cycles' that only other sites still have."""
        kept = served_cycles(self._catalog, self._site_jobs, self._index.ready)
        return {(v.name, v.version): v for v in kept} | self.loadable()

    def loadable(self) -> dict[tuple[str, str], ModelVersion]:
        """The versions whose files are known; an admin's document takes precedence over a job's result."""
        found = {(v.name, v.version): v for v in (*self.stand_ins.versions.values(), *self._rollouts.own.versions())}
        found.update({(v.name, v.version): v for v, _ in self.published()})
        found.update({(v.name, v.version): v for v in self._loads_in_use()})
        found.update({(v.name, v.version): v for v in self._catalog.of_kind(ModelVersion)})
        return found

    def in_use(self) -> dict[bytes, ModelVersion]:
        """Return the versions that are deployed or that any site serves, and their bases, by key."""
        deployed = [*self.deployed().items()]
        deployments = self._rollouts.deployed.of_kind(Deployment)
        deployed += [(deployment.model, deployment.version) for deployment in deployments if deployment.is_active]
        keys = self._ready().union(model_key(*name) for name in deployed)
        versions = {model_key(*name): version for name, version in self.loadable().items() if not version.is_retired}
        keys.update([base_key(version) for key, version in versions.items() if version.base and key in keys])
        return {key: version for key, version in versions.items() if key in keys}

    def _loads_in_use(self) -> list[ModelVersion]:
        """Return the versions with a job's code that are loaded here or ready at any site.

        Only a model's file tells whether the model needs its job's code.
        """
        if not (loads := load_versions(self._catalog, self._site_jobs)):
            return []
        used = self._ready().union(self._site_models.items)
        return [version for version in loads.values() if model_key(version.name, version.version) in used]

    def _loads_for(self, versions: Sequence[ModelVersion]) -> list[ModelVersion]:
        """For each of these models that has been loaded and needs its job's code, return the version with that code."""
        items = self._site_models.items
        needing = [
            (version.name, version.version)
            for version in versions
            if (item := items.get(model_key(version.name, version.version))) is not None and needs_code(item.metadata)
        ]
        loads = load_versions(self._catalog, self._site_jobs) if needing else {}
        return [loads[key] for key in needing if key in loads and self._may_stay(loads[key])]

    def to_serve(self, placed: Sequence[Placement], now: float) -> list[ModelVersion]:
        """All versions to serve here: placed by the catalog, overridden, or kept for a while."""
        place = self._claims.jurisdiction
        self._note_replaced_versions()
        self.handovers.update(self._list_moves(placed), self.list_adapters, now)
        placed = [placement for placement in placed if placement.deployment.model not in self.handovers.kept]
        planned = self._planned(placed)
        chosen = self._overrides.apply(planned, self.loadable(), place, self._identities.groups)
        chosen += self._kept_by_rollouts(chosen)
        self.candidates -= {model_key(v.name, v.version) for v in chosen}  # they are ready as successors
        chosen = self._follow_bases(chosen, unable(placed))
        self.baseless = {model_key(v.name, v.version) for v in planned if self.bases.why_elsewhere(v)}
        self.unloaded_adapters = {
            model_key(version.name, version.version)
            for version in self.bases.without_baseless(planned)
            if version.kind.is_adapter and self._overrides.is_unloaded(version.name, version.version)
        }
        self._choose_stand_ins(chosen, now)
        former = self._former(chosen)
        former += self._former_adapters([*chosen, *former])
        chosen += former
        kept = self.bases.without_baseless(self._kept_for_successor(chosen))
        self.is_awaiting_successor = bool(kept or former or self.stand_ins.versions or self.awaited_code.may_wait())
        found = [*chosen, *kept]
        present = {(v.name, v.version) for v in found}
        moving = (move.served for move in self.handovers.kept.values())
        found += [version for version in moving if (version.name, version.version) not in present]
        keys = {model_key(v.name, v.version) for v in found} if self.stand_ins.versions else set()
        found += [version for key, version in self.stand_ins.versions.items() if key not in keys]
        present = {(v.name, v.version) for v in found}
        compared = [*self._rollouts.candidates(), *filter(self._may_stay, self._rollouts.looked_back_at())]
        compared = [v for v in compared if (v.name, v.version) not in present]
        self.candidates = {model_key(v.name, v.version) for v in compared}
        found += compared
        found += self._loads_for(found)
        tried = (self._rollouts.model(rollout.model, rollout.version) for rollout in self._rollouts.running())
        return self.bases.add_bases(found, filter(None, tried))

    def _note_replaced_versions(self) -> None:
        """Tell ``awaited_code`` which working versions are about to be replaced.

        A rollout with ``better_on`` does not count, because it switches only to a version that has answered.
        """
        loads = load_versions(self._catalog, self._site_jobs)
        trained = self._not_retired() if loads else []
        deployed = self._rollouts.deployed
        served_elsewhere = [v for v, _ in trained if model_key(v.name, v.version) in self._index.ready]
        formers = {}
        named_by_admin = set()
        for version, _ in newest(trained):
            successor = version.version
            deployment = deployed.deployment(version.name)
            if deployment is not None and deployment.is_active:
                if deployment.rollout and deployment.rollout.better_on:
                    continue
                successor = deployment.version
                if not deployed.is_from_job(deployment):
                    named_by_admin.add(version.name)
            last = self.stand_ins.last_served().get(version.name)
            if last is not None and last.version != successor:
                former = self._usable(last)
            else:  # a site that is new to the model waits too, even if it has heard of the successor first
                others = (v for v in reversed(served_elsewhere) if v.name == version.name and v.version != successor)
                former = next(others, None)
            if former is not None and not self._site_models.is_refused(former):
                formers[version.name] = former
        self.awaited_code.update(formers, loads, named_by_admin)

    def _follow_bases(self, chosen: Sequence[ModelVersion], lacking: Collection[bytes]) -> list[ModelVersion]:
        """Note which models this site serves, and leave out the adapters of others. ``lacking``: see ``unable``."""
        able = [version for version in chosen if model_key(version.name, version.version) not in lacking]
        moving = (move.served for move in self.handovers.kept.values())
        self.bases.set_own((*able, *self._kept_for_successor(chosen), *moving))
        return self.bases.without_baseless(chosen)

    def list_adapters(self) -> dict[str, list[DeployedAdapter]]:
        """Return the adapters that deployments and jobs place anywhere, by the name of their base model."""
        deployed = self._rollouts.deployed
        by_name = {
            version.name: DeployedAdapter(Deployment(version.name, version.version, sites), version)
            for version, sites in newest(self._not_retired())
            if version.kind.is_adapter and not deployed.is_gated(version)
        }
        for deployment in deployed.of_kind(Deployment):
            if deployment.is_active and self._rollouts.find_base_name(deployment):
                by_name.pop(deployment.model, None)
                if version := self._rollouts.model(deployment.model, self._rollouts.version_here(deployment)):
                    by_name[deployment.model] = DeployedAdapter(deployment, version)
        found: dict[str, list[DeployedAdapter]] = {}
        for adapter in by_name.values():
            found.setdefault(adapter.version.base_name, []).append(adapter)
        return found

    def list_adapters_of(self, base: bytes) -> list[str]:
        """Name the adapters here that need a version also after their rollouts; the former ones must not hold it."""
        items = self._site_models.items
        found = []
        for adapter in self.list_adapters().get(items[base].version.name, ()):
            name = adapter.version.name
            item, part = items.get(model_key(name, adapter.version.version)), self._rollouts.parts.get(name)
            has_gone_back = part is not None and part.state.stage in GONE_BACK
            final = adapter.version if has_gone_back else self._rollouts.model(name, adapter.deployment.version)
            if item is not None and item.stage != "refused" and base_key(final or adapter.version) == base:
                found.append(name)
        return sorted(found)

    def planned(self) -> list[ModelVersion]:
        """The versions that catalog and jobs place here."""
        return self.bases.without_baseless(self._planned(self.placements()))

    def placements(self, *, as_written: bool = False, name: str | None = None) -> list[Placement]:
        """Where each deployment is placed, and whether this site is among the sites.

        ``as_written``: use the deployment's version even if its rollout has not reached this site.
        ``name``: only the deployment of this model.
        """
        record = self._swim.record
        is_taking, is_spared = self.shortlists.takes_replicas(record), self._index.is_spared(record)
        me = PlacementCandidate(record.site, place_of(self._claims), record.capacity, is_taking, is_spared=is_spared)
        deployed = self._rollouts.deployed
        catalog = deployed if as_written else RolloutCatalog(deployed, self._rollouts)

        def placed(site: PlacementCandidate, model: str | None) -> list[Placement]:
            return placements(
                catalog,
                site,
                self.shortlists.of,
                self.abilities,
                self._identities.groups,
                name=model,
                copies=self._rollouts.copies,
            )

        # Sparing a site must not blind its cameras. Others cannot know of them, so such a replica is an extra one.
        needed = self.needed_by_streams(with_callees=True) if is_spared else set()
        unspared = replace(me, is_spared=False)
        return [
            placed(unspared, placement.deployment.model)[0] if placement.deployment.model in needed else placement
            for placement in placed(me, name)
        ]

    def needed_by_streams(self, *, with_callees: bool) -> set[str]:
        """The models of this site's streams. ``with_callees``: beside a Python model, also all served ones."""
        streams = [stream for stream in self._catalog.of_kind(Stream) if any(map(stream.reads, self._sources()))]
        names, served = {stream.model.partition(":")[0] for stream in streams}, self.stand_ins.last_served()
        may_call = with_callees and any(served[name].kind.calls_models for name in names & {*served})
        return names | {*served} if may_call else names

    @property
    def has_replicas(self) -> bool:
        """Whether any deployment asks for a number of replicas, so that placement depends on the members."""
        return any(deployment.replicas and deployment.is_active for deployment in self._catalog.of_kind(Deployment))

    def wake_at(self) -> float:
        """When to check versions again that are kept until other replicas are ready."""
        return min(self.handovers.wake_at(), self.stand_ins.wake_at())

    def _planned(self, placed: Sequence[Placement]) -> list[ModelVersion]:
        versions = [placement.model for placement in placed if placement.model is not None]
        known = {(v.name, v.version) for v in versions}
        # A job's own sites must not keep a version that is to follow demand.
        following = self._list_following()
        versions += [
            version
            for version, sites in newest(self._not_retired())
            if self._claims.is_among(sites)
            and (version.name, version.version) not in known
            and (version.name not in following or self._rollouts.deployed.is_passed_over(version))
            and not self._rollouts.deployed.is_gated(version)
            and is_within(self._claims.jurisdiction, version.residency, self._identities.groups)
        ]
        return versions

    def _list_following(self) -> set[str]:
        """Return the models that follow demand."""
        written = self._catalog.of_kind(Deployment)
        scaled = (deployment for deployment in written if deployment.replicas_max and deployment.is_active)
        return {deployment.model for deployment in scaled if not self._rollouts.find_base_name(deployment)}

    def _kept_by_rollouts(self, chosen: Sequence[ModelVersion]) -> list[ModelVersion]:
        """Previous versions that stay loaded until their rollout has ended."""
        present = {(v.name, v.version) for v in chosen}
        return [
            version
            for version in self._rollouts.previous_versions()
            if (version.name, version.version) not in present and self._may_stay(version)
        ]

    def _may_stay(self, version: ModelVersion) -> bool:
        """Whether the operator has not unloaded the version, and its residency allows this site."""
        is_unloaded = self._overrides.is_unloaded(version.name, version.version)
        place, groups = self._claims.jurisdiction, self._identities.groups
        return not is_unloaded and is_within(place, version.residency, groups)

    def _usable(self, remembered: ModelVersion) -> ModelVersion | None:
        """Return the current document of a version that has answered here; None if it may not any more."""
        version = self._catalog.model(remembered.name, remembered.version) or remembered
        is_allowed = self._may_stay(version) and not version.is_retired
        return version if is_allowed and self._site_models.is_complete(version) else None

    def may_finish(self, version: ModelVersion) -> bool:
        """Whether a version that is unloaded has only moved, so that its last answers may take their time."""
        deployment = self._rollouts.deployed.deployment(version.name)
        if deployment is None or not deployment.is_active or version.name in self.stand_ins.last_served():
            return False
        is_within_deployment = is_within(self._claims.jurisdiction, deployment.jurisdictions, self._identities.groups)
        return is_within_deployment and self._usable(version) is not None

    def _choose_stand_ins(self, chosen: Sequence[ModelVersion], now: float) -> None:
        numbers = self.deployed()
        deployed = {version.name: version for version in chosen if numbers.get(version.name) == version.version}
        items = self._site_models.items
        lacking_code = {
            load.name for load in self._loads_for(chosen) if model_key(load.name, load.version) not in items
        }
        self.stand_ins.update(deployed, self._usable, self._index.ready, lacking_code, self.handovers.kept, now)

    def _former(self, chosen: Sequence[ModelVersion]) -> list[ModelVersion]:
        """The predecessor of each version that is broken or not approved here and that no site serves.

        If the predecessor is broken too, its own predecessor is added, and so on. The broken ones stay, so that they
        are not tried again. While the site runs, ``_kept_for_successor`` keeps it loaded; this holds after a restart
        too.
        """
        refusal, found = self._site_models.permission.refusal_of_model, []
        refused = [version for version in chosen if self._site_models.is_refused(version)]
        if not refused:
            return []
        ready, present = self._ready(), {(version.name, version.version) for version in chosen}
        by_name: dict[str, list[ModelVersion]] = {}
        for version in self._catalog.of_kind(ModelVersion):
            by_name.setdefault(version.name, []).append(version)
        for newer in refused:
            if model_key(newer.name, newer.version) not in ready:
                former = [
                    version
                    for version in by_name.get(newer.name, ())
                    if version.published_ms < newer.published_ms
                    and (version.name, version.version) not in present
                    and not (version.is_retired or refusal(version))
                    and self._may_stay(version)
                ]
                former.sort(key=lambda version: -version.published_ms)
                is_refused = [self._site_models.is_refused(version) for version in former]
                found += former[: (*is_refused, False).index(False) + 1]
        return found

    def _former_adapters(self, chosen: Sequence[ModelVersion]) -> list[ModelVersion]:
        """For each adapter whose base version waits for the GPUs, its last version for the base that has them.

        ``_kept_for_successor`` only keeps what is loaded; this holds after a restart or a start from zero too.
        """
        items = self._site_models.items
        waiting = {
            version.name: (version, base.in_the_way)
            for version in chosen
            if version.kind.is_adapter and (base := items.get(base_key(version))) is not None and base.in_the_way
        }
        usable = []
        for version in self.loadable().values() if waiting else ():
            if version.name in waiting and version.kind.is_adapter and not version.is_retired:
                successor, in_the_way = waiting[version.name]
                is_former = version.published_ms <= successor.published_ms and base_key(version) in in_the_way
                if is_former and self._may_stay(version) and not self._rollouts.deployed.is_passed_over(version):
                    usable.append(version)
        # The one that has answered here is better than a later one, which may never have been deployed.
        usable.sort(key=lambda version: (model_key(version.name, version.version) in items, version.published_ms))
        present = {(version.name, version.version) for version in chosen}
        best = {version.name: version for version in usable}
        return [version for version in best.values() if (version.name, version.version) not in present]

    def _list_moves(self, placed: Sequence[Placement]) -> Iterator[Move]:
        """Yield the models that this site has served, that are now placed elsewhere, and that need not stop at once."""
        place = self._claims.jurisdiction
        groups = self._identities.groups
        for placement in placed:
            deployment = placement.deployment
            remembered = self.stand_ins.last_served().get(deployment.model)
            if remembered is None or not deployment.is_active:
                continue
            # An older site would not see that it has to take the replica.
            must_leave = placement.lacks_hardware and self._index.all_follow_demand
            if (placement.model is not None or placement.unable) and not must_leave:
                continue
            served = self._usable(remembered)
            successor = self._rollouts.model(deployment.model, deployment.version)
            if served is None or successor is None or lacking_software(served, self.abilities):
                continue
            if self.bases.is_decided and self.bases.why_elsewhere(served):
                continue
            if all(is_within(place, label, groups) for label in (deployment.jurisdictions, successor.residency)):
                yield Move(placement, served, successor)

    def _kept_for_successor(self, versions: Sequence[ModelVersion]) -> list[ModelVersion]:
        """Versions that stay because no site serves their successor yet."""
        chosen = {(v.name, v.version) for v in versions}
        successors, ready = self.deployed(), self._ready()
        # A model that follows demand goes as a whole; ``_former`` brings its working version back with the next copy.
        given_up = self._list_following() - {version.name for version in versions}
        kept = []
        for item in self._site_models.items.values():
            name, version = item.version.name, item.version.version
            successor = successors.get(name, version)
            if (
                item.stage in ("ready", "loading", "held")
                and not item.version.kind.is_attached
                and (name, version) not in chosen
                and name not in given_up
                and successor != version
                and model_key(name, version) not in self.candidates
                and not self.awaited_code.is_waiting(model_key(name, version))
                and model_key(name, successor) not in ready
                and self._may_stay(current := self._catalog.model(name, version) or item.version)
                and not (current.is_retired and self._is_held_up(name, successor))
            ):
                kept.append(item.version)
        return kept

    def _is_held_up(self, name: str, version: str) -> bool:
        """Whether a version needs more here than the moment of loading, which a removed version may bridge."""
        found, models = self._rollouts.model(name, version), self._site_models
        return found is None or not models.is_complete(found) or models.is_refused(found)

    def deployed(self) -> dict[str, str]:
        """The version of each model that is to answer here, whether or not it is ready."""
        is_gated = self._rollouts.deployed.is_gated
        found = {version.name: version.version for version, _ in newest(self._not_retired()) if not is_gated(version)}
        for deployment in self._rollouts.deployed.of_kind(Deployment):
            if deployment.is_active:
                found[deployment.model] = self._rollouts.default_version(deployment)
        return found

    def _ready(self) -> set[bytes]:
        """Keys of the versions that this site or a living member serves."""
        found = {key for key, item in self._site_models.items.items() if item.stage == "ready"}
        return (found - self.candidates).union(self._index.ready) - self.awaited_code.list_waiting()

    def _answered(self) -> set[bytes]:
        """As ``_ready``, without the versions that only drained members have."""
        items = self._site_models.items
        elsewhere = (key for key in self._index.only_drained if key not in items or items[key].stage != "ready")
        return self._ready().difference(elsewhere)

    def _own_choices(self) -> set[tuple[str, str]]:
        """Versions that this site has chosen for itself. While they load, another site's choice is no substitute."""
        own = self._rollouts.own.by_model
        items = self._site_models.items.values() if own else ()
        return {
            (state.version.name, state.version.version)
            for state in items
            if state.version.name in own and state.stage != "refused" and not state.is_stuck
        }

    def basis(self) -> tuple[object, ...]:
        """All that ``all_versions`` and ``defaults`` depend on; much quicker than they are in a large catalog."""
        kept = self._loads_in_use(), self.stand_ins.versions, self._own_choices()
        return self._catalog.digest8, self.published(), self.deployed(), self._ready(), self._index.only_drained, *kept

    def defaults(self, versions: Iterable[ModelVersion]) -> dict[str, str]:
        """The version that answers by default, by model: the deployed one, else the newest that is served."""
        ready = self._answered()
        served: dict[str, list[tuple[Stamp, str]]] = {}
        for version in versions:
            is_ready = not version.kind.is_attached and model_key(version.name, version.version) in ready
            if is_ready and not self._rollouts.deployed.is_passed_over(version):
                key = Key("model", f"{version.name}:{version.version}")
                stamped = (stamp_of(self._catalog, key), version.version)
                served.setdefault(version.name, []).append(stamped)
        found, own = {}, self._own_choices()
        for name, number in self.deployed().items():
            numbers = served.get(name, [])
            is_served = not numbers or (name, number) in own or any(other == number for _, other in numbers)
            found[name] = number if is_served else max(numbers)[1]
        return found
