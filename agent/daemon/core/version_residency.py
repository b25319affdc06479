"""Finds the model versions that a site may not take to another jurisdiction."""

from agent.logic.site.site import Site
from agent.wire.catalog_documents import ModelVersion
from agent.wire.residency_matching import is_within


def forbidden_versions(site: Site, place: str) -> dict[str, ModelVersion]:
    """Return the model versions that may not be in ``place``, by ``name:version``."""
    return {
        f"{version.name}:{version.version}": version
        for version in list_versions(site)
        if not is_within(place, version.residency, site.trust.groups)
    }


def list_versions(site: Site) -> list[ModelVersion]:
    """Return all versions of which the site may have files."""
    trained = (version for version, _ in site.versions.published())
    return [*site.site_blobs.rollouts.own.versions(), *trained, *site.catalog.of_kind(ModelVersion)]
