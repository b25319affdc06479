"""Says what a changed deployment or residency label would do, before an admin signs it."""

from collections.abc import Iterable, Sequence

from agent.foundation.countries import folded, is_country
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.catalog.deployment_site_matching import SiteProperties, selects
from agent.logic.catalog.replica_placement import ReplicaCandidate, holders
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.residency_matching import Group, is_within, stays_within

CAUSES_MAX = 4
"""Most sites or versions that are named for one model; a fleet may have a thousand."""


class Holder(Struct):
    """A site's state for one model."""

    site: SiteId
    place: SiteProperties
    capacity: float
    is_alive: bool
    serves: bool
    """Whether any version of the model is ready there."""
    refuses: bool
    """Whether it cannot serve the deployed version, or has unloaded it."""
    is_spared: bool = False
    """See ``ReplicaCandidate``."""


def lose(
    present: tuple[Deployment, ModelVersion] | None,
    wanted: tuple[Deployment, ModelVersion],
    sites: Sequence[Holder],
    groups: Sequence[Group],
) -> list[str]:
    """Return the names of sites that have or should have the model now, but not after the change.

    Args:
        present: the current deployment and its version; None: there is none.
        wanted: the new deployment and its version.
        sites: all known ones, including dead ones.
        groups: groups of jurisdictions.
    """
    having = {holder.site for holder in sites if holder.serves or _should_have(present, holder, groups)}
    deployment, version = wanted
    if present is not None and deployment.is_active:
        # A site that is handing the model over has lost it by an earlier change, unless this one stops it at once.
        labels = deployment.jurisdictions, version.residency
        having -= {
            holder.site
            for holder in sites
            if not selects(present[0], present[1].residency, holder.place, groups)
            and all(is_within(holder.place.jurisdiction, label, groups) for label in labels)
        }
    selected = [holder for holder in sites if selects(deployment, version.residency, holder.place, groups)]
    kept = {holder.site for holder in selected}
    if deployment.replicas and not deployment.replicas_max and len(having & kept) > deployment.replicas:
        candidates = [
            ReplicaCandidate(holder.site, holder.place.tier, holder.capacity, holder.is_spared) for holder in selected
        ]
        kept = set(holders(deployment.model, deployment.replicas, candidates))
    return sorted(holder.place.name for holder in sites if holder.site in having - kept)


def list_label_conflicts(
    deployment: Deployment, version: ModelVersion, sites: Sequence[Holder], groups: Sequence[Group]
) -> list[str]:
    """Say which names in the labels match nothing, or else which of the named sites the residency excludes."""
    known = {*(group.name for group in groups), *(folded(holder.place.jurisdiction) for holder in sites)}
    undefined = [
        f"{name} is neither a country nor a group of this cluster (atoll trust group defines one)"
        for name in dict.fromkeys((*version.residency, *deployment.jurisdictions))
        if known.isdisjoint((name, folded(name))) and not is_country(folded(name))
    ]
    excluded = [
        f"{place.name} is in {place.jurisdiction}, outside the residency {', '.join(version.residency)}"
        for place in (holder.place for holder in sites)
        if place.name in deployment.sites and not is_within(place.jurisdiction, version.residency, groups)
    ]
    return (undefined or sorted(excluded))[:CAUSES_MAX]


def warn_of_shared_files(
    given: Iterable[ModelVersion], versions: Iterable[ModelVersion], groups: Sequence[Group]
) -> list[str]:
    """Return ``list_shared_files`` of each given version, without comparing each with all."""
    users: dict[bytes, dict[tuple[str, ...], list[ModelVersion]]] = {}
    for version in versions:
        for digest in () if version.is_retired else version.blobs:
            users.setdefault(digest, {}).setdefault(version.residency, []).append(version)
    warnings = []
    for version in given:
        alike = (same[:CAUSES_MAX] for digest in version.blobs for same in users.get(digest, {}).values())
        others = {(other.name, other.version): other for same in alike for other in same}
        warnings += list_shared_files(version, others.values(), groups)
    return list(dict.fromkeys(warnings))


def list_shared_files(version: ModelVersion, others: Iterable[ModelVersion], groups: Sequence[Group]) -> list[str]:
    """Warn of each version that shares a file with ``version`` under another label.

    A file is stored once, wherever any of its versions allows it, so the narrower label does not hold for it.
    """
    warnings = []
    for other in others:
        if version.is_retired or other.is_retired or set(version.blobs).isdisjoint(other.blobs):
            continue
        for narrow, wide in ((version, other), (other, version)):
            if not stays_within(wide.residency, narrow.residency, groups):
                named = f"{wide.name}:{wide.version}"
                warnings.append(
                    f"{narrow.name}:{narrow.version} may be stored only in {', '.join(narrow.residency)}, but shares a"
                    f" file with {named}, which may be stored {_describe_label(wide.residency)}; give {named} the"
                    " same residency, or retire it"
                )
    return warnings[:CAUSES_MAX]


def _describe_label(residency: Sequence[str]) -> str:
    return f"in {', '.join(residency)}" if residency else "anywhere"


def _should_have(present: tuple[Deployment, ModelVersion] | None, one: Holder, groups: Sequence[Group]) -> bool:
    """Whether a site should have the model, but is offline or still loading it."""
    if present is None or one.refuses or present[0].replicas:
        return False
    return selects(present[0], present[1].residency, one.place, groups)
