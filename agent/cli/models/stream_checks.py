"""Checks streams against their models before either is published. Sites repeat this for each version that they use."""

import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cache

from agent.cli.shared.catalog_document_submission import unpack_body
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.output import clean
from agent.foundation.errors import NotFound, UsageError
from agent.serving.model_signature import signature_of_metadata
from agent.wire.catalog_documents import Body, Deployment
from agent.wire.documents.stream import Stream


def check_streams(client: AdminClient, bodies: Sequence[Body]) -> None:
    """Raise ``UsageError`` if a stream among these documents cannot work with its model."""

    @cache
    def described(model: str, source: str) -> Json:
        with suppress(NotFound):  # an older agent
            return client.get("/1/stream-model", model=model, source=source)
        return {}

    deployed = {body.model: f"{body.model}:{body.version}" for body in bodies if isinstance(body, Deployment)}
    for stream in (body for body in bodies if isinstance(body, Stream) and body.is_active):
        found = described(model := deployed.get(stream.model, stream.model), stream.source)
        if found.get("metadata"):
            _check(stream, found["metadata"], has_frames=found["has_frames"])
        else:
            _note(f"stream {stream.name} is checked once a site serves {model}; see `atoll stream list --fleet`")


def warn_of_unfit_streams(client: AdminClient, model: str, metadata: str) -> None:
    """Name the streams that a new version would stop. A refusal would leave no order in which to change both."""
    for row in client.get("/1/documents", kind="stream")["documents"]:
        if isinstance(stream := unpack_body(row["body"]), Stream) and stream.is_active and stream.model == model:
            try:
                _check(stream, metadata)
            except UsageError as error:
                _note(str(error))


def _check(stream: Stream, metadata: str, *, has_frames: bool = False) -> None:
    import numpy as np  # noqa: PLC0415 - these are slow to load, and most catalogs have no stream

    from agent.streams.model_fit import check_fit  # noqa: PLC0415
    from agent.streams.model_requests import frame_request  # noqa: PLC0415
    from agent.streams.window_requests import bindings  # noqa: PLC0415

    signature = signature_of_metadata(metadata)
    try:
        if warning := check_fit(stream, signature):
            _note(f"stream {stream.name}: {warning}")
        if has_frames or stream.events == "tracks":
            with suppress(ImportError):  # only the sites with cameras need Pillow
                frame_request(signature, np.zeros((8, 8, 3), np.uint8))
        elif stream.fields:
            bindings(signature, (), stream.fields)
    except UsageError as error:
        why = clean(": ".join(filter(None, (error.what, error.why))))
        raise UsageError(f"stream {stream.name} does not fit its model", why=why, mend=error.mend) from None


def _note(text: str) -> None:
    print(f"note: {clean(text)}", file=sys.stderr)
