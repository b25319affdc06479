"""Takes blobs in pieces, so that an upload over a link that breaks goes on where it was.

======  =========================  ==================================================================================
POST    /1/uploads/{digest}        ``?bytes=ALL&at=OFFSET``, with the next piece or none -> ``{"at", "is_stored"}``
POST    /1/upload-room             ``{"sizes"}`` -> ``{}``, or an error if files of these sizes cannot fit
======  =========================  ==================================================================================

A piece at another offset than the site's is ignored, and the answer says where to go on. No request outlives its piece,
so a connection that has died unnoticed never blocks its successor.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_digest, read_object
from agent.daemon.api.logins import LOGIN
from agent.daemon.api.roles import LoginRoute
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.blobs.file_writing import IncomingBlob
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Busy, Corruption, Malformed, NotFound, OutsideResidency, Refused, UsageError
from agent.foundation.ids import Digest
from agent.wire.answers.blobs import UploadProgress
from agent.wire.limits import BLOB_BYTES_MAX, CHUNK_BYTES, MODEL_FILES_MAX, UPLOAD_PIECE_BYTES_MAX

UNFINISHED_MAX = 32
"""Each has an open file, and its place on the disk. The one that has rested longest makes room."""
KEPT_S = 86_400.0
"""How long an unfinished upload waits: a laptop may be closed for the night."""
REVIEW_S = 600.0
PIECES_AT_ONCE_MAX = 8
"""Pieces in memory."""
SILENCE_S = 60.0
"""A piece whose sender is silent for so long gives up its place."""


@dataclass(slots=True)
class _Unfinished:
    file: IncomingBlob
    used_at: float
    bytes: int = 0
    writing: asyncio.Lock = field(default_factory=asyncio.Lock)


class ResumableUploads:
    """The unfinished uploads of a site. A restart discards them."""

    def __init__(
        self, blobs: BlobStore, on_stored: Callable[[Digest], None], is_within: Callable[[tuple[str, ...]], bool]
    ) -> None:
        """``is_within``: whether this site may have something with that residency."""
        self._blobs, self._on_stored, self._is_within = blobs, on_stored, is_within
        self._unfinished: dict[tuple[bytes, Digest], _Unfinished] = {}
        """By the id of the sender's key, so that nobody can spoil another's upload, and by digest."""
        self._places = asyncio.Semaphore(PIECES_AT_ONCE_MAX)

    def routes(self) -> list[web.RouteDef]:
        """Return the routes. What the files are for is recorded with the document that names them."""
        routes = web.post("/1/uploads/{digest}", self._receive), web.post("/1/upload-room", self._check_room)
        return [LoginRoute(("publisher", "submitter"), route, is_change=False) for route in routes]

    async def discard_abandoned(self) -> None:
        """Delete uploads that nobody continues, until cancelled."""
        try:
            while True:
                await asyncio.sleep(REVIEW_S)
                for name, upload in [*self._unfinished.items()]:
                    if monotonic_s() - upload.used_at > KEPT_S:
                        await self._discard(name, upload)
        finally:
            for upload in self._unfinished.values():
                upload.file.close()

    async def _check_room(self, request: web.Request) -> web.Response:
        """Refuse files that cannot fit whatever their digests are, since hashing them may take an hour."""
        self._require_within(request)
        sizes = (await read_object(request)).get("sizes")
        if not isinstance(sizes, list) or len(sizes) > MODEL_FILES_MAX:
            raise UsageError(f"sizes: expected a list of at most {MODEL_FILES_MAX} numbers")
        if not all(type(size) is int and 0 <= size <= BLOB_BYTES_MAX for size in sizes):
            raise UsageError("sizes: expected numbers of bytes", why=f"the limit is {BLOB_BYTES_MAX >> 30} GiB")
        stored = {size for _, size, _ in (await asyncio.to_thread(self._blobs.files)).values()}
        sender = _identify_sender()
        begun_bytes = sum(upload.bytes for (key, _), upload in self._unfinished.items() if key == sender)
        if (needed_bytes := sum(size for size in sizes if size not in stored) - begun_bytes) > 0:
            await asyncio.to_thread(self._blobs.require_room, needed_bytes)
        return answer({})

    def _require_within(self, request: web.Request) -> None:
        if not self._is_within(residency := tuple(request.query.get("residency", "").split())):
            raise OutsideResidency(f"this site is outside {', '.join(residency):.200}")

    async def _receive(self, request: web.Request) -> web.Response:
        digest = read_digest(request.match_info["digest"])
        size, at = _read_count(request, "bytes"), _read_count(request, "at")
        self._require_within(request)
        piece = await self._read_piece(request)
        if at + len(piece) > size or (len(piece) % CHUNK_BYTES and at + len(piece) != size):
            raise UsageError("the piece does not fit the file", why=f"it must end after a multiple of {CHUNK_BYTES}")
        if not await self._is_stored(digest):
            if "room" in request.query:  # for all files that the client is about to send
                room_bytes = _read_count(request, "room", MODEL_FILES_MAX * BLOB_BYTES_MAX)
                await asyncio.to_thread(self._blobs.require_room, room_bytes)
            reached = await self._append((_identify_sender(), digest), size, at, piece)
            if reached < size:
                return answer(UploadProgress(at=reached, is_stored=False))
        self._on_stored(digest)
        return answer(UploadProgress(at=size, is_stored=True))

    async def _read_piece(self, request: web.Request) -> bytes:
        if not request.body_exists:
            return b""
        if (length := request.content_length) is None or length > UPLOAD_PIECE_BYTES_MAX:
            raise UsageError(f"a piece needs a Content-Length of at most {UPLOAD_PIECE_BYTES_MAX:,}")
        if self._places.locked():
            raise Busy("too many concurrent uploads", why=f"the limit is {PIECES_AT_ONCE_MAX}", mend="try again")
        piece = bytearray()
        async with self._places:
            with suppress(TimeoutError, web.RequestPayloadError):
                while part := await asyncio.wait_for(request.content.readany(), SILENCE_S):
                    piece += part
        if len(piece) != length:
            raise Malformed("the upload broke off", why=f"{len(piece):,} of {length:,} bytes")
        return bytes(piece)

    async def _is_stored(self, digest: Digest) -> bool:
        """Damaged data does not count, so that pushing a model again repairs it."""
        try:
            await self._blobs.recently_verified_path(digest)
            self._blobs.retain([digest])
        except (Busy, Corruption, NotFound):
            return False
        return True

    async def _append(self, name: tuple[bytes, Digest], size: int, at: int, piece: bytes) -> int:
        """Return how many bytes the site has now; all of them only if the blob is stored."""
        upload = self._unfinished.get(name)
        if upload is None:
            if at or (size and not piece):
                return 0
            await asyncio.to_thread(self._blobs.require_room, size)
            upload = await self._begin(name)
        async with upload.writing:
            if self._unfinished.get(name) is not upload:
                return 0
            upload.used_at = monotonic_s()
            if at != upload.bytes or (size and not piece):
                return min(upload.bytes, size - 1)
            try:
                await asyncio.to_thread(upload.file.add, piece)
                upload.bytes += len(piece)
                if upload.bytes < size:
                    return upload.bytes
                stored = await self._blobs.publish(upload.file)
            except BaseException:
                await self._discard(name, upload)
                raise
            await self._discard(name, upload)
        if stored != name[1]:
            self._on_stored(stored)  # nothing names it, so it is deleted in time
            raise Refused("the file has changed during its upload", mend="run the command again")
        return size

    async def _begin(self, name: tuple[bytes, Digest]) -> _Unfinished:
        if len(self._unfinished) >= UNFINISHED_MAX:
            await self._discard(*min(self._unfinished.items(), key=lambda item: item[1].used_at))
        begun = _Unfinished(await self._blobs.begin_incoming(), monotonic_s())
        if (upload := self._unfinished.setdefault(name, begun)) is not begun:
            await asyncio.to_thread(begun.file.close)
        return upload

    async def _discard(self, name: tuple[bytes, Digest], upload: _Unfinished) -> None:
        if self._unfinished.get(name) is upload:
            del self._unfinished[name]
        await asyncio.to_thread(upload.file.close)


def _identify_sender() -> bytes:
    """Return the id of the login's key; empty for the operator."""
    login = LOGIN.get()
    return login.key_id if login else b""


def _read_count(request: web.Request, key: str, most: int = BLOB_BYTES_MAX) -> int:
    text = request.query.get(key, "")
    if not (text.isascii() and text.isdecimal() and len(text) <= len(str(most))) or int(text) > most:
        raise UsageError(f"{key}: expected a number of bytes", why=f"the limit is {most >> 30} GiB")
    return int(text)
