"""The two ends of a stream's coding. Only the transfer process imports this.

The receiver offers its bases (``agent.drivers.blobs.chunk_reuse``), and the sender decides for each chunk whether to
code it. Each end is used by one thread. A decoder need not be right: each chunk is verified after it, and one that is
wrong is fetched again without a coding. Nothing is loaded or opened until a chunk is coded, which on a fast link is
never.
"""

import os
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from time import thread_time
from typing import TYPE_CHECKING

from agent.drivers.blobs.base_files import BaseFiles
from agent.drivers.blobs.file_writing import BlobFiles
from agent.drivers.blobs.layout_files import LayoutFiles
from agent.foundation.errors import Malformed
from agent.foundation.ids import Digest
from agent.logic.distribution.base_offer import BaseOffer, encode_offer, parse_offer
from agent.logic.distribution.coding_choice import CodingChoice
from agent.wire.blob_stream import PIECES, RAW
from agent.wire.internal.transfers import BasesGranted, StreamedBlob

if TYPE_CHECKING:
    from agent.logic.distribution.chunk_coding import ChunkDecoder, ChunkEncoder

Buffer = bytes | memoryview


class _Coding:
    """What both ends have."""

    def __init__(self, blob: StreamedBlob, offer: bytes) -> None:
        """An empty offer allows only raw chunks; ``Malformed`` if it is damaged."""
        self._blob, self._is_coded = blob, bool(offer)
        self._offer = parse_offer(offer) if offer else BaseOffer()
        self._store = BlobFiles(Path(blob.store), reserve_bytes=0)
        self._files = BaseFiles(self._store.data)

    def _read_base(self, number: int, start: int, length: int) -> bytes:
        bases = self._offer.bases
        return self._files.read(Digest(bases[number]), start, length) if number < len(bases) else b""

    def close(self) -> None:
        """Close the bases."""
        self._files.close()


class Encoder(_Coding):
    """The sender's end."""

    def __init__(self, blob: StreamedBlob, offer: bytes, ask: Callable[[Sequence[bytes]], BasesGranted]) -> None:
        """``ask`` asks the gateway which of some bases may be used for this receiver."""
        super().__init__(blob, offer)
        self._ask = ask
        self._choice = CodingChoice(is_metered=self._offer.is_metered)

    def encode(self, index: int, chunk: memoryview, link_bytes_per_s: float) -> tuple[int, Buffer]:
        """Return a coding, and a payload that is no longer than the chunk. The rate is infinite until it is known."""
        if not (self._is_coded and self._choice.should_code(link_bytes_per_s)):
            return RAW, chunk
        encoder, began = self._encoder, thread_time()
        payload = encoder.encode(index * self._blob.chunk_bytes, chunk)
        self._choice.note(len(chunk) - len(payload), thread_time() - began)
        return (PIECES, payload) if len(payload) < len(chunk) else (RAW, chunk)

    @cached_property
    def _encoder(self) -> "ChunkEncoder":
        offer = self._offer
        granted = self._ask([base for number, base in enumerate(offer.bases) if offer.spans_of(number)])
        spans = {number: offer.spans_of(number) for number, base in enumerate(offer.bases) if base in granted.bases}
        graph = Digest(granted.graph) if granted.graph else None
        layout = LayoutFiles(self._store).get(Digest(self._blob.digest), self._blob.bytes, graph)
        _keep_numpy_to_one_thread()
        from agent.logic.distribution.chunk_coding import ChunkEncoder  # noqa: PLC0415 - loads numpy

        return ChunkEncoder(layout, spans, self._read_base)


class Decoder(_Coding):
    """The receiver's end."""

    def __init__(self, blob: StreamedBlob, offer: bytes) -> None:
        """Open the offered bases, so that they can be read even if they are removed meanwhile."""
        super().__init__(blob, offer)
        usable = [number for number, base in enumerate(self._offer.bases) if self._files.open(Digest(base))]
        self.offer = offer and encode_offer(self._offer.with_only(usable))
        """Without the bases that are gone already."""

    def decode(self, index: int, coding: int, payload: memoryview) -> Buffer:
        """Return the chunk; raises ``Malformed``."""
        if coding == RAW:
            return payload
        if coding != PIECES or not self._is_coded:
            raise Malformed(f"chunk {index} has the coding {coding}, which was not offered")
        return self._decoder.decode(payload, self._blob.length(index))

    @cached_property
    def _decoder(self) -> "ChunkDecoder":
        _keep_numpy_to_one_thread()
        from agent.logic.distribution.chunk_coding import ChunkDecoder  # noqa: PLC0415 - loads numpy

        return ChunkDecoder(self._read_base)


def _keep_numpy_to_one_thread() -> None:
    """Its BLAS, which is not used here, would start a thread for each core when it is loaded."""
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
