"""This site's own rules for the models that follow demand: residency, approvals, heat, memory, pins and rollouts."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Final

from agent.features.demand.logic.demand_fleet import DemandFleet
from agent.features.demand.logic.environment import CopyStage, ScalingSpec
from agent.foundation.ids import SiteId
from agent.logic.catalog.deployment_site_matching import why_not_here
from agent.logic.catalog.rollout import UNASKED
from agent.logic.site.models.lifecycle import ModelState
from agent.logic.site.models.scaling_machine import Offered, ScalingHost
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Comparison
from agent.wire.model_inventory import handover_key, no_adapters_key

SESSION_BYTES: Final = 1 << 20
PROCESS_BYTES: Final = 80 << 20
TORCH_PROCESS_BYTES: Final = 300 << 20
"""What a model is assumed to take beyond its files, until its processes are measured."""
REPLACED_MAX: Final = 2
"""Failing copies that get a successor. A model that fails everywhere must not spread to all sites."""


class SiteEnvironment(DemandFleet):
    """The ``agent.features.demand.logic.environment.Environment`` of a real site."""

    def __init__(self, host: ScalingHost) -> None:
        super().__init__(host.claims, host.swim, host.identities, host.index, host.versions.shortlists)
        self._versions = host.versions
        self.own_refusals = frozenset(map(no_adapters_key, host.versions.abilities.engines_without_adapters))
        self._site_models = host.site_models
        self._rollouts = host.rollouts
        self._overrides = host.overrides
        self._settings = host.settings
        self.terms: Mapping[str, ScalingSpec] = {}
        self.room_bytes = 0
        self.taken: Collection[str] = ()
        """The models of which the machine has a copy."""
        self.throttled_because = ""
        self._measured_bytes: dict[bytes, int] = {}
        """The memory that each version's processes have last taken here."""
        self._excluded: dict[str, str] = {}
        self._required: dict[str, str] = {}
        self._failing: set[str] = set()
        """The copies that fail their requests, and do not count."""
        self._outdated: set[str] = set()
        """The copies of a former version at a site that may not or cannot have the present one. They do not count."""
        self._failed_loads: set[bytes] = set()
        """The versions whose last load here has failed."""
        self._covered_loads: set[bytes] = set()
        """Those of them in whose place a former version has answered."""
        self.why_no_transfers = ""

    def read_catalog(self) -> None:
        """Find the models that follow demand, and which of them this site may have."""
        self.offer(self._list_offered())
        self._excluded = {}
        for model, offered in self.offered.items():
            version = offered.version
            reason = self.why_not_here(model)
            if self._overrides.is_unloaded(model, version.version):
                reason = "it was unloaded"  # not by whom, because other applications get this as their error
            self._excluded[model] = reason
        streamed = self._versions.needed_by_streams(with_callees=False) if self.offered else ()
        required = dict.fromkeys(sorted(streamed), "a stream of this site needs it")
        required |= {override.name: f"it was {override}" for override in self._overrides if override.is_served}
        self._required = {model: reason for model, reason in required.items() if model in self.offered}
        self.count_memory()

    def why_not_here(self, model: str) -> str:
        """Why the catalog allows no copy at this site; empty if it does."""
        offered = self.offered[model]
        abilities = self._versions.abilities
        return why_not_here(offered.deployment, offered.version, self._place, abilities, self._identities.groups)

    def measured(self, by_model: Mapping[bytes, int]) -> None:
        """See ``MemoryMeasured``."""
        self._measured_bytes.update(by_model)
        self.count_memory()

    def follow_failures(self) -> bool:
        """Note which loads and copies fail; returns whether ``list_announced`` has changed."""
        before, outdated_before = self._failing, self._outdated
        self._failing, self._outdated = set(), set()
        for model in self.taken:
            if model not in self.offered or (item := self._item(model)) is None:
                continue
            key = model_key(model, item.version.version)
            if item.stage == "ready":
                self._failed_loads.discard(key)
            elif item.stage == "refused" and not (item.is_forbidden or item.unable):
                self._failed_loads.add(key)
                if self.stage(model) == "ready":
                    self._covered_loads.add(key)
                elif self.stage(model) == "blocked":
                    self._covered_loads.discard(key)
            if self.stage(model) == "ready":
                is_failing = item.is_failing and not self._is_in_rollout(model)  # which has its own way back
                if is_failing and (model in before or len(self.leaving(model)) < REPLACED_MAX):
                    self._failing.add(model)
                if item.stage == "refused" and (item.is_forbidden or item.unable) and not self._is_in_rollout(model):
                    self._outdated.add(model)
        return (self._failing, self._outdated) != (before, outdated_before)

    def count_memory(self) -> None:
        """Work out ``terms`` and ``room_bytes``, after the loaded models or their measurements have changed."""
        self.terms = {model: self._terms_of(offered) for model, offered in self.offered.items()}
        if not self.terms:
            return
        items = self._site_models.items
        known = {key for offered in self.offered.values() for key in offered.keys} | items.keys()
        self._measured_bytes = {key: size for key, size in self._measured_bytes.items() if key in known}
        self._failed_loads &= known
        self._covered_loads &= self._failed_loads
        # The second version of a copy counts too: it may stay for a whole rollout.
        copies = {model_key(model, self.offered[model].version.version) for model in self.taken if model in self.terms}
        others = (item.version for key, item in items.items() if key not in copies and item.stage != "refused")
        self.room_bytes = self._settings().model_memory_bytes - sum(map(self._memory_bytes, others))

    def _list_offered(self) -> dict[str, Offered]:
        deployed = self._rollouts.deployed
        scaled = (found for found in deployed.of_kind(Deployment) if found.replicas_max and found.is_active)
        deployments = [found for found in scaled if not self._rollouts.find_base_name(found)]  # adapters follow theirs
        keys: defaultdict[str, list[bytes]] = defaultdict(list)
        for version in self._versions.all_versions().values() if deployments else ():
            if not (version.kind.is_attached or version.is_retired or deployed.is_passed_over(version)):
                keys[version.name].append(model_key(version.name, version.version))
        offered = {}
        for deployment in deployments:
            model = deployment.model
            if (current := self._rollouts.model(model, self._rollouts.version_here(deployment))) is not None:
                counted = {model_key(model, current.version), *keys[model]}
                offered[model] = Offered(deployment, current, tuple(sorted(counted)))
        return offered

    def _terms_of(self, offered: Offered) -> ScalingSpec:
        deployment = offered.deployment
        replicas_min = deployment.replicas_min
        model = deployment.model
        is_handed_over = model in self._versions.handovers.kept or self._needs_successor(model) or self.leaving(model)
        if is_handed_over or not self._index.all_follow_demand:  # an older site cannot wait for a load
            replicas_min = max(replicas_min, 1)
        version = offered.version
        return ScalingSpec(
            replicas_min, deployment.replicas_max, deployment.idle_s, version.bytes, self._memory_bytes(version)
        )

    def _memory_bytes(self, version: ModelVersion) -> int:
        kind = version.kind
        if kind.is_adapter:
            return 0  # it is a part of what its base's processes take
        if self._versions.abilities.has_gpus_for(version):
            return PROCESS_BYTES  # only its worker; the placer says whether it has room
        if measured := self._measured_bytes.get(model_key(version.name, version.version)):
            return max(measured, version.bytes)  # weights may be mapped, or on a GPU
        if kind.is_shared:
            return version.bytes + SESSION_BYTES
        if kind.needs_torch or kind.packages:
            return version.bytes + TORCH_PROCESS_BYTES
        return version.bytes + PROCESS_BYTES * (1 if kind.is_concurrent else self._settings().model_processes)

    def _needs_successor(self, model: str) -> bool:
        is_unfit = bool(self.throttled_because) or model in self._failing or model in self._outdated
        return is_unfit and model in self.taken

    def _is_in_rollout(self, model: str) -> bool:
        part = self._rollouts.parts.get(model)
        return part is not None and part.keeps_previous and part.why_held != UNASKED

    def list_announced(self) -> list[bytes]:
        """Return the ``handover_key`` of each copy that answers no other site now, so that another takes its place.

        While adapters follow demand, ``own_refusals`` are announced too.
        """
        models = (model for model in self.taken if model in self.offered and self._needs_successor(model))
        keys = [handover_key(model_key(model, self.offered[model].version.version)) for model in models]
        return [*keys, *self.own_refusals] if self.marks else keys

    def has_failed_to_load(self, model: str) -> bool:
        """Whether the last load of its present version has failed here, also if the copy was given up since."""
        return model_key(model, self.offered[model].version.version) in self._failed_loads

    def _item(self, model: str) -> ModelState | None:
        return self._site_models.items.get(model_key(model, self.offered[model].version.version))

    # --- see ``Environment`` --------------------------------------------------------------------
    @property
    def is_metered(self) -> bool:
        """As this site's ``link`` says."""
        return self._swim.is_metered

    def why_excluded(self, model: str) -> str:
        """By the deployment, the model's residency, this machine, or ``atoll model unload``."""
        return self._excluded[model]

    def why_unable(self, model: str) -> str:
        """Also if it is excluded."""
        if reason := self._excluded[model] or self.throttled_because:
            return reason
        if self._swim.record.status != "alive":
            return "the site is draining"
        if model in self._failing:
            return "its replica fails its requests"
        if (len(self._sites) == 1 or self._swim.is_isolated) and not (
            self.has_files(model) or self.stage(model) == "ready"
        ):
            return "its files are not here, and no other site is in reach"
        if (item := self._item(model)) is not None:
            has_obstacle = model in self._outdated or self.stage(model) in ("paused", "blocked")
            return self._describe_obstacle(item) if has_obstacle else ""
        return self._why_forbidden(self.offered[model].version)

    def _why_forbidden(self, version: ModelVersion) -> str:
        permission = self._site_models.permission
        if version.kind.runs_library and permission.fault(version.manifest) is None:
            return permission.why_no_models(version.kind)  # only its files tell whether it needs an approval
        return permission.refusal_of_model(version)

    def _describe_obstacle(self, item: ModelState) -> str:
        """Other sites and applications read this, and the text of an error may repeat data."""
        if item.is_put_off or item.is_forbidden or item.unable:
            return item.reason
        if item.lacks_room:
            return f"its GPUs have no room (atoll status at {self._place.name} says why)"
        what = "its files cannot be fetched" if item.is_stuck else "it cannot be loaded"
        return f"{what} (atoll status at {self._place.name} says why)"

    def why_doubtful(self, model: str) -> str:
        """A request has the site try all the same."""
        if model in self.taken:
            return ""
        if model_key(model, self.offered[model].version.version) in self._failed_loads - self._covered_loads:
            return "its last load has failed"
        return "" if self.has_files(model) else self.why_no_transfers

    def why_pinned(self, model: str) -> str:
        """A rollout would lose its evidence with the copy, and a site the version that it has chosen."""
        if self._is_in_rollout(model):
            return "it takes part in a rollout"
        part = self._rollouts.parts.get(model)
        if part is not None and part.comparison not in (Comparison.NONE, Comparison.UNABLE):
            return "this site chooses its version by its own samples"
        return self._required.get(model, "")

    def required(self) -> Mapping[str, str]:
        """Those of its streams, and of ``atoll model load``."""
        return self._required

    def stage(self, model: str) -> CopyStage:
        """A copy is ready as long as any of its versions answers."""
        items = self._site_models.items
        keys = (key for key in self.offered[model].keys if key in items and key not in self._versions.candidates)
        stages = [_stage_of(items[key]) for key in keys]
        return min(stages, key=("ready", "arriving", "paused", "blocked").index, default="arriving")

    def has_files(self, model: str) -> bool:
        """A copy that was given up leaves its files until the disk is needed."""
        return self._site_models.is_complete(self.offered[model].version)

    def holders(self, model: str) -> Collection[SiteId]:
        """Others as gossip has last told."""
        holders = self.other_holders(model)
        is_counted = model in self.taken and self.is_selected(model) and not self._needs_successor(model)
        if is_counted and self.stage(model) == "ready":
            holders.add(self.me)
        return holders

    def keeps_minimum(self, model: str) -> bool:
        """By ``ranked``. A drained or hot site keeps its copy until others have the minimum."""
        if not (replicas_min := self.terms[model].replicas_min) or self.stage(model) != "ready":
            return False
        holders = self.holders(model)
        return len(holders) < replicas_min or self.me in self.ranked(model, holders)[:replicas_min]


def _stage_of(item: ModelState) -> CopyStage:
    if item.stage == "ready":
        return "ready"
    if item.is_put_off:
        return "paused"
    lacks_server = item.version.kind.needs_upstream and item.is_delayed
    lacks_gpus = item.lacks_room and not item.in_the_way
    return "blocked" if item.stage == "refused" or item.is_stuck or lacks_server or lacks_gpus else "arriving"
