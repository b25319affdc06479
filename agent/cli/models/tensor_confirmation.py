"""``atoll model confirm``, and the mark on a pushed version whose tensors have changed their meaning.

Such a push succeeds, because applications that ask by name are not affected. Sites refuse only the requests that are
(``agent.gateway.requests.tensor_guard``).
"""

import argparse
from dataclasses import replace

from agent.cli.models.retire import find_version
from agent.cli.shared.catalog_document_submission import find_body, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.reporting import note
from agent.foundation.errors import NotFound, UsageError
from agent.logic.serving.model_signature import signature_of_metadata
from agent.logic.serving.tensor_meaning import TensorMeaning, read_meaning
from agent.wire.answers.catalog import NextStamp
from agent.wire.answers.publishing import ServedMetadata
from agent.wire.catalog_documents import ModelVersion


def confirm(args: argparse.Namespace) -> int:
    """Let a version answer the tensors of requests that name no version."""
    client = admin_client(args)
    name, _, number = args.model.partition(":")
    version = find_version(client, name, number)
    if not version.bytes:
        raise UsageError(
            f"{client.this_site} no longer knows the file of {args.model}", mend="confirm it where it is served"
        )
    submit_bodies(client, load_signer(args), [_mark_confirmed(client, version)])
    if args.json:
        print_json({"name": name, "version": number, "is_confirmed": True})
    else:
        print(f"{args.model} is confirmed: as the default version, it accepts tensors too")
    return 0


def mark_changed_tensors(
    client: AdminClient, version: ModelVersion, metadata: str, former_version: str, *, is_confirmed: bool
) -> ModelVersion:
    """Return the version to publish, and warn if it needs a confirmation.

    Args:
        client: of this site.
        version: what is pushed.
        metadata: from its trial; empty without one.
        former_version: the deployed version; empty if there is none.
        is_confirmed: the push has ``--confirm-tensors``.
    """
    if is_confirmed:
        return _mark_confirmed(client, version)
    meaning = read_meaning(signature_of_metadata(metadata)) if metadata else None
    former = find_body(client, ModelVersion, "model", f"{version.name}:{former_version}") if former_version else None
    expected = b""
    change = "an earlier change is not confirmed yet"
    if former is not None and former.expected_tensors:
        if meaning is None or meaning.digest() != former.expected_tensors:
            expected = former.expected_tensors
    elif meaning is not None and meaning.facts and former_version != version.version:
        served = _read_served_meaning(client, version.name)
        change = meaning.find_change(served.fingerprint())
        if change:
            expected = served.digest()
    if not expected:
        return replace(version, expected_tensors=b"")
    named = f"{version.name}:{version.version}"
    note(
        f"atoll: WARNING: {named} changes the meaning of its tensors: {clean(change)}. Requests by column name are"
        " not affected. Tensors that name no version are refused until you have adapted their applications and run"
        f" `atoll model confirm {named}`. Sites before 0.5 do not refuse them."
    )
    return replace(version, expected_tensors=expected)


def _read_served_meaning(client: AdminClient, name: str) -> TensorMeaning:
    """Return the meaning of the default version; it has no facts if that is unknown."""
    try:
        served = ServedMetadata.read(client.get("/1/publishing/served", model=name))
    except NotFound:
        served = ServedMetadata(problem="this site's agent is older than the command")
    if served.metadata is not None:
        return read_meaning(signature_of_metadata(served.metadata))
    if served.problem is not None:
        note(f"atoll: the push cannot compare it with the served version: {clean(served.problem)}")
    return TensorMeaning("", {})


def _mark_confirmed(client: AdminClient, version: ModelVersion) -> ModelVersion:
    return replace(version, expected_tensors=b"", tensors_confirmed_ms=NextStamp.read(client.get("/1/stamp")).wall_ms)
