"""Asks a site about all deployments of a file at once."""

import time
from collections.abc import Iterable, Sequence

from agent.cli.models.removal_confirmation import plan_changes
from agent.cli.shared.catalog_document_submission import find_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.model_queries import list_all_versions
from agent.cli.shared.site_queries import list_members
from agent.wire.answers.members import MemberRow
from agent.wire.answers.models import ModelAtSite
from agent.wire.answers.publishing import DeploymentPlan
from agent.wire.catalog_documents import Deployment, ModelVersion


class DeploymentSurvey:
    """A recent state of some models.

    Even an answer about one model takes as long as the catalog is large, so asking for each would take quadratic time.
    """

    def __init__(self, client: AdminClient, models: Iterable[str]) -> None:
        self._client, self._models = client, frozenset(models)
        self._expires_at = 0.0
        self.members: Sequence[MemberRow] = []
        self.deployments: dict[str, Deployment] = {}
        """The active ones, by model."""
        self.plans: dict[str, DeploymentPlan] = {}
        """By model."""
        self.versions: dict[tuple[str, str], ModelVersion] = {}
        """By model and version."""
        self.places: dict[tuple[str, str], Sequence[ModelAtSite]] = {}
        """By model and version."""

    def refresh(self) -> None:
        """Ask again if the answers are older than they took to get, so that asking takes at most half of the time."""
        client, began = self._client, time.monotonic()
        if began < self._expires_at:
            return
        self.members = list_members(client)
        deployments = find_bodies(client, Deployment, "deployment")
        self.deployments = {body.model: body for body in deployments if body.is_active and body.model in self._models}
        plans, _ = plan_changes(client, [(body,) for body in self.deployments.values()])
        self.plans = {plan.model: plan for plan in plans}
        self.versions = {(body.name, body.version): body for body in find_bodies(client, ModelVersion, "model")}
        self.places = {(row.name, row.version): row.sites for row in list_all_versions(client)}
        now = time.monotonic()
        self._expires_at = now + (now - began)

    def expire(self) -> None:
        """Make the next ``refresh`` ask again."""
        self._expires_at = 0.0
