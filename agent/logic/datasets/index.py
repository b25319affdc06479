"""The index of a shared dataset: its format, its columns and its shards.

The index is a blob, so its digest names exactly one version of the data.
"""

from itertools import accumulate
from typing import Annotated, Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import ID_BYTES, Digest
from agent.wire.messagepack_codec import AtMost, Length, Range, omitted, pack, unpack

SHARDS_MAX: Final = 65_536
"""Every site of a job keeps the index in memory."""
SHARD_BYTES_MAX: Final = 1 << 30
"""Also without compression, because a trainer unpacks a shard in memory."""
COLUMNS_MAX: Final = 4096
COLUMN_NAME_CHARS_MAX: Final = 256
INDEX_BYTES_MAX: Final = 8 << 20
"""Room for the most shards and columns."""

TEXT: Final = "text"
"""The only column of a dataset of text files."""
TOKENS: Final = "tokens"
"""The only column of a dataset of token files."""

Format = Literal["parquet", "jsonl", "text", "tokens"]
Role = Literal["train", "val"]
ColumnKind = Literal["integer", "number", "boolean", "text", "nested"]
_Count = Annotated[int, Range(0, 1 << 62)]


class Shard(Struct):
    """A blob with whole samples.

    It is a Parquet file, tokens as little-endian unsigned integers, or, for the other formats, JSON Lines in
    Zstandard.
    """

    digest: Annotated[Digest, Length(ID_BYTES)]
    bytes: Annotated[int, Range(1, SHARD_BYTES_MAX)]
    samples: Annotated[int, Range(1, SHARD_BYTES_MAX)]
    role: Role = "train"


class DatasetColumn(Struct):
    """A column with the kind that fits all of its values, so that every batch has the same types."""

    name: Annotated[str, AtMost(COLUMN_NAME_CHARS_MAX)]
    kind: ColumnKind
    has_gaps: bool = omitted(False)
    """It is a column of numbers, and some rows have none."""
    needs_type: bool = omitted(False)
    """float32 would round one of its numbers beyond 2**24, so a job that reads it has to name its type."""


class DatasetIndex(Struct):
    """One version of a dataset. Samples are numbered from 0, through all shards in their order."""

    format: Format
    shards: Annotated[tuple[Shard, ...], AtMost(SHARDS_MAX)]
    columns: Annotated[tuple[DatasetColumn, ...], AtMost(COLUMNS_MAX)] = ()
    """Empty for tokens."""
    sequence: _Count = 0
    """Tokens in a sample; 0 for the other formats."""
    token_bytes: Literal[0, 2, 4] = 0

    @property
    def bytes(self) -> int:
        """The size of all shards."""
        return sum(shard.bytes for shard in self.shards)

    def places(self, role: Role) -> tuple[int, ...]:
        """Return the places in ``shards`` of those with this role."""
        return tuple(place for place, shard in enumerate(self.shards) if shard.role == role)

    def samples(self, role: Role) -> int:
        """Return the number of samples with this role."""
        return sum(shard.samples for shard in self.shards if shard.role == role)

    def first_sample_ids(self) -> tuple[int, ...]:
        """Return the number of each shard's first sample."""
        return tuple(accumulate((shard.samples for shard in self.shards), initial=0))[:-1]


def encode_index(index: DatasetIndex) -> bytes:
    """Return the contents of the index's blob."""
    return pack(index)


def decode_index(encoded: bytes) -> DatasetIndex:
    """Read the contents of an index's blob; ``Malformed`` if it is none."""
    return unpack(DatasetIndex, encoded, INDEX_BYTES_MAX)
