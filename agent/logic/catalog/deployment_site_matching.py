"""Decides from the catalog which model versions a site must serve.

There is no coordinator: each site evaluates the same deployments. A site outside a model's residency label
never holds it, whatever a deployment says (fail-closed: an unknown model or label means no).
"""

from collections.abc import Callable, Collection, Container, Iterable, Sequence
from dataclasses import replace
from typing import Protocol

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.catalog.replica_placement import ReplicaCandidate, holders
from agent.logic.identity.claims import Claims
from agent.wire.capability_levels import OWN_LEVEL
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.documents.kinds import capability_for_version
from agent.wire.engines import ENGINES
from agent.wire.gateway_control_messages import model_key
from agent.wire.model_inventory import handover_key
from agent.wire.model_kinds import FOLDER_KINDS
from agent.wire.residency_matching import Group, is_within

LACKS_PACKAGES = "this site lacks the packages"
SEARCHED_MAX = 32
"""A shorter list is searched as quickly as a set."""
SETS_MAX = 128
"""Long lists whose sets are cached; the longest takes 0.5 MB."""
_SETS: dict[int, tuple[tuple[str, ...], frozenset[str]]] = {}


class SiteProperties(Struct):
    """The properties of a site that deployments select by; all but the name are from its certificate."""

    name: str
    region: str
    tier: str
    jurisdiction: str
    aliases: tuple[str, ...] = ()

    def is_among(self, sites: tuple[str, ...]) -> bool:
        """As ``Claims.is_among``."""
        names = as_set(sites)
        return not names or self.name in names or any(alias in names for alias in self.aliases)


def place_of(claims: Claims) -> SiteProperties:
    """Return a site's place from its certificate."""
    return SiteProperties(claims.name, claims.region, claims.tier, claims.jurisdiction, claims.aliases)


class SiteResources(Struct):
    """This machine's resources for models."""

    accelerators: int = 0
    memory_bytes: int = 0
    power_free_w: float | None = None
    """Unused power of its supply, smoothed (``hardware/free_power.py``); None = unknown."""
    upstreams: frozenset[str] = frozenset()
    """Names of the model servers that the operator has set."""
    engines: frozenset[str] = frozenset()
    """Names of the engines that are installed."""
    missing_packages: tuple[tuple[str, str], ...] = ()
    """Those of ``MODEL_PACKAGES`` that are not installed, each with how to install it here."""

    def has_gpus_for(self, version: ModelVersion) -> bool:
        """Whether an engine would keep a version's weights on GPUs here, and none in the host's memory."""
        return self.accelerators > 0 and version.kind.engine in FOLDER_KINDS

    engines_without_adapters: frozenset[str] = frozenset()
    """Those of ``engines`` for which the operator has switched adapters off."""


class PlacementCandidate(Struct):
    """A site that could hold a replica."""

    site: SiteId
    place: SiteProperties
    capacity: float
    is_taking: bool
    """Alive and not draining."""
    refuses: frozenset[bytes] = frozenset()
    """Keys of models that it cannot serve, so that other sites replace it."""
    is_spared: bool = False
    """See ``ReplicaCandidate``."""
    level: int = OWN_LEVEL
    """Of its release. It cannot refuse a version whose document is withheld from it, so it must not be chosen."""

    def declines(self, key: bytes) -> bool:
        """Whether another site has to serve a version in its place."""
        return bool(self.refuses) and (key in self.refuses or handover_key(key) in self.refuses)


def list_unknown_places(deployment: Deployment, sites: Container[str], regions: Container[str]) -> list[str]:
    """Return what a deployment names and the cluster lacks, as texts like ``site olso``."""
    unknown = [f"site {site}" for site in deployment.sites if site not in sites]
    return unknown + [f"region {region}" for region in deployment.regions if region not in regions]


class Placement(Struct):
    """What a deployment means for this site."""

    deployment: Deployment
    model: ModelVersion | None
    """The version to serve; None: not here, see ``reason``."""
    reason: str
    """Why it is not served; empty if it is."""
    holders: tuple[SiteId, ...] = ()
    """The sites chosen for its replicas, best first; empty if all matching sites serve it."""
    unable: str = ""
    """Why this site cannot serve it; then another site is chosen."""
    lacks_hardware: bool = False
    """The model would run here, but the deployment asks for more than this machine has."""


Rivals = Callable[[Deployment, ModelVersion], Sequence[PlacementCandidate]]
"""Gives the other sites, or at least those that rank highest for a deployment's replicas."""
Copies = Callable[[str], tuple[SiteId, ...]]
"""Gives the sites that have taken a model which follows demand."""


class ModelCatalog(Protocol):
    """The part of the catalog that placement needs."""

    def model(self, name: str, version: str) -> ModelVersion | None:
        """Return the model version, if its document is known."""
        ...

    def of_kind(self, kind: type[Deployment]) -> list[Deployment]:
        """Return all deployments, by model name."""
        ...


def placements(
    catalog: ModelCatalog,
    me: PlacementCandidate,
    rivals: Rivals = lambda *_: (),
    abilities: SiteResources = SiteResources(),  # noqa: B008 - immutable
    groups: Sequence[Group] = (),
    *,
    name: str | None = None,
    copies: Copies = lambda _: (),
) -> list[Placement]:
    """Evaluate all deployments for this site, by model name; with a ``name``, only that model's."""
    deployments = [deployment for deployment in catalog.of_kind(Deployment) if name is None or deployment.model == name]
    return [_evaluate(deployment, catalog, me, rivals, copies, abilities, groups) for deployment in deployments]


def unable(placed: Sequence[Placement]) -> dict[bytes, str]:
    """Return the models that this site should but cannot serve, with the reason."""
    return {
        model_key(placement.model.name, placement.model.version): placement.unable
        for placement in placed
        if placement.model is not None and placement.unable
    }


def selects(deployment: Deployment, residency: tuple[str, ...], place: SiteProperties, groups: Sequence[Group]) -> bool:
    """Whether a deployment of a model with this label selects a site.

    Only properties that all sites know count; resources are ignored.
    """
    return not _why_not_selected(deployment, place, groups) and is_within(place.jurisdiction, residency, groups)


def as_set(names: tuple[str, ...]) -> Collection[str]:
    """Return a document's list of sites in a form that is quick to search, as that is done for each member."""
    if len(names) < SEARCHED_MAX:
        return names
    # By identity: hashing the list would take as long as searching it. The cache keeps it alive, so its id stays its
    # own.
    if (known := _SETS.get(id(names))) is None:
        if len(_SETS) >= SETS_MAX:
            del _SETS[next(iter(_SETS))]
        known = _SETS[id(names)] = names, frozenset(names)
    return known[1]


def why_not_here(
    deployment: Deployment,
    model: ModelVersion,
    place: SiteProperties,
    abilities: SiteResources,
    groups: Sequence[Group],
) -> str:
    """Return why this site may not have a copy; empty if it may."""
    return (
        _why_not_selected(deployment, place, groups)
        or why_outside(model, place.jurisdiction, groups)
        or _lacking(deployment, model, abilities)
    )


def _evaluate(
    deployment: Deployment,
    catalog: ModelCatalog,
    me: PlacementCandidate,
    rivals: Rivals,
    copies: Copies,
    abilities: SiteResources,
    groups: Sequence[Group],
) -> Placement:
    model = catalog.model(deployment.model, deployment.version)
    if model is not None and model.kind.is_adapter:
        deployment = deployment.without_replicas()
    holding = copies(deployment.model) if deployment.replicas_max else ()
    reason = _why_not_selected(deployment, me.place, groups)
    if model is None:
        reason = reason or f"version {deployment.version} of {deployment.model} is not in the catalog"
        return Placement(deployment, None, reason)
    if reason := reason or why_outside(model, me.place.jurisdiction, groups):
        return Placement(deployment, None, reason, tuple(site for site in holding if site != me.site))

    lacking = _lacking(deployment, model, abilities)
    if not deployment.replicas:
        missing = "" if _lacking_hardware(deployment, abilities) else lacking_packages(model, abilities)
        refused = Placement(deployment, model, "", (), missing)  # reported, since others cannot know what is installed
        found = refused if missing else Placement(deployment, None if lacking else model, lacking)
    elif not deployment.replicas_max:
        found = _place_replicas(deployment, model, me, rivals(deployment, model), lacking, groups)
    elif me.site in holding:
        found = Placement(deployment, model, "", holding, lacking)
    else:
        found = Placement(deployment, None, lacking or "it is autoscaled, and this site has not taken it", holding)
    if lacking and lacking == _lacking_hardware(deployment, abilities):
        return replace(found, lacks_hardware=True)
    return found


def _place_replicas(
    deployment: Deployment,
    model: ModelVersion,
    me: PlacementCandidate,
    others: Sequence[PlacementCandidate],
    lacking: str,
    groups: Sequence[Group],
) -> Placement:
    chosen = tuple(chosen_among(deployment, model, (replace(me, refuses=frozenset()), *others), groups))
    if me.site in chosen:
        return Placement(deployment, model, "", chosen, lacking)
    names = {other.site: other.place.name for other in others}
    names_text = ", ".join(names[site] for site in chosen) or "nobody: no site can take it"
    reason = f"its {deployment.replicas} replicas are at {names_text}"
    return Placement(deployment, None, reason, chosen, lacking)


def why_outside(model: ModelVersion, jurisdiction: str, groups: Sequence[Group]) -> str:
    """Return why a version's residency excludes a site in this jurisdiction; empty if it does not."""
    if is_within(jurisdiction, model.residency, groups):
        return ""
    return f"its residency is {', '.join(model.residency)}; this site is in {jurisdiction}"


def chosen_among(
    deployment: Deployment, model: ModelVersion, sites: Iterable[PlacementCandidate], groups: Sequence[Group]
) -> list[SiteId]:
    """Choose the sites for the replicas. A chosen site that lacks resources reports a refusal and is skipped."""
    key, needs = model_key(model.name, model.version), capability_for_version(model)
    candidates = [
        ReplicaCandidate(site.site, site.place.tier, site.capacity, site.is_spared)
        for site in sites
        if site.is_taking and site.level >= needs and not site.declines(key)
        if selects(deployment, model.residency, site.place, groups)
    ]
    return holders(deployment.model, deployment.replicas, candidates)


def _lacking(deployment: Deployment, model: ModelVersion, abilities: SiteResources) -> str:
    """Return which required resource this machine lacks; empty if none."""
    return lacking_software(model, abilities) or _lacking_hardware(deployment, abilities)


def lacking_software(model: ModelVersion, abilities: SiteResources) -> str:
    """Return which server or package the model needs and this site lacks; empty if none."""
    if model.kind.needs_upstream and model.upstream_name not in abilities.upstreams:
        return f"this site has no [upstreams.{model.upstream_name}]"
    if model.kind.engine and model.kind.engine not in abilities.engines:
        return describe_lacking_engine(model.kind.engine)
    return lacking_packages(model, abilities)


def describe_lacking_engine(engine: str) -> str:
    """Return the reason of a site that does not have this engine."""
    return f"it has no {ENGINES[engine].label}, and forwards requests"


def lacking_packages(model: ModelVersion, abilities: SiteResources) -> str:
    """Return which packages the model needs and this site lacks, and how to get them; empty if none."""
    needed = model.packages
    if not (missing := {name: advice for name, advice in abilities.missing_packages if name in needed}):
        return ""
    return "; ".join(dict.fromkeys((f"{LACKS_PACKAGES} {', '.join(missing)}", *missing.values())))


def _lacking_hardware(deployment: Deployment, abilities: SiteResources) -> str:
    if deployment.accelerator and not abilities.accelerators:
        return f"it asks for a {deployment.accelerator}, and this site has none"
    if deployment.memory_bytes_min > abilities.memory_bytes:
        wanted, there = deployment.memory_bytes_min >> 20, abilities.memory_bytes >> 20
        return f"it asks for {wanted} MiB of memory, and this site has {there}"
    if deployment.power_free_w_min:
        asked = f"it asks for {deployment.power_free_w_min:g} W of free power"
        if abilities.power_free_w is None:
            return f"{asked}, and this site does not know how much it has ([hardware] power_supply_w)"
        if abilities.power_free_w < deployment.power_free_w_min:
            return f"{asked}, and this site has {abilities.power_free_w:.0f}"
    return ""


def _why_not_selected(deployment: Deployment, place: SiteProperties, groups: Sequence[Group]) -> str:
    """Return why the deployment does not select a site; empty if it does."""
    if not deployment.is_active:
        return "the deployment was withdrawn"
    if not place.is_among(deployment.sites):
        return f"{place.name} is not among its sites"
    for names, mine, what in ((deployment.tiers, place.tier, "tiers"), (deployment.regions, place.region, "regions")):
        if names and mine not in names:
            return f"{mine} is not among its {what}"
    if not is_within(place.jurisdiction, deployment.jurisdictions, groups):
        return f"{place.jurisdiction} is not among its jurisdictions"
    return ""
