"""Finds the sites whose records show that they cannot serve a kind of model.

A site's record says once, for all models, which engines it has. Sites of older releases say nothing, which means
that they have none.
"""

from agent.logic.catalog.deployment_site_matching import SiteProperties, describe_lacking_engine, place_of, selects
from agent.logic.site.site import Site
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Deployment, Key, ModelVersion
from agent.wire.engines import ENGINES
from agent.wire.membership_records import SiteRecord
from agent.wire.model_kinds import ModelKind


def why_unfit(kind: ModelKind) -> str:
    """Return what the ``unfit_sites`` lack; empty if the kind has no such sites."""
    if kind.packages:
        return "its release runs no pipelines of transformers, and it forwards requests"
    if kind.runs_library:
        return "its release runs no libraries for tables, and it forwards requests"
    if kind.is_adapter:
        return "its release serves no adapters, and it forwards requests"
    return describe_lacking_engine(kind.engine) if kind.engine else ""


def unfit_sites(site: Site, kind: ModelKind) -> list[SiteProperties]:
    """Return the members that cannot serve a kind for which ``why_unfit`` has a reason, this site too."""
    found = [] if _is_fit(site.swim.record, kind) else [place_of(site.identity.claims)]
    for member in site.swim.members().values():
        is_lacking = member.state != "left" and not _is_fit(member.record, kind)
        if is_lacking and (identity := site.identities.get(member.site)) is not None:
            found.append(place_of(identity.claims))
    return found


def _is_fit(record: SiteRecord, kind: ModelKind) -> bool:
    if kind.packages:
        return supports(record, Capability.TRANSFORMERS)
    if kind.runs_library:
        return supports(record, Capability.TABLE_LIBRARIES)
    if kind.is_adapter:
        return supports(record, Capability.ENGINES)
    return bool(record.features & ENGINES[kind.engine].feature)


def name_sites_with_small_files(site: Site) -> set[str]:
    """Return the members whose release has the limits ``OLDER_BLOB_BYTES_MAX`` and ``OLDER_MODEL_FILES_MAX``."""
    older = (member for member in site.swim.members().values() if not supports(member.record, Capability.STREAMS_BLOBS))
    return {identity.claims.name for member in older if (identity := site.identities.get(member.site)) is not None}


def passed_over(site: Site, version: ModelVersion) -> set[str]:
    """Return the names of the sites that the version is deployed to, but that are unfit for it."""
    entry = site.catalog.get(Key("deployment", version.name))
    deployment = entry.body if entry is not None and why_unfit(version.kind) else None
    if not isinstance(deployment, Deployment) or deployment.version != version.version:
        return set()
    groups = site.identities.groups
    lacking = unfit_sites(site, version.kind)
    return {properties.name for properties in lacking if selects(deployment, version.residency, properties, groups)}
