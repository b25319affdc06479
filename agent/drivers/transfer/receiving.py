"""Receives, verifies and writes the chunks of a stream; runs in a thread of the control process's transfer process.

One thread also passes on the parent's requests, because a TLS session cannot be used by two at once.
"""

import hashlib
import os
import select
import ssl
from collections import deque
from typing import Final

from agent.drivers.blobs.file_writing import WRITE_BACK_BYTES
from agent.drivers.processes.blocking_channel import BlockingChannel, closed_error
from agent.drivers.system import linux_calls
from agent.drivers.system.clock import monotonic_s
from agent.drivers.transfer.coding import Buffer, Decoder
from agent.foundation.errors import Malformed
from agent.foundation.ids import ID_BYTES
from agent.wire.blob_stream import FRAME, LENGTH, MISSING, RUN
from agent.wire.internal.transfers import FROM_TRANSFERS, TO_TRANSFERS, FetchRun, Received, StreamedBlob

REPORT_S: Final = 0.02
"""Stored chunks are reported together, at the end of their run or after this time."""
SIGN_OF_LIFE_S: Final = 1.0
"""Interval of reports while a slow chunk arrives."""


class Receiver:
    """The receiving end of one stream."""

    def __init__(
        self, link: ssl.SSLSocket, parent: BlockingChannel, blob: StreamedBlob, file: int, decoder: Decoder
    ) -> None:
        """``file``: the descriptor of the partial file."""
        self._link, self._parent, self._blob, self._file, self._decoder = link, parent, blob, file, decoder
        self._runs: deque[FetchRun] = deque()
        """Asked for and not yet begun; the parent's window bounds them."""
        self._header = memoryview(bytearray(FRAME.size))
        self._payload = memoryview(bytearray(blob.chunk_bytes))
        self._wire_bytes = self._stored = self._unflushed_bytes = 0
        self._reported_at = monotonic_s()
        self._waiting = select.poll()
        self._waiting.register(parent, select.POLLIN)
        self._waiting.register(link, select.POLLIN)
        link.setblocking(False)

    def run(self) -> None:
        """Receive until an error, which is also how the parent ends the stream.

        Raises:
            OSError: the connection or the disk fails.
            AtollError: the sender breaks the protocol, or the parent has ended the stream.
        """
        self._write(LENGTH.pack(len(self._decoder.offer)) + self._decoder.offer)
        while True:
            self._read_into(self._header)
            if not self._runs:
                raise Malformed("a chunk that was not asked for")
            self._receive_run(self._runs.popleft())

    def _receive_run(self, run: FetchRun) -> None:
        """The header of its first frame has been read."""
        for number in range(len(run.hashes) // ID_BYTES):
            if number:
                self._read_into(self._header)
            self._receive_chunk(run.first + number, run.hashes[number * ID_BYTES : (number + 1) * ID_BYTES])
            if monotonic_s() >= self._reported_at + REPORT_S:
                self._report()
            self._pass_on_requests()
        self._report()

    def _receive_chunk(self, index: int, wanted_hash: bytes) -> None:
        sent_index, coding, length = FRAME.unpack(self._header)
        if sent_index != index or length > self._blob.length(index):
            raise Malformed(f"{length:,} bytes of chunk {sent_index} came in place of chunk {index}")
        payload = self._payload[:length]
        self._read_into(payload)
        if coding == MISSING:
            self._report(missing=1)
            return
        try:
            chunk = self._decoder.decode(index, coding, payload)
        except Malformed:
            chunk = b""
        if len(chunk) == self._blob.length(index) and hashlib.sha256(chunk).digest() == wanted_hash:
            self._store(index, chunk)
        else:
            self._report(wrong=1)

    def _store(self, index: int, chunk: Buffer) -> None:
        rest, at = memoryview(chunk), index * self._blob.chunk_bytes
        while rest:
            written = os.pwrite(self._file, rest, at)
            rest, at = rest[written:], at + written
        self._stored += 1
        self._unflushed_bytes += len(chunk)
        if self._unflushed_bytes >= WRITE_BACK_BYTES:
            self._unflushed_bytes = 0
            linux_calls.start_write_back(self._file)

    def _report(self, missing: int = 0, wrong: int = 0) -> None:
        if self._wire_bytes or self._stored or missing or wrong:
            self._send_report(Received(self._wire_bytes, self._stored, missing, wrong))

    def _send_report(self, report: Received) -> None:
        self._parent.send(FROM_TRANSFERS.pack(report))
        self._wire_bytes, self._stored, self._reported_at = 0, 0, monotonic_s()

    def _read_into(self, buffer: memoryview) -> None:
        filled, size = 0, len(buffer)
        while filled < size:
            try:
                count = self._link.recv_into(buffer[filled:], size - filled)
            except ssl.SSLWantReadError:
                self._wait_for_data()
                continue
            if not count:
                raise ConnectionResetError("the sender has closed the stream")
            filled += count
            self._wire_bytes += count

    def _wait_for_data(self) -> None:
        ready = dict(self._waiting.poll(1000 * REPORT_S if self._stored else None))
        if self._parent.fileno() in ready:
            self._pass_on_requests()
        # Bytes count as a sign of life before their TLS record is complete, which takes long on the slowest links.
        if self._stored or self._link.fileno() in ready:
            due_at = self._reported_at + (REPORT_S if self._stored else SIGN_OF_LIFE_S)
            if monotonic_s() >= due_at:
                self._send_report(Received(self._wire_bytes, self._stored))

    def _pass_on_requests(self) -> None:
        if (frames := self._parent.receive_waiting()) is None:
            raise closed_error()
        runs = [TO_TRANSFERS.unpack(data) for data, _ in frames]
        self._runs += runs
        self._write(b"".join(RUN.pack(run.first, len(run.hashes) // ID_BYTES) for run in runs))

    def _write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[self._link.send(rest) :]
            except ssl.SSLWantWriteError:
                writable = select.poll()
                writable.register(self._link, select.POLLOUT)
                writable.poll()
            else:
                if monotonic_s() >= self._reported_at + SIGN_OF_LIFE_S and rest:  # a long offer on a slow link
                    self._send_report(Received(self._wire_bytes, self._stored))
