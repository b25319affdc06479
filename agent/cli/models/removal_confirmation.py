"""Asks for confirmation before a change of the catalog removes a model from sites."""

import argparse
import base64
import sys
from collections.abc import Sequence
from typing import Any

from agent.cli.shared.catalog_document_submission import requests_of
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import abridged, clean
from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import Body, Deployment, ModelVersion
from agent.wire.documents.kinds import BODIES

NAMES_SHOWN_MAX = 8
_KEEP = "; to keep it there, name those sites too or leave out the placement options"


def confirm_losses(
    client: AdminClient, args: argparse.Namespace, bodies: Sequence[Body], *, is_needed: bool = True
) -> dict[str, dict[str, Any]]:
    """Ask for confirmation if sites would lose a model; returns the plan of each changed deployment, by model.

    A deployment changes also when the version that it names gets another residency label. Whoever withdraws
    a deployment has said so, and is not asked.

    ``is_needed``: see ``confirm``.

    Raises:
        UsageError: sites would lose a model, and nobody is there to confirm it, or does not.
    """
    versions = {(b.name, b.version): b for b in bodies if isinstance(b, ModelVersion)}
    deployments = [body for body in bodies if isinstance(body, Deployment)]
    changes: list[tuple[Body, ...]] = []
    for one in deployments:
        version = versions.pop((one.model, one.version), None)
        changes.append((one,) if version is None else (one, version))
    placed = {one.model for one in deployments}
    changes += [(version,) for version in versions.values() if version.name not in placed]
    rows: list[dict[str, Any]] = []
    for packed in requests_of([BODIES.pack(one) for one in change] for change in changes):
        given = {"bodies": [base64.b64encode(one).decode() for one in packed]}
        rows += client.post("/1/publishing/plan", given)["plans"]
    withdrawn = {b.model for b in bodies if isinstance(b, Deployment) and not b.is_active}
    losses = [row for row in rows if row["losing"] and row["model"] not in withdrawn]
    texts = [f"{abridged(row['losing'], NAMES_SHOWN_MAX)} would lose {clean(row['model'])}" for row in losses]
    confirm(args, "; ".join(texts), _KEEP, is_needed=is_needed)
    return {row["model"]: row for row in rows}


def confirm(args: argparse.Namespace, loss: str, keep: str = "", *, is_needed: bool = True) -> None:
    """Return if no site loses a model, or the user confirms it.

    Args:
        args: the command line, with ``yes``.
        loss: the sites that lose a model.
        keep: how to avoid it.
        is_needed: False: without a terminal, only warn.

    Raises:
        UsageError: the user does not, or cannot be asked.
    """
    if not loss or args.yes:
        return
    if not args.json and sys.stdin.isatty():
        print(f"{loss}. Continue? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() in ("y", "yes"):
            return
    elif not is_needed:
        print(f"note: {loss}", file=sys.stderr)
        return
    raise UsageError(
        loss, why="the model is served there now, and would no longer be", mend=f"add --yes if you mean it{keep}"
    )
