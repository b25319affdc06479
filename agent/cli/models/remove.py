"""``atoll model remove``: retires a version and restores the deployment before it."""

import argparse
import time
from collections.abc import Iterator
from dataclasses import replace

from agent.cli.models.push_waiting import POLL_S
from agent.cli.models.removal_confirmation import confirm, plan_changes
from agent.cli.models.retire import find_version, refuse_if_deployed
from agent.cli.models.rollout import note_outcome
from agent.cli.shared.catalog_document_submission import find_bodies, find_body, load_signer, submit_bodies, unpack_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.confirmation import confirmation_of
from agent.cli.shared.model_queries import list_all_versions, list_versions
from agent.cli.shared.output import clean, print_json
from agent.logic.catalog.rollout import at_once
from agent.logic.catalog.rollout_history import find_unproven
from agent.wire.answers.catalog import DocumentHistory
from agent.wire.answers.models import ListedVersion
from agent.wire.catalog_documents import Body, Deployment, ModelVersion

READY_S_MAX = 30.0
"""Time that loading a model takes as a rule."""


def remove(args: argparse.Namespace) -> int:
    """Retire a version, deployed or not; the deployment goes back to the version before it."""
    client = admin_client(args)
    name, _, number = args.model.partition(":")
    version = find_version(client, name, number)
    rows = list_versions(client, name)
    changed: list[Body] = []
    successor = ""
    deployment = find_body(client, Deployment, "deployment", name)
    if deployment is not None and deployment.is_active and deployment.version == number:
        former = next(_former(client, deployment, rows, number), None)
        changed.append(note_outcome(client, former or replace(deployment, is_active=False), deployment))
        successor = "" if former is None else former.version
    elif not any(row.deployed and row.version == number for row in rows):
        refuse_if_deployed(client, name, number)  # it may be what serves until a rollout has ended
        successor = next((row.version for row in rows if row.deployed), "")
    if not version.is_retired:
        changed.append(replace(version, is_retired=True))
    served = [] if successor else _served_at(rows, number)
    loss = f"{', '.join(served)} would lose {name}" if served else ""
    confirm(confirmation_of(args), loss, holdings=plan_changes(client, [changed])[1])
    results = submit_bodies(client, load_signer(args), changed) if changed else []
    if args.json:
        print_json({"name": name, "version": number, "now": successor, "results": results})
        return 0
    is_served = bool(successor) and _is_served(client, name, successor)
    print(f"{args.model} is removed: no site serves it any more, and sites may delete it")
    if is_served:
        print(f"version {successor} now serves requests for {name}")
    elif successor:
        print(f"version {successor} takes its place once a site has it ready: atoll model list")
    elif deployment is not None and deployment.is_active:  # else a job's version may be served
        print(f"no version of {name} is served any more")
    return 0


def _is_served(client: AdminClient, name: str, version: str) -> bool:
    """Whether the version answers for its model; waits up to ``READY_S_MAX``."""
    until = time.monotonic() + READY_S_MAX
    while True:
        for row in list_all_versions(client):
            is_ready = any(place.state in ("ready", "failing") for place in row.sites)
            if (row.name, row.version) == (name, version) and row.deployed and is_ready:
                return True
        if time.monotonic() > until:
            return False
        time.sleep(POLL_S)  # only this command waits


def _former(client: AdminClient, present: Deployment, rows: list[ListedVersion], gone: str) -> Iterator[Deployment]:
    """Former deployments of versions that are still there, the newest first, and those that never passed last."""
    known = {row.version for row in rows} - {gone}
    versions = find_bodies(client, ModelVersion, "model")
    retired = {version.version for version in versions if version.name == present.model and version.is_retired}
    history = DocumentHistory.read(client.get("/1/documents/history", kind="deployment", name=present.model)).history
    bodies = [unpack_body(row.body) for row in history[1:]]
    unproven = find_unproven([present, *bodies])
    for body in sorted(bodies, key=unproven.__contains__):
        if isinstance(body, Deployment) and body.is_active and body.version in known - retired:
            yield at_once(body)


def _served_at(rows: list[ListedVersion], number: str) -> list[str]:
    return [
        clean(place.name)
        for row in rows
        if row.version == number
        for place in row.sites
        if place.state in ("ready", "failing")
    ]
