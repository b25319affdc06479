"""Warns of deployments that name sites or regions which the cluster lacks."""

from collections.abc import Iterable, Sequence

from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import abridged
from agent.cli.shared.reporting import note
from agent.cli.shared.site_queries import list_members
from agent.logic.catalog.deployment_site_matching import list_unknown_places
from agent.wire.catalog_documents import Body, Deployment


def warn_of_unknown_places(client: AdminClient, bodies: Iterable[Body]) -> None:
    """A misspelt name would go unnoticed, because the former sites keep the model until the new ones answer."""
    placed = [
        body for body in bodies if isinstance(body, Deployment) and body.is_active and (body.sites or body.regions)
    ]
    members = list_members(client) if placed else []
    sites = {name for member in members for name in (member.name, *member.aliases)}
    regions = {member.region for member in members}
    for deployment in placed:
        if unknown := list_unknown_places(deployment, sites, regions):
            note(f"atoll: {describe_unknown_places(deployment.model, unknown)}")


def describe_unknown_places(model: str, places: Sequence[str]) -> str:
    """``places``: as from ``list_unknown_places``."""
    return f"deployment.{model}: no {abridged(places, NAMES_SHOWN_MAX)} is known; it gets the model once it joins"
