"""Sends the chunks that a stream's receiver asks for; runs in a thread of the gateway's transfer process.

Chunks are not hashed here. A receiver that gets a wrong one asks for it again at the gateway's route for single chunks,
which verifies it and has a damaged blob repaired.
"""

import contextlib
import errno
import math
import os
import ssl
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from agent.drivers.blobs.file_writing import BlobFiles, name_of
from agent.drivers.processes.blocking_channel import BlockingChannel, closed_error
from agent.drivers.system.clock import monotonic_s
from agent.drivers.transfer.coding import Buffer, Encoder
from agent.foundation.errors import Malformed
from agent.foundation.ids import Digest
from agent.wire.blob_stream import FRAME, LENGTH, MISSING, OFFER_BYTES_MAX, RAW, RUN, RUN_CHUNKS_MAX
from agent.wire.internal.transfers import (
    FROM_TRANSFERS,
    TO_TRANSFERS,
    BasesAsked,
    BasesGranted,
    StreamedBlob,
    TurnAsked,
)

UNLIMITED_S: Final = 0.5
"""Without an upload limit, the gateway is asked again after this time: one may have been set."""
RATE_HALF_LIFE_S: Final = 1.0
REQUEST_WAIT_S_MAX: Final = 0.2
"""A longer wait for the next run means that the receiver wants nothing, and not that the link is slow."""


class LinkRate:
    """Estimates how fast the link takes bytes, from the time that the sender waits for it."""

    def __init__(self) -> None:
        self._bytes = self._waited_s = 0.0

    def note(self, sent_bytes: int, waited_s: float) -> None:
        """Add a wait, and what was sent in it."""
        kept = 0.5 ** (waited_s / RATE_HALF_LIFE_S)
        self._bytes = self._bytes * kept + sent_bytes
        self._waited_s = self._waited_s * kept + waited_s

    @property
    def bytes_per_s(self) -> float:
        """Infinite before the first byte."""
        return self._bytes / self._waited_s if self._bytes and self._waited_s else math.inf


class Sender:
    """The sending end of one stream."""

    def __init__(self, link: ssl.SSLSocket, parent: BlockingChannel, blob: StreamedBlob) -> None:
        self._link, self._parent, self._blob = link, parent, blob
        self._files = BlobFiles(Path(blob.store), reserve_bytes=0)
        self._frame = memoryview(bytearray(FRAME.size + blob.chunk_bytes))
        self._rate = LinkRate()
        self._unlimited_until = -math.inf

    def run(self) -> None:
        """Serve until the receiver closes the stream.

        Raises:
            OSError: the connection or the disk fails.
            AtollError: the receiver breaks the protocol, or the gateway has ended the stream.
        """
        with contextlib.suppress(EOFError):
            (length,) = LENGTH.unpack(self._read(LENGTH.size))
            if length > OFFER_BYTES_MAX:
                raise Malformed(f"an offer of {length:,} bytes", why=f"the limit is {OFFER_BYTES_MAX:,}")
            with contextlib.closing(Encoder(self._blob, self._read(length), self._ask_for_bases)) as encoder:
                while True:
                    self._send_run(self._read_run(), encoder)

    def _read_run(self) -> range:
        began = monotonic_s()
        first, count = RUN.unpack(self._read(RUN.size))
        self._rate.note(0, min(monotonic_s() - began, REQUEST_WAIT_S_MAX))
        if not 0 < count <= RUN_CHUNKS_MAX or first + count > self._blob.chunks:
            raise Malformed(f"a run of {count} chunks from {first}", why=f"the blob has {self._blob.chunks}")
        return range(first, first + count)

    def _send_run(self, run: range, encoder: Encoder) -> None:
        with self._open_blob(run) as (descriptor, held):
            for index in run:
                coding, length = MISSING, 0
                if held >> (index - run.start) & 1:
                    coding, length = self._fill_payload(descriptor, index, encoder)
                FRAME.pack_into(self._frame, 0, index, coding, length)
                self._send(self._frame[: FRAME.size + length])

    def _fill_payload(self, descriptor: int, index: int, encoder: Encoder) -> tuple[int, int]:
        """Put a chunk's payload into the frame; return its coding and length."""
        chunk = self._frame[FRAME.size : FRAME.size + self._blob.length(index)]
        try:
            is_whole = os.preadv(descriptor, [chunk], index * self._blob.chunk_bytes) == len(chunk)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            is_whole = False
        if not is_whole:  # a wrong chunk, so that the receiver has the damage looked at
            return RAW, 0
        coding, payload = encoder.encode(index, chunk, self._rate.bytes_per_s)
        if payload is not chunk:
            chunk[: len(payload)] = payload
        return coding, len(payload)

    @contextlib.contextmanager
    def _open_blob(self, run: range) -> Iterator[tuple[int, int]]:
        """Yield the blob's file, and a bit for each chunk of the run that it has."""
        files, digest = self._files, Digest(self._blob.digest)
        # The complete file is tried twice, because a fetch may rename the partial one meanwhile.
        for folder in (files.data, files.partial, files.data):
            try:
                held = -1 if folder is files.data else _read_bits(files.map_path(digest), run)
                descriptor = os.open(folder / name_of(digest), os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
            except FileNotFoundError:
                continue
            try:
                yield descriptor, held
            finally:
                os.close(descriptor)
            return
        yield -1, 0

    def _send(self, data: Buffer) -> None:
        began, rest = monotonic_s(), memoryview(data)
        while rest:
            allowed = self._wait_for_turn(len(rest))
            self._link.sendall(rest[:allowed])
            rest = rest[allowed:]
        self._rate.note(len(data), monotonic_s() - began)

    def _wait_for_turn(self, wanted_bytes: int) -> int:
        """Return how many of the bytes may go now. The gateway has the upload limit, for all streams and routes."""
        if monotonic_s() < self._unlimited_until:
            return wanted_bytes
        if granted := self._ask_gateway(TurnAsked(wanted_bytes)).bytes:
            return int(granted)
        self._unlimited_until = monotonic_s() + UNLIMITED_S
        return wanted_bytes

    def _ask_for_bases(self, bases: Sequence[bytes]) -> BasesGranted:
        granted: BasesGranted = self._ask_gateway(BasesAsked(tuple(bases)))
        return granted

    def _ask_gateway(self, question: TurnAsked | BasesAsked) -> Any:
        self._parent.send(FROM_TRANSFERS.pack(question))
        if (frame := self._parent.receive()) is None:
            raise closed_error()
        return TO_TRANSFERS.unpack(frame[0])

    def _read(self, count: int) -> bytes:
        data = bytearray()
        while len(data) < count:
            if not (piece := self._link.recv(min(count - len(data), 1 << 16))):
                raise EOFError
            data += piece
        return bytes(data)


def _read_bits(bitmap: Path, run: range) -> int:
    with bitmap.open("rb", buffering=0) as file:
        part = os.pread(file.fileno(), len(run) // 8 + 2, run.start // 8)
    return int.from_bytes(part, "little") >> run.start % 8
