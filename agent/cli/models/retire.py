"""``atoll model retire``: marks a version of a model as no longer needed."""

import argparse
from dataclasses import replace

from agent.cli.models.removal_confirmation import confirm, plan_changes
from agent.cli.shared.catalog_document_submission import find_body, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.confirmation import confirmation_of
from agent.cli.shared.model_queries import list_versions, suggest_model
from agent.cli.shared.output import print_json
from agent.foundation.errors import NotFound, UsageError
from agent.foundation.ids import Digest
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.model_kinds import KINDS, ONNX


def retire(args: argparse.Namespace) -> int:
    """Mark a version of a model as no longer needed."""
    client = admin_client(args)
    name, _, number = args.model.partition(":")
    version = find_version(client, name, number)
    if not version.is_retired:
        refuse_if_deployed(client, name, number)
        retired = [replace(version, is_retired=True)]
        confirm(confirmation_of(args), "", holdings=plan_changes(client, [retired])[1])
        submit_bodies(client, load_signer(args), retired)
    if args.json:
        print_json({"name": name, "version": number, "is_retired": True})
    elif version.is_retired:
        print(f"{args.model} is retired already")
    else:
        print(f"{args.model} is retired: sites that do not serve it may delete it")
    return 0


def find_version(client: AdminClient, name: str, number: str) -> ModelVersion:
    """The version from the catalog, or as a training job published it."""
    if (version := find_body(client, ModelVersion, "model", f"{name}:{number}")) is not None:
        return version
    for row in list_versions(client, name):
        if row.version == number:
            if row.is_code:
                raise UsageError(
                    f"{name}:{number} is the code of a training job, and goes with the version that it has published",
                    mend="name that version; atoll code revoke stops the code at one site",
                )
            return ModelVersion(
                name,
                number,
                Digest(bytes.fromhex(row.digest)),
                row.bytes,
                "onnx",
                tuple(row.residency),
                row.source,
                published_ms=row.published_ms,
                base=row.base,
            ).as_kind(KINDS.get(row.kind, ONNX))
    raise NotFound(f"there is no model {name}:{number}", mend=suggest_model(client, name) or "see atoll model list")


def refuse_if_deployed(client: AdminClient, name: str, number: str) -> None:
    """Return if no deployment needs the version.

    Raises:
        UsageError: one does, or the version is served as the newest result of a job.
    """
    body = find_body(client, Deployment, "deployment", name)
    if body is not None and body.is_active:
        previous = body.rollout.previous if body.rollout is not None else ""
        if body.rollout and body.rollout.better_on and number == previous:
            raise UsageError(
                f"{name}:{number} is deployed as the version with which a new site starts",
                mend="remove better_on from the deployment, which gives all sites the newest version, and add it again",
            )
        if number in (body.version, previous):
            raise UsageError(
                f"{name}:{number} is deployed"
                + (" until the rollout of its successor is complete" if number == previous else ""),
                mend=f"atoll model remove {name}:{number} goes back to the version before it"
                if number == body.version
                else f"atoll rollout status {name} shows the progress",
            )
        if body.rollout is not None:
            return  # sites that serve a job's version go back to an earlier one
    rows = list_versions(client, name)
    if any(row.deployed and row.version == number for row in rows):
        if body is not None and body.is_active:
            raise UsageError(
                f"{name}:{number} is the default version of {name}",
                why=f"it responds until version {body.version} is ready",
                mend=f"wait for that; atoll model status {name} shows the progress",
            )
        raise UsageError(
            f"{name}:{number} is the default version of {name}",
            why="it is the newest result of a training job",
            mend=f"deploy another version of {name} first",
        )
