"""Warns of deployments that name sites or regions which the cluster lacks."""

from collections.abc import Iterable

from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import abridged
from agent.cli.shared.reporting import note
from agent.wire.catalog_documents import Body, Deployment


def warn_of_unknown_places(client: AdminClient, bodies: Iterable[Body]) -> None:
    """A misspelt name would go unnoticed, because the former sites keep the model until the new ones answer."""
    placed = [
        body for body in bodies if isinstance(body, Deployment) and body.is_active and (body.sites or body.regions)
    ]
    members = client.get("/1/members")["members"] if placed else []
    sites = {name for member in members for name in (member["name"], *member.get("aliases", ()))}
    regions = {member["region"] for member in members}
    for deployment in placed:
        unknown = [f"site {site}" for site in deployment.sites if site not in sites]
        unknown += [f"region {region}" for region in deployment.regions if region not in regions]
        if unknown:
            names = abridged(unknown, NAMES_SHOWN_MAX)
            note(f"atoll: deployment.{deployment.model}: no {names} is known; it gets the model once it joins")
