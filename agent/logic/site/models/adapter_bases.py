"""Ties adapters to their base model: a site serves an adapter only while it serves some version of that model.

An adapter never brings its base model to a site. It does bring the one version that it was trained for, and keeps it
there when the model moves on.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.deployment_site_matching import (
    PlacementCandidate,
    SiteResources,
    lacking_software,
    selects,
    why_outside,
)
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.swim import Swim
from agent.logic.site.model_load_overrides import ModelOverrides
from agent.logic.site.models.lifecycle import REASON_CHARS_MAX, SiteModels
from agent.logic.site.models.member_index import MemberIndex
from agent.wire.capability_levels import Capability
from agent.wire.catalog_documents import Deployment, Key, ModelVersion
from agent.wire.engines import ENGINES
from agent.wire.gateway_control_messages import base_key, model_key
from agent.wire.residency_matching import Group


class DeployedAdapter(Struct):
    """An adapter that is to answer wherever its deployment and its base model meet."""

    deployment: Deployment
    """For a job's version, the job's sites."""
    version: ModelVersion

    @property
    def keys(self) -> set[bytes]:
        """The keys of the versions that sites answer with; two during a rollout."""
        rollout = self.deployment.rollout
        numbers = {self.version.version, self.deployment.version, *((rollout.previous,) if rollout else ())}
        return {model_key(self.version.name, number) for number in numbers if number}

    def allows(self, site: PlacementCandidate, groups: Sequence[Group]) -> bool:
        """Whether a site serves it as soon as it has the base model, as far as others can tell."""
        is_selected = selects(self.deployment, self.version.residency, site.place, groups)
        is_refused = model_key(self.version.name, self.version.version) in site.refuses
        return is_selected and site.level >= Capability.ENGINES and not is_refused


class AdapterBases:
    """Knows which models this site and the others serve, and what follows for their adapters."""

    def __init__(
        self,
        jurisdiction: str,
        catalog: Catalog,
        site_models: SiteModels,
        swim: Swim,
        overrides: ModelOverrides,
        identities: KnownIdentities,
        index: MemberIndex,
        abilities: Callable[[], SiteResources],
    ) -> None:
        self._jurisdiction = jurisdiction
        self._catalog = catalog
        self._site_models = site_models
        self._swim = swim
        self._overrides = overrides
        self._identities = identities
        self._index = index
        self._abilities = abilities
        self._own: dict[str, set[str]] | None = None
        """The versions that this site serves for their own sake, by model; None until that is first decided."""
        self._failures: dict[bytes, str] = {}
        """What ``_why_failed`` said of each base version when the adapters were last decided."""
        self._waiting: set[bytes] = set()
        """Those of them that were waiting for the adapters of another version then."""
        self._hosts: dict[str, tuple[SiteId, ...]] = {}
        self._hosts_basis: object = None
        self.unable: Mapping[bytes, str] = {}
        """Why this site refuses some adapters although it serves their base model, by key."""

    @property
    def is_decided(self) -> bool:
        """Whether ``is_here`` is known yet."""
        return self._own is not None

    @property
    def models_here(self) -> set[str]:
        """The names for which ``is_here`` holds."""
        return set(self._own or ())

    def set_own(self, versions: Iterable[ModelVersion]) -> None:
        """Take the versions that this site serves, without those that only adapters need."""
        self._own = {}
        for version in versions:
            if not version.kind.is_adapter:
                self._own.setdefault(version.name, set()).add(version.version)

    def is_here(self, model: str) -> bool:
        """Whether this site serves a model that is no adapter."""
        return self._own is not None and model in self._own

    def why_elsewhere(self, version: ModelVersion) -> str:
        """Return why requests for an adapter are forwarded; empty if its base model is here, or it is no adapter."""
        if not version.kind.is_adapter or self.is_here(version.base_name):
            return ""
        return f"this site does not serve its base model {version.base_name}, and forwards requests"

    def without_baseless(self, versions: Iterable[ModelVersion]) -> list[ModelVersion]:
        """Leave out the adapters whose base model is not here."""
        return [version for version in versions if not version.kind.is_adapter or self.is_here(version.base_name)]

    def add_bases(self, versions: Sequence[ModelVersion], tried: Iterable[ModelVersion]) -> list[ModelVersion]:
        """Return the versions with the base versions of the adapters among them, and set ``unable``.

        The bases come first, and the deployed ones last among them: where two versions of a model do not fit together,
        the adapters that have not moved on keep theirs, and the others answer with their former versions.

        Args:
            versions: all that this site is to serve.
            tried: the new versions of rollouts. A base that has failed stays for them, so that it is not tried again.
        """
        adapters = self.without_baseless(version for version in versions if version.kind.is_adapter)
        wanted = {adapter.base: adapter for adapter in adapters}
        for adapter in self.without_baseless(version for version in tried if version.kind.is_adapter):
            if self._why_failed(base_key(adapter)):
                wanted.setdefault(adapter.base, adapter)
        bases = {
            base_key(adapter): base
            for adapter in wanted.values()
            if (base := self.find_base(adapter)) is not None and not self._why_unfit(base)
        }
        self._failures = {key: self._why_failed(key) for key in bases}
        self._waiting = set(filter(self._is_waiting, bases))
        reasons = {name: self.why_unable(adapter) for name, adapter in wanted.items()}
        self.unable = self._list_stranded(adapters) | {
            model_key(a.name, a.version): reasons[a.base] for a in adapters if reasons[a.base]
        }
        others = (v for v in versions if not v.kind.is_adapter and model_key(v.name, v.version) not in bases)
        return [*sorted(bases.values(), key=self.is_deployed), *others, *adapters]

    def _list_stranded(self, adapters: Sequence[ModelVersion]) -> dict[bytes, str]:
        """Refuse the adapters that have no other version while their base waits, or requests would wait in vain."""
        versions = Counter(adapter.name for adapter in adapters)
        return {
            model_key(adapter.name, adapter.version): self.why_waiting(adapter)
            for adapter in adapters
            if versions[adapter.name] == 1 and base_key(adapter) in self._waiting
        }

    def why_waiting(self, version: ModelVersion) -> str:
        """Return why an adapter is not loaded, if that is because of the adapters of another version of its base."""
        if not (version.kind.is_adapter and self._is_waiting(base_key(version))):
            return ""
        return f"its base {version.base} waits for the GPUs, until all adapters of the former version have moved on"

    def _is_waiting(self, key: bytes) -> bool:
        state = self._site_models.items.get(key)
        return state is not None and state.awaits_pushes

    def is_outdated(self) -> bool:
        """Whether a base version has failed, recovered, or begun or ceased to wait since ``add_bases``."""
        if self._waiting != set(filter(self._is_waiting, self._failures)):
            return True
        return any(self._why_failed(key) != reason for key, reason in self._failures.items())

    def find_base(self, adapter: ModelVersion) -> ModelVersion | None:
        """Return the document of an adapter's base version."""
        name, _, version = adapter.base.partition(":")
        return self._catalog.model(name, version)

    def why_unable(self, adapter: ModelVersion) -> str:
        """Return why this site could not serve an adapter even with the base model; empty if it could."""
        base = self.find_base(adapter)
        why = "is not in the catalog" if base is None else self._why_unfit(base) or self._why_failed(base_key(adapter))
        return why and f"its base {adapter.base} {why}"[:REASON_CHARS_MAX]

    def _why_unfit(self, base: ModelVersion) -> str:
        engine, abilities = ENGINES.get(base.kind.engine), self._abilities()
        if engine is None or not engine.takes_adapters:
            return "is not served by an engine that takes adapters"
        if why := why_outside(base, self._jurisdiction, self._identities.groups) or lacking_software(base, abilities):
            return f"cannot be served here: {why}"
        if engine.name in abilities.engines_without_adapters:
            return f"takes no adapters here: [engines.{engine.name}] has adapters = 0"
        if self._overrides.is_unloaded(base.name, base.version):
            return f"was {self._overrides.get(base.name, base.version)}"
        if base.is_retired and base.version not in (self._own or {}).get(base.name, ()):
            return "was removed; push the adapter again for a current version"
        return ""

    def _why_failed(self, key: bytes) -> str:
        state = self._site_models.items.get(key)
        if state is not None and state.stage == "refused":
            return f"is refused here: {state.reason}"
        if state is not None and (state.is_parked or state.lacks_room) and not self.is_deployed(state.version):
            return "has no room on the GPUs beside the deployed version"  # which no switch would give it
        is_stuck = state is not None and state.is_stuck and state.stage != "ready"
        return "cannot be fetched" if is_stuck else ""

    def is_deployed(self, version: ModelVersion) -> bool:
        """Whether its model's deployment names this version, or there is none."""
        entry = self._catalog.get(Key("deployment", version.name))
        return entry is None or not isinstance(entry.body, Deployment) or entry.body.version == version.version

    def list_hosts(self, model: str) -> tuple[SiteId, ...]:
        """Return the members that have some version of a model ready, or had it when they were last heard of."""
        if (basis := (self._index.holder_changes, self._catalog.digest8)) != self._hosts_basis:
            self._hosts_basis = basis
            self._hosts = {}
        if model not in self._hosts:
            versions = self._catalog.of_kind(ModelVersion)
            keys = {model_key(model, version.version) for version in versions if version.name == model}
            members = self._swim.members().values()
            self._hosts[model] = tuple(member.site for member in members if not member.ready.isdisjoint(keys))
        return self._hosts[model]
