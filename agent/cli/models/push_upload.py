"""Brings the files of a push to the site: only those that it lacks, and only if all of them fit."""

import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Final
from urllib.parse import urlencode

from agent.cli.models.model_files import ModelFile
from agent.cli.models.push_options import PushOptions
from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX
from agent.cli.shared.client import AdminClient
from agent.cli.shared.model_queries import list_versions
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.reporting import note
from agent.cli.shared.resumable_upload import ask_about_upload, refresh_upload
from agent.cli.shared.step_progress import ReadCounter, showing
from agent.foundation.errors import AtollError, NotFound, OutsideResidency, Refused
from agent.foundation.ids import Digest
from agent.wire.answers.blobs import StoredBlob
from agent.wire.answers.publishing import DeploymentPlan, PresentDeployment
from agent.wire.limits import OLDER_BLOB_BYTES_MAX, OLDER_MODEL_FILES_MAX

ASKED_FROM_BYTES: Final = 64 << 20
"""A smaller model is uploaded sooner than the site is asked about its files."""
REFRESH_S: Final = 20.0
"""Well within the least ``storage.unnamed_blob_s``."""


def check_room(client: AdminClient, options: PushOptions, files: Sequence[ModelFile]) -> None:
    """Raise ``DiskFull`` or ``StoreFault`` if the sizes alone show that the files do not fit at the site."""
    sizes = [file.bytes for file in files]
    if sum(sizes) < ASKED_FROM_BYTES:
        return
    # A push without a version turns out to repeat one only when its digests are known.
    known = [row for row in list_versions(client, options.name) if row.bytes == sum(sizes)]
    if options.no_deploy and any(row.is_retired for row in known):
        return  # it may stay retired, and then nothing is uploaded
    residency = options.residency
    if residency is None:
        placed = PresentDeployment.read(client.get("/1/publishing", model=options.name))
        residency = tuple(known[-1].residency if known else placed.residency)
    with suppress(NotFound, Refused):  # the site is older, or the upload will turn to another one
        client.post(f"/1/upload-room?{urlencode({'residency': ' '.join(residency)})}", {"sizes": sizes})


def hash_files(files: Sequence[ModelFile]) -> list[Digest]:
    """Return the digests of a model's files, and show the progress if that takes long."""
    counter = ReadCounter("hashing", sum(file.bytes for file in files))
    with showing(counter.describe):
        return [replace(file, content=counter.watch(file.content)).digest() for file in files]


def upload_files(
    client: AdminClient, files: Sequence[ModelFile], digests: Sequence[Digest], residency: Sequence[str]
) -> None:
    """Upload a model's files; raises ``DiskFull`` or ``StoreFault`` before the first byte if they do not fit."""
    stored: list[StoredBlob] = []
    if sum(file.bytes for file in files) >= ASKED_FROM_BYTES:
        try:
            missing = _find_missing(client, files, digests, residency)
        except (NotFound, OutsideResidency):  # the site is older, or the upload will turn to another one
            missing = files
        if not client.is_login:  # a login skips stored files itself, and keeps them alive while the others travel
            pairs = zip(files, digests, strict=True)
            stored = [
                StoredBlob(digest=digest.hex(), bytes=file.bytes) for file, digest in pairs if file not in missing
            ]
            files = missing
    counter = ReadCounter(f"copying to {client.this_site}", sum(file.bytes for file in files))
    with ExitStack() as stack:
        if not client.is_login:  # a login also reports what the site confirms
            stack.enter_context(showing(counter.describe))
            stack.enter_context(_keeping_alive(client, stored))
        for file in files:
            file.content.seek(0)
            stored.append(client.upload("/1/blobs", counter.watch(file.content), file.bytes, residency))


@contextmanager
def _keeping_alive(client: AdminClient, stored: list[StoredBlob]) -> Iterator[None]:
    """Keep the site from deleting these files, which no document names yet. The list may grow."""
    is_over = threading.Event()

    def refresh() -> None:
        while not is_over.wait(REFRESH_S):
            for blob in [*stored]:
                with suppress(AtollError):  # the upload itself reports a site that is away
                    refresh_upload(client, blob)

    threading.Thread(target=refresh, name="keep uploads", daemon=True).start()
    try:
        yield
    finally:
        is_over.set()


def _find_missing(
    client: AdminClient, files: Sequence[ModelFile], digests: Sequence[Digest], residency: Sequence[str]
) -> Sequence[ModelFile]:
    """Return the files that the site lacks, once it has confirmed that it has room for all of them."""
    missing, needed_bytes = [], 0
    for file, digest in zip(files, digests, strict=True):
        blob = StoredBlob(digest=digest.hex(), bytes=file.bytes)
        progress = ask_about_upload(client, blob, residency)
        if not progress.is_stored:
            missing.append((file, blob))
            needed_bytes += file.bytes - progress.at
    if missing:
        ask_about_upload(client, missing[0][1], residency, room_bytes=needed_bytes)
    return [file for file, _ in missing]


def warn_of_older_sites(files: Sequence[ModelFile], plan: DeploymentPlan) -> Sequence[str]:
    """Name and return the selected sites whose release does not take so many files, or one so large."""
    if not plan.older:
        return ()
    if len(files) > OLDER_MODEL_FILES_MAX:
        limit = f"models of up to {OLDER_MODEL_FILES_MAX} files, and it has {len(files)}"
    elif any(file.bytes > OLDER_BLOB_BYTES_MAX for file in files):
        limit = f"files of up to {OLDER_BLOB_BYTES_MAX >> 30} GiB"
    else:
        return ()
    names = abridged([*map(clean, plan.older)], NAMES_SHOWN_MAX)
    note(f"atoll: WARNING: {names} cannot fetch it before an upgrade: releases before 0.6 take {limit}")
    return plan.older
