"""Ranges of a change with 8 or 4 bits a value: the format ``atoll-q2``, for parts of updates and for a round's result.

A range covers exactly the values in a run of chunks of the float32 parameter file. After its header
(``agent.logic.training.quantized_range_header``) come its pieces (``quantization``) in order, each with its steps and
then its multiples. A piece ends where a tensor or a chunk ends, so no value depends on how many ranges there are.
Statistics (``is_statistic``) and tensors with fewer than two dimensions are exact.
"""

import hashlib
from bisect import bisect_left
from collections.abc import Sequence

from agent.foundation.errors import Malformed
from agent.logic.training.parameter_header import is_statistic
from agent.logic.training.quantized_range_header import HEADER_BYTES, MAGIC, RangeHeader, find_ranges
from agent.logic.training.update_ranges import cut
from agent.wire.catalog_documents import Job
from agent.wire.limits import CHUNK_BYTES
from agent.workers.aggregation.parameter_files import Stored, create_bytes, head_of
from agent.workers.aggregation.quantization import Piece, QuantizedValues, multiples_bytes, steps_bytes


class RangeLayout:
    """Where the pieces are in the ranges of a round's updates, or in those of its result."""

    def __init__(self, base: Stored, job: Job, round_: int, *, is_result: bool) -> None:
        """``base``: parameters of the job."""
        head, size = head_of(base)
        self._bits = job.result_bits if is_result else job.update_bits
        self._round, self._is_result = round_, is_result
        # A result is never the same blob as an update, which fewer sites may read, and which is deleted earlier.
        self._subject = hashlib.sha256(head + (job.id.encode() if is_result else b"")).digest()[:8]
        self._head_bytes, self.file_bytes = len(head), len(head) + size
        (self.chunks,) = cut(self.file_bytes, 1)
        """All chunks of the parameter file."""
        self._pieces: list[Piece] = []
        self._body_bytes = 0
        start = 0
        for name, tensor in base.tensors.items():
            is_exact = tensor.ndim <= 1 or is_statistic(name, base.tensors)
            self._add_tensor(name, start, tensor.size, is_exact=is_exact)
            start += tensor.size

    def _add_tensor(self, name: str, start: int, values: int, *, is_exact: bool) -> None:
        first = 0
        while first < values:
            in_chunk = (self._head_bytes + 4 * (start + first)) % CHUNK_BYTES
            size, offset = min(values - first, (CHUNK_BYTES - in_chunk) // 4), self._body_bytes
            multiples_at = None if is_exact else offset + steps_bytes(size)
            self._pieces.append(Piece(name, first, start + first, size, offset, multiples_at))
            self._body_bytes += 4 * size if is_exact else steps_bytes(size) + multiples_bytes(size, self._bits)
            first += size

    def create(self, descriptor: int, ranges: Sequence[range]) -> QuantizedValues:
        """Create a file with a range for each of these runs of chunks; their pieces are still to be written."""
        headers = [self._header(chunks) for chunks in ranges]
        content = create_bytes(descriptor, sum(HEADER_BYTES + header.body_bytes for header in headers))
        at = 0
        for header in headers:
            content[at : at + HEADER_BYTES] = header.packed()
            at += HEADER_BYTES + header.body_bytes
        return self.read([content], range(ranges[0].start, ranges[-1].stop))

    def read(self, files: Sequence[memoryview], chunks: range) -> QuantizedValues:
        """Return the change of these chunks, which the ranges in ``files`` must cover exactly and in order.

        Raises:
            Malformed: a range is misplaced, missing or doubled, or is of other parameters, bits or rounds.
        """
        parts = []
        for header, body in self._checked(files, chunks):
            first, end = self._first_piece(header.first_chunk), self._first_piece(header.end_chunk)
            parts.append((self._pieces[first:end], body, self._offset(first)))
        return QuantizedValues(self._bits, parts)

    def join(self, files: Sequence[memoryview], descriptor: int) -> None:
        """Write the ranges of all chunks as a single one; errors as ``read``."""
        found = self._checked(files, self.chunks)
        content = create_bytes(descriptor, HEADER_BYTES + self._body_bytes)
        content[:HEADER_BYTES] = self._header(self.chunks).packed()
        at = HEADER_BYTES
        for _, body in found:
            content[at : at + len(body)] = body
            at += len(body)

    def _checked(self, files: Sequence[memoryview], chunks: range) -> list[tuple[RangeHeader, memoryview]]:
        found = [part for content in files for part in _split(content)]
        reached = chunks.start
        for header, _ in found:
            if not reached == header.first_chunk < header.end_chunk <= chunks.stop:
                raise Malformed(
                    f"a range of the chunks from {header.first_chunk} to {header.end_chunk} is misplaced",
                    why=f"those from {reached} to at most {chunks.stop} are next",
                )
            self._check(header)
            reached = header.end_chunk
        if reached != chunks.stop:
            raise Malformed(f"the range of the chunks from {reached} to {chunks.stop} is missing")
        return found

    def _check(self, header: RangeHeader) -> None:
        if header.bits != self._bits:
            raise Malformed(f"a range has {header.bits} bits", why=f"{self._bits} are wanted")
        is_late_update = not self._is_result and header.round < self._round
        if header.round != self._round and not is_late_update:
            raise Malformed(f"a range is of round {header.round}", why=f"this is round {self._round}")
        if header._replace(round=self._round) != self._header(header.chunks):
            wanted = "this job's result" if self._is_result else "an update of these parameters"
            raise Malformed(f"a range is not part of {wanted}")

    def _header(self, chunks: range) -> RangeHeader:
        size = self._offset(self._first_piece(chunks.stop)) - self._offset(self._first_piece(chunks.start))
        return RangeHeader(self._bits, self._round, self._subject, chunks.start, chunks.stop, size)

    def _first_piece(self, chunk: int) -> int:
        """Return the number of the pieces before this chunk."""
        return bisect_left(self._pieces, (chunk * CHUNK_BYTES - self._head_bytes) // 4, key=lambda piece: piece.start)

    def _offset(self, piece: int) -> int:
        """Return the size of the pieces before this one."""
        return self._pieces[piece].floats_at if piece < len(self._pieces) else self._body_bytes


def is_quantized_range(content: memoryview) -> bool:
    """Whether a file has quantized ranges; regions and groups send their means as plain parameters."""
    return content[: len(MAGIC)] == MAGIC


def _split(content: memoryview) -> list[tuple[RangeHeader, memoryview]]:
    """Return the header and the body of each range in a file."""
    found = find_ranges(lambda length, at: bytes(content[at : at + length]), len(content))
    return [(header, content[place.start + HEADER_BYTES : place.stop]) for header, place in found]
