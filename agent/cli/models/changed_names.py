"""Warns of a pushed version that lacks inputs or outputs of the served one. No site sees a caller miss an output."""

from contextlib import suppress

from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.foundation.errors import AtollError
from agent.logic.serving.model_signature import signature_of_metadata
from agent.wire.answers.publishing import ServedMetadata

NAMES_SHOWN_MAX = 8


def warn_of_changed_names(client: AdminClient, name: str, metadata: str) -> None:
    """Compare a version's metadata with that of the default version, if a site serves one."""
    with suppress(AtollError):  # the push goes on either way
        found = ServedMetadata.read(client.get("/1/publishing/served", model=name))
        if found.metadata is None:
            return
        served = signature_of_metadata(found.metadata)
        pushed = signature_of_metadata(metadata)
        for role, former, present in (
            ("input", served.inputs, pushed.inputs),
            ("output", served.outputs, pushed.outputs),
        ):
            if lost := sorted({spec.name for spec in former} - {spec.name for spec in present}):
                names = clean(", ".join(lost[:NAMES_SHOWN_MAX]))
                note(
                    f"atoll: WARNING: this version lacks the {role} {names} of {name}:{clean(served.version)}."
                    f" Applications and models that use it will fail; `atoll rollback deployment {name}` goes back."
                )
