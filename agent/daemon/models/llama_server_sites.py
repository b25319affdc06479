"""Finds the sites that cannot serve GGUF files because they have no llama-server.

A site's record says once, for all models, whether it has llama-server. Sites of older releases say nothing, which means
that they have none.
"""

from agent.catalog.deployment_site_matching import SiteProperties, place_of, selects
from agent.site.site import Site
from agent.wire.catalog_documents import Deployment, Key, ModelVersion
from agent.wire.membership_records import Feature


def without_llama_server(site: Site) -> list[SiteProperties]:
    """Return the members that have no llama-server, this site too."""
    found = [] if site.versions.abilities.has_llama_server else [place_of(site.identity.claims)]
    for member in site.swim.members().values():
        is_lacking = member.state != "left" and not member.record.features & Feature.LLAMA_SERVER
        if is_lacking and (identity := site.identities.get(member.site)) is not None:
            found.append(place_of(identity.claims))
    return found


def passed_over(site: Site, version: ModelVersion) -> set[str]:
    """Return the names of the sites that the version is deployed to, but that lack llama-server to serve it."""
    entry = site.catalog.get(Key("deployment", version.name))
    deployment = entry.body if entry is not None and version.kind.needs_llama_server else None
    if not isinstance(deployment, Deployment) or deployment.version != version.version:
        return set()
    groups = site.identities.groups
    lacking = without_llama_server(site)
    return {one.name for one in lacking if selects(deployment, version.residency, one, groups)}
