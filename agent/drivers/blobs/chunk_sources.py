"""What a fetch needs from the sites that have a blob, and from the file that receives it."""

from contextlib import AbstractAsyncContextManager
from typing import Protocol, runtime_checkable

from agent.foundation.ids import Digest, SiteId
from agent.logic.distribution.chunk_availability import ChunkAvailability
from agent.logic.distribution.chunk_set import ChunkSet
from agent.logic.distribution.manifest import Manifest
from agent.wire.internal.transfers import FetchRun, Received, StreamedBlob


class ChunkSource(Protocol):
    """Another site that provides chunks.

    All methods raise ``NotFound`` if the site lacks the data, and ``Unreachable`` or another ``RemoteFault`` if
    it does not answer properly. The caller verifies the data.
    """

    @property
    def name(self) -> str:
        """Unique name of the source, for logs and errors."""
        ...

    async def manifest(self, digest: Digest) -> bytes:
        """Return the blob's encoded manifest."""
        ...

    async def held(self, digest: Digest) -> ChunkAvailability:
        """Return which chunks the source has now."""
        ...

    async def chunk(self, digest: Digest, index: int) -> bytes:
        """Return the bytes of one chunk."""
        ...


class ChunkStream(Protocol):
    """A stream whose chunks another process verifies and writes."""

    def post(self, message: FetchRun) -> None:
        """Ask for a run."""
        ...

    async def receive(self) -> Received:
        """Wait for news; ``Unreachable`` when the stream has ended."""
        ...


@runtime_checkable
class StreamingSource(ChunkSource, Protocol):
    """A source that may also send streams."""

    @property
    def site(self) -> SiteId:
        """The member that it is."""
        ...

    @property
    def streams(self) -> bool:
        """Whether its release does."""
        ...

    @property
    def round_trip_s(self) -> float | None:
        """None: not measured."""
        ...

    async def layout(self, digest: Digest) -> bytes:
        """Return the blob's encoded layout of tensors; only if it ``streams``."""
        ...

    def stream(self, blob: StreamedBlob, file: int, offer: bytes) -> AbstractAsyncContextManager[ChunkStream]:
        """Open a stream into the file with this descriptor; nothing is written after the block.

        ``offer``: see ``agent.wire.blob_stream``.

        Raises:
            Busy: one of the sites takes no stream now.
            Unreachable: no connection.
        """
        ...


class ChunkSink(Protocol):
    """Stores chunks. Synchronous; called in threads, ``write`` and ``note_stored`` from several at once."""

    found_bytes: int
    """What ``open`` has found intact so far; it may be read meanwhile."""

    def known_manifest(self) -> bytes | None:
        """Return the encoded manifest if it is stored already."""
        ...

    def open(self, encoded: bytes, manifest: Manifest) -> ChunkSet:
        """Store the manifest; return the chunks that are here."""
        ...

    def write(self, manifest: Manifest, index: int, data: bytes) -> bool:
        """Verify and store a chunk; False if its hash is wrong."""
        ...

    def for_streams(self, manifest: Manifest) -> tuple[StreamedBlob, int]:
        """Return what a stream needs to write into the open file: the blob, and a descriptor. Does not block."""
        ...

    def note_stored(self, chunks: range) -> None:
        """Record chunks that a stream has verified and written."""
        ...

    def publish(self) -> None:
        """Make the complete blob durable."""
        ...

    def close(self) -> None:
        """Close the file; always called once at the end."""
        ...
