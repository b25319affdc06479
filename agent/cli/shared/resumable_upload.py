"""Sends a file to a site in pieces (``agent.daemon.storage.resumable_uploads``)."""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import BinaryIO, TypeAlias
from urllib.parse import urlencode

from agent.cli.shared.client import UPLOAD_TIMEOUT_S, AdminClient
from agent.cli.shared.output import size as format_size
from agent.cli.shared.step_progress import ReadCounter, showing
from agent.foundation.errors import Busy, Unreachable, UsageError
from agent.logic.distribution.manifest import build, digest_of, encode
from agent.wire.answers.blobs import StoredBlob, UploadProgress
from agent.wire.limits import CHUNK_BYTES, UPLOAD_PIECE_BYTES_MAX

ShowProgress: TypeAlias = Callable[[int, int], None]
"""Gets the bytes that the site has, and all bytes."""

PIECE_S = 2.0
"""Pieces grow while they take less, and shrink if they take far more. A broken link loses one piece."""
PATIENCE_S = 120.0
"""How long an upload that has begun may make no progress; then the next command continues it."""
RETRY_S = 2.0


def upload_in_pieces(
    client: AdminClient, file: BinaryIO, size: int, residency: Sequence[str], show: ShowProgress
) -> StoredBlob:
    """Return what ``POST /1/blobs`` would.

    Raises:
        OutsideResidency: the site may not have the file; nothing of it was sent.
        AtollError: the site or its disk refuses it, or the site has been away for too long.
    """
    file.seek(0)
    counter = ReadCounter("checking the file", size)
    with showing(counter.describe):
        manifest = build(iter(partial(counter.watch(file).read, CHUNK_BYTES), b""))
    if manifest.bytes != size:
        raise UsageError("the file has changed while it was read", mend="run the command again")
    stored = StoredBlob(digest=digest_of(encode(manifest)).hex(), bytes=size)
    return send_in_pieces(client, file, stored, residency, show)


def send_in_pieces(
    client: AdminClient, file: BinaryIO, stored: StoredBlob, residency: Sequence[str], show: ShowProgress
) -> StoredBlob:
    """As ``upload_in_pieces``, for a file whose digest is known."""
    size, piece_bytes, piece = stored.bytes, CHUNK_BYTES, b""
    at, most, progressed_at = 0, -1, time.monotonic()
    while True:
        sent_at = time.monotonic()
        try:
            answer = _send(client, stored, at, piece, residency)
        except (Busy, Unreachable) as error:
            if most < 0 or time.monotonic() > progressed_at + PATIENCE_S:
                raise _interrupted(error, at) from error
            time.sleep(RETRY_S)
            piece_bytes, piece = CHUNK_BYTES, b""  # asks where to go on
            continue
        at = answer.at
        if piece or not answer.is_stored:
            show(at, size)
        if answer.is_stored:
            return stored
        has_begun_anew = not piece and at < most  # the site has restarted
        if at > most or has_begun_anew:
            most, progressed_at = at, time.monotonic()
        elif piece and time.monotonic() > progressed_at + PATIENCE_S:
            raise Busy("the site keeps discarding the upload", why="it has too many unfinished ones", mend="try again")
        piece_bytes = _next_size(piece_bytes, time.monotonic() - sent_at)
        file.seek(at)
        piece = file.read(piece_bytes)


def refresh_upload(client: AdminClient, stored: StoredBlob) -> None:
    """Have the site keep a finished upload for another hour."""
    _send(client, stored, 0, b"", ())


def ask_about_upload(
    client: AdminClient, blob: StoredBlob, residency: Sequence[str], *, room_bytes: int = 0
) -> UploadProgress:
    """Return how much of the blob the site has. It refuses if it lacks the blob, and room for ``room_bytes``."""
    return _send(client, blob, 0, b"", residency, **({"room": room_bytes} if room_bytes else {}))


def _send(
    client: AdminClient, stored: StoredBlob, at: int, piece: bytes, residency: Sequence[str], **more: int
) -> UploadProgress:
    query = urlencode({"bytes": stored.bytes, "at": at, "residency": " ".join(residency), **more})
    return UploadProgress.read(client.post_bytes(f"/1/uploads/{stored.digest}?{query}", piece, UPLOAD_TIMEOUT_S))


def _next_size(piece_bytes: int, took_s: float) -> int:
    if took_s < PIECE_S:
        return min(2 * piece_bytes, UPLOAD_PIECE_BYTES_MAX)
    return max(piece_bytes // 2, CHUNK_BYTES) if took_s > 4 * PIECE_S else piece_bytes


def _interrupted(error: Busy | Unreachable, at: int) -> Busy | Unreachable:
    if not at:
        return error
    return type(error)(error.what, why=error.why, mend=f"run the command again: it continues after {format_size(at)}")
