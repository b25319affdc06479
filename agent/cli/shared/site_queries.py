"""What many commands ask the site about itself and the cluster."""

from collections.abc import Sequence

from agent.cli.shared.client import AdminClient
from agent.wire.answers.members import MemberRow, Members
from agent.wire.answers.status import Status


def read_status(client: AdminClient) -> Status:
    """Return the state of the site."""
    return Status.read(client.get("/1/status"))


def list_members(client: AdminClient) -> Sequence[MemberRow]:
    """Return all sites of the cluster, this one included."""
    return Members.read(client.get("/1/members")).members
