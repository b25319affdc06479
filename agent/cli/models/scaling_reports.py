"""What the commands for models ask and show about those that follow demand."""

# ruff: noqa: ARG002 - the subclass uses the arguments

from agent.cli.shared.client import AdminClient
from agent.drivers.system.feature_registry import load_part
from agent.wire.answers.placement import PlacementReport
from agent.wire.catalog_documents import Deployment

NAMES_SHOWN_MAX = 5


class ScalingReports:
    """Knows of no such model. A feature replaces it."""

    def __init__(self, client: AdminClient) -> None:
        self._client = client

    def read(self, model: str) -> PlacementReport:
        """Return the report on one model, or on all that follow demand."""
        return PlacementReport(models=[], unanswered=[])

    def show(self, report: PlacementReport, *, is_detailed: bool) -> None:
        """Print what ``read`` has returned."""

    def waits_for_request(self, deployment: Deployment) -> bool:
        """Whether no site loads the version before its first request."""
        return bool(deployment.replicas_max and not deployment.replicas_min)

    def why_no_host(self, deployment: Deployment) -> str:
        """Say why that request would get no copy; empty if that is not known."""
        return ""

    def why_unplaced(self, deployment: Deployment) -> str:
        """Say why no site takes a needed copy; empty if that is not known."""
        return ""


def open_scaling_reports(client: AdminClient) -> ScalingReports:
    """Return those of this program."""
    return load_part(ScalingReports)(client)
