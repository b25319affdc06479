"""Names the sites that ``apply`` and ``diff`` know nothing about, because the answering site does not hear them."""

from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.reporting import note
from agent.wire.catalog_documents import Deployment

HEARD = ("alive", "draining")


def warn_of_unheard_login_sites(client: AdminClient) -> None:
    """An earlier run may have changed the catalog at another site of the login."""
    if not (others := client.list_other_sites()):
        return
    members = (member for member in _list_absent(client) if bytes.fromhex(member["site"]) in others)
    if names := [clean(member["name"]) for member in members]:
        note(
            f"atoll: WARNING: {client.this_site} does not hear {abridged(names, NAMES_SHOWN_MAX)}, so it may lack"
            " changes that were made there; run this again when they hear each other"
        )


def list_absent_sites(client: AdminClient, deployment: Deployment) -> list[str]:
    """Return the absent sites that should serve a deployment. With replicas, others take their place."""
    if deployment.replicas:
        return []
    selectors = (("region", deployment.regions), ("tier", deployment.tiers))
    return [
        clean(member["name"])
        for member in _list_absent(client)
        if not deployment.sites or {member["name"], *member.get("aliases", ())}.intersection(deployment.sites)
        if all(not wanted or member[key] in wanted for key, wanted in selectors)
    ]


def _list_absent(client: AdminClient) -> list[Json]:
    return [member for member in client.get("/1/members")["members"] if member["status"] not in HEARD]
