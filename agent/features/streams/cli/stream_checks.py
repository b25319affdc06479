"""Checks streams against their models before either is published. Sites repeat this for each version that they use."""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import cache

from agent.cli.models.catalog_hooks import CatalogHooks
from agent.cli.shared.catalog_document_submission import unpack_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process
from agent.features.streams.logic.answers import ModelOfStream
from agent.foundation.errors import NotFound, UsageError
from agent.wire.answers.catalog import Documents
from agent.wire.catalog_documents import Body, Deployment
from agent.wire.documents.stream import Stream

CHECKER = "agent.features.streams.workers.fit_check"
CHECK_S_MAX = 60.0
"""It takes under a second, and many times that on a busy small board."""


def check_streams(client: AdminClient, bodies: Sequence[Body]) -> None:
    """Raise ``UsageError`` if a stream among these documents cannot work with its model."""

    @cache
    def fetch_model_details(model: str, source: str) -> ModelOfStream | None:
        with suppress(NotFound):  # an older agent
            return ModelOfStream.read(client.get("/1/stream-model", model=model, source=source))
        return None

    deployed = {body.model: f"{body.model}:{body.version}" for body in bodies if isinstance(body, Deployment)}
    cases = []
    for stream in (body for body in bodies if isinstance(body, Stream) and body.is_active):
        found = fetch_model_details(model := deployed.get(stream.model, stream.model), stream.source)
        if found and found.metadata:
            cases.append((stream, found.metadata, found.has_frames))
        else:
            _note(f"stream {stream.name} is checked once a site serves {model}; see `atoll stream list --fleet`")
    if error := next(_misfits(cases), None):
        raise error


def warn_of_unfit_streams(client: AdminClient, model: str, metadata: str) -> None:
    """Name the streams that a new version would stop. A refusal would leave no order in which to change both."""
    bodies = (unpack_body(row.body) for row in Documents.read(client.get("/1/documents", kind="stream")).documents)
    streams = (body for body in bodies if isinstance(body, Stream) and body.is_active and body.model == model)
    for error in _misfits([(stream, metadata, False) for stream in streams]):
        _note(str(error))


def _misfits(cases: Sequence[tuple[Stream, str, bool]]) -> Iterator[UsageError]:
    """Print warnings and yield errors. A case is a stream, its model's metadata, and whether it gets frames."""
    if not cases:
        return
    order = json.dumps([(asdict(stream), *rest) for stream, *rest in cases]).encode()
    checked = run_process(module_command(CHECKER), CHECK_S_MAX, stdin=order)
    if checked.failure:
        _note(f"the streams were not checked here ({checked.failure}); see `atoll stream list --fleet`")
        return
    for (stream, *_), verdict in zip(cases, json.loads(checked.output), strict=True):
        if why := verdict.get("why"):
            yield UsageError(f"stream {stream.name} does not fit its model", why=clean(why), mend=verdict["mend"])
        elif verdict["warning"]:
            _note(f"stream {stream.name}: {verdict['warning']}")


def _note(text: str) -> None:
    note(f"note: {clean(text)}")


HOOKS = CatalogHooks(check=check_streams, warn_of_version=warn_of_unfit_streams)
