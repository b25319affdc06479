"""What ``apply`` and ``diff`` do about the sites that the answering site does not hear."""

from collections.abc import Iterable

from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX
from agent.cli.shared.caller import Caller
from agent.cli.shared.catalog_document_submission import check_can_publish
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.reporting import note
from agent.cli.shared.site_queries import list_members
from agent.logic.catalog.rollout import at_once
from agent.logic.identity.publisher_scope import place_beyond
from agent.logic.identity.publishers import may_use_model
from agent.wire.answers.catalog import NextStamp
from agent.wire.answers.members import MemberRow
from agent.wire.answers.rollouts import RolloutList
from agent.wire.catalog_documents import Body, Deployment

HEARD = ("alive", "draining")


def warn_of_unheard_login_sites(client: AdminClient) -> bool:
    """An earlier run may have changed the catalog at another site of the login; returns whether one is not heard."""
    if not (others := client.list_other_sites()):
        return False
    members = (member for member in _list_absent(list_members(client)) if bytes.fromhex(member.site) in others)
    if names := [clean(member.name) for member in members]:
        note(
            f"atoll: WARNING: {client.this_site} does not hear {abridged(names, NAMES_SHOWN_MAX)}, so it may lack"
            " changes that were made there; run this again when they hear each other"
        )
    return bool(names)


def is_catching_up(client: AdminClient) -> bool:
    """Whether a login's site has just started, and takes the others for alive before it has heard them."""
    return bool(client.list_other_sites() and NextStamp.read(client.get("/1/stamp", kind="deployment")).is_behind)


def list_to_sign_again(caller: Caller, unchanged: Iterable[Body]) -> list[Deployment]:
    """Return the deployments to sign again, so that they outrank a change at an unheard site.

    The file may be the revert of that change. A rollout that has ended must not begin again. One in which the sites
    choose their versions, or that a job's version has replaced, is left alone.
    """
    publisher = check_can_publish(caller.client, caller.signer, "deployment").publisher
    rollouts = RolloutList.read(caller.client.get("/1/rollouts")).rollouts
    ended = {row.model for row in rollouts if row.established == row.version}
    rolled_out = {row.model: row.version for row in rollouts}
    return [
        at_once(body) if body.model in ended else body
        for body in unchanged
        if isinstance(body, Deployment) and not (body.rollout and body.rollout.better_on)
        if rolled_out.get(body.model, body.version) == body.version
        if publisher is None or (may_use_model(publisher, body.model) and not place_beyond(publisher, body))
    ]


def list_absent_sites(members: Iterable[MemberRow], deployment: Deployment) -> list[str]:
    """Return the absent sites that should serve a deployment. With replicas, others take their place."""
    if deployment.replicas:
        return []
    return [
        clean(member.name)
        for member in _list_absent(members)
        if not deployment.sites or {member.name, *member.aliases}.intersection(deployment.sites)
        if not deployment.regions or member.region in deployment.regions
        if not deployment.tiers or member.tier in deployment.tiers
    ]


def _list_absent(members: Iterable[MemberRow]) -> list[MemberRow]:
    return [member for member in members if member.status not in HEARD]
