"""Finds the deployments that name sites or regions which the cluster lacks."""

from collections.abc import Iterator

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.core.site_names import NAMED_MAX
from agent.logic.catalog.deployment_site_matching import list_unknown_places
from agent.wire.catalog_documents import Deployment


def find_unknown_places(core: Core) -> dict[str, list[str]]:
    """Return texts like ``site olso`` by model. A member that is down is known."""
    site = core.site
    placed = [found for found in site.catalog.of_kind(Deployment) if found.is_active and (found.sites or found.regions)]
    if not placed:
        return {}
    identities = site.identity, *map(site.identities.get, site.swim.members()), *(away for away, _ in core.away())
    members = [identity.claims for identity in identities if identity is not None]
    sites = {name for member in members for name in (member.name, *member.aliases)}
    regions = {member.region for member in members}
    unknown = {deployment.model: list_unknown_places(deployment, sites, regions) for deployment in placed}
    return {model: places for model, places in unknown.items() if places}


def check_places(core: Core) -> Iterator[Finding]:
    """Raise no alert, because a deployment may be written before its sites join."""
    for model, places in sorted(find_unknown_places(core).items()):
        yield Finding(
            "placement",
            "advice",
            f"deployment.{model}: no {', '.join(places[:NAMED_MAX])} is known",
            f"it gets the model once it joins; otherwise correct the name in atoll get deployment {model}",
            readers=Audience.DOCTOR,
        )
