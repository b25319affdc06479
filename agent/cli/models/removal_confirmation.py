"""Asks for confirmation before a change of the catalog removes a model from sites."""

import base64
from collections.abc import Sequence
from typing import NamedTuple

from agent.cli.shared.catalog_document_submission import requests_of
from agent.cli.shared.client import AdminClient
from agent.cli.shared.confirmation import Confirmation
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.reporting import note
from agent.foundation.errors import UsageError
from agent.wire.answers.publishing import AffectedHolding, ChangePlans, DeploymentPlan
from agent.wire.catalog_documents import Body, Deployment, ModelVersion
from agent.wire.documents.kinds import BODIES
from agent.wire.documents.stream import Stream

NAMES_SHOWN_MAX = 8
_KEEP = "; to keep it there, name those sites too or leave out the placement options"
_CORRECT = "; otherwise correct the residency or the sites"


class ConfirmedChange(NamedTuple):
    """A change of the catalog to which nobody has objected."""

    plans: dict[str, DeploymentPlan]
    """Of each changed deployment, by model."""
    has_losses: bool
    """Sites lose a model or their work, and the user has accepted that."""


def confirm_losses(
    client: AdminClient, confirmation: Confirmation, bodies: Sequence[Body], *, is_needed: bool = True
) -> ConfirmedChange:
    """Ask for confirmation if sites would lose a model.

    A deployment changes also when the version that it names gets another residency label. Whoever withdraws
    a deployment has said so, and is asked only if a site's own work would stop.

    ``is_needed``: see ``confirm``.

    Raises:
        UsageError: sites would lose a model, and nobody is there to confirm it, or does not.
    """
    rows, holdings = plan_changes(client, _group_changes(bodies))
    withdrawn = {body.model for body in bodies if isinstance(body, Deployment) and not body.is_active}
    losses = [row for row in rows if row.losing and row.model not in withdrawn]
    texts = [f"{abridged(row.losing, NAMES_SHOWN_MAX)} would lose {clean(row.model)}" for row in losses]
    conflicts = [*dict.fromkeys(clean(text) for row in losses for text in row.conflicts)]
    keep = _KEEP if texts else ""
    if conflicts:
        keep = _CORRECT
    confirm(confirmation, "; ".join([*conflicts, *texts]), keep, is_needed=is_needed, holdings=holdings)
    return ConfirmedChange({row.model: row for row in rows}, has_losses=bool(texts or _refusals(holdings)))


def _group_changes(bodies: Sequence[Body]) -> list[tuple[Body, ...]]:
    """Return each deployment with its version, then the versions of other models, then the streams."""
    versions = {(body.name, body.version): body for body in bodies if isinstance(body, ModelVersion)}
    deployments = [body for body in bodies if isinstance(body, Deployment)]
    changes: list[tuple[Body, ...]] = []
    for deployment in deployments:
        version = versions.pop((deployment.model, deployment.version), None)
        changes.append((deployment,) if version is None else (deployment, version))
    placed = {deployment.model for deployment in deployments}
    changes += [(version,) for version in versions.values() if version.name not in placed]
    changes += [(body,) for body in bodies if isinstance(body, Stream)]
    return changes


def plan_changes(
    client: AdminClient, changes: Sequence[Sequence[Body]]
) -> tuple[list[DeploymentPlan], list[AffectedHolding]]:
    """Return the plans of the deployments, and the affected holdings of sites. Each change is judged as a whole."""
    plans: list[DeploymentPlan] = []
    holdings: list[AffectedHolding] = []
    for packed in requests_of([BODIES.pack(body) for body in change] for change in changes):
        bodies = [base64.b64encode(body).decode() for body in packed]
        told = ChangePlans.read(client.post("/1/publishing/plan", {"bodies": bodies}))
        plans += told.plans
        holdings += told.holdings
        for text in told.warnings:
            note(f"atoll: WARNING: {clean(text)}")
    return plans, holdings


def _refusals(holdings: Sequence[AffectedHolding]) -> list[AffectedHolding]:
    return [holding for holding in holdings if holding.action == "refuse"]


def _sentences(holdings: Sequence[AffectedHolding]) -> list[str]:
    sites: dict[str, list[str]] = {}
    for holding in holdings:
        sites.setdefault(holding.text, []).append(holding.site)
    return [f"{abridged(names, NAMES_SHOWN_MAX)}: {clean(text)}" for text, names in sites.items()]


def confirm(
    confirmation: Confirmation,
    loss: str,
    keep: str = "",
    *,
    is_needed: bool = True,
    holdings: Sequence[AffectedHolding] = (),
) -> None:
    """Return if no site loses a model, or the user confirms it.

    Args:
        confirmation: the consent, or how to get it.
        loss: the sites that lose a model.
        keep: how to avoid it.
        is_needed: False: without a terminal, only warn.
        holdings: from ``plan_changes``. They are named even with ``--yes``.

    Raises:
        UsageError: the user does not, or cannot be asked.
    """
    for text in _sentences([holding for holding in holdings if confirmation.is_given or holding.action != "refuse"]):
        if text not in confirmation.told:
            note(f"note: {text}")
    confirmation.told.update(_sentences(holdings))
    loss = "; ".join(filter(None, (loss, *_sentences(_refusals(holdings)))))
    if not loss or confirmation.is_given:
        return
    if confirmation.ask_browser is not None:
        confirmation.ask_browser([loss])
        return
    if confirmation.has_terminal:
        if confirmation.ask(f"{loss}. Continue?"):
            return
    elif not is_needed:
        note(f"note: {loss}")
        return
    raise UsageError(loss, why="the model would not be served there afterwards", mend=f"add --yes if you mean it{keep}")
