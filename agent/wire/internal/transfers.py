"""Messages between a transfer process and its parent, which is the control process or the gateway.

The process's own channel carries only ``TransfersReady`` and the start of streams. Each stream has a further channel,
which its thread closes when it ends.
"""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import ID_BYTES
from agent.wire.blob_stream import OFFER_BYTES_MAX, RUN_CHUNKS_MAX
from agent.wire.membership_records import Identifier
from agent.wire.messagepack_codec import AtMost, Tagged


class StreamedBlob(Struct):
    """The blob of a stream."""

    store: str
    """The folder of this site's blobs."""
    digest: Identifier
    bytes: int
    chunk_bytes: int

    @property
    def chunks(self) -> int:
        """The number of its chunks."""
        return -(-self.bytes // self.chunk_bytes)

    def length(self, index: int) -> int:
        """Return the size of a chunk."""
        return min(self.chunk_bytes, self.bytes - index * self.chunk_bytes)


# --- parent -> transfer process ------------------------------------------------------------------
class StartSending(Struct):
    """Descriptors: the stream's channel, and the connection."""

    identity_dir: str
    peer: Identifier
    blob: StreamedBlob


class StartReceiving(Struct):
    """Descriptors: the stream's channel, the connection, and the partial file."""

    identity_dir: str
    peer: Identifier
    blob: StreamedBlob
    offer: Annotated[bytes, AtMost(OFFER_BYTES_MAX)]
    """Empty: all chunks come as they are."""


class FetchRun(Struct):
    """Ask the sender for a run of chunks, and store those that have these hashes."""

    first: int
    hashes: Annotated[bytes, AtMost(RUN_CHUNKS_MAX * ID_BYTES)]


class TurnGranted(Struct):
    """The answer to ``TurnAsked``."""

    bytes: int
    """How many may be sent; 0: there is no upload limit."""


class BasesGranted(Struct):
    """The answer to ``BasesAsked``."""

    bases: tuple[Identifier, ...]
    """Those that are here, and that the receiver may fetch."""
    graph: bytes
    """The first file of a model whose second file is the stream's blob; empty if there is none."""


# --- transfer process -> parent ------------------------------------------------------------------
class TransfersReady(Struct):
    """The process has started."""

    version: str
    """Of its program, which an upgrade may have replaced since the parent started."""


class TurnAsked(Struct):
    """The stream has so many bytes to send."""

    bytes: int


class BasesAsked(Struct):
    """The stream is about to code chunks, and its receiver has offered these bases."""

    bases: tuple[Identifier, ...]


class Received(Struct):
    """What has happened since the last such message. Chunks are reported in the order of their runs."""

    wire_bytes: int
    stored: int = 0
    """Chunks that were verified and written."""
    missing: int = 0
    """Chunks after those, which the sender does not have."""
    wrong: int = 0
    """Chunks after those, which could not be decoded or have another hash."""


class StreamFailed(Struct):
    """The last message of a stream that has ended with an error."""

    reason: str


TO_TRANSFERS = Tagged({1: StartSending, 2: StartReceiving, 3: FetchRun, 4: TurnGranted, 5: BasesGranted})
FROM_TRANSFERS = Tagged({1: TransfersReady, 2: TurnAsked, 3: Received, 4: StreamFailed, 5: BasesAsked})
