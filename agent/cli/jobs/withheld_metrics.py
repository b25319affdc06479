"""Keeps the metrics that a site withholds from looking like those of a job without rounds."""

from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.foundation.errors import OutsideResidency
from agent.wire.answers.jobs import JobState


def check_not_withheld(client: AdminClient, status: JobState) -> None:
    """Refuse over a login, which does not choose its site. At a site, only warn: scripts use the rest of the status."""
    if not status.withheld:
        return
    if client.is_login:
        raise OutsideResidency(
            f"{client.this_site} may not have the metrics of {status.id}",
            why="it is outside the job's residency, and no site of this login within it responds",
            mend="try again later, or ask for an invitation with such a site: atoll invite --sites NAME",
        )
    note(f"atoll: WARNING: {clean(status.withheld)}")
