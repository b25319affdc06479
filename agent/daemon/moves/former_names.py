"""Finds the documents that select a site by name, so that a rename takes nothing from the site."""

from collections.abc import Sequence

from agent.logic.identity.claims import Claims
from agent.logic.site.site import Site
from agent.wire.catalog_documents import Deployment, FleetSettings, Job, Release


def users_of(site: Site, name: str, orphans: Sequence[FleetSettings] = ()) -> list[str]:
    """Return the documents that select a site by this name."""
    of_kind = site.catalog.of_kind
    lists = (
        *(
            (f"deployment.{deployment.model}", deployment.sites)
            for deployment in of_kind(Deployment)
            if deployment.is_active
        ),
        *((f"settings.{body.name}", body.sites) for body in (*of_kind(FleetSettings), *orphans) if body.is_active),
        *((f"the upgrade to {release.version}", release.sites) for release in of_kind(Release)),
        *((f"job {job.id}", job.deploy_sites) for job in of_kind(Job) if not job.is_cancelled),
        *((f"model {version.name}", sites) for version, sites in site.versions.published()),
    )
    return sorted({title for title, sites in lists if name in sites})


def name_obstacles(site: Site, after: Claims) -> list[str]:
    """Return a sentence for each name that this site would lose, although documents have begun to use it."""
    return [
        f"its name {name} came into use after the order ({', '.join(users)}): give the order again"
        for name in site.identity.claims.names
        if name not in after.names and (users := users_of(site, name))
    ]
