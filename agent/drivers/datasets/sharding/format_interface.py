"""What the cutting of shards needs from each format."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from io import BufferedReader
from typing import Final, Generic, Literal, NamedTuple, TypeVar

from agent.drivers.datasets.sharding.source_files import SourceFile
from agent.logic.datasets.index import DatasetIndex, Format, Shard

Samples = TypeVar("Samples")
TextSample = Literal["passage", "line", "paragraph", "file"]
TokenType = Literal["uint16", "uint32", "int32", "int64"]

BLOCK_BYTES: Final = 1 << 20
"""About so much is read at once."""
COLUMN_BYTES_MIN: Final = 8 << 10
"""Of each column in a shard. Parquet spends some 300 bytes on a column, and as much time as on a few hundred values."""
SAMPLE_BYTES_MAX: Final = 64 << 20
"""Twenty long novels. A file without line ends must not fill the memory."""
PASSAGE_CHARS: Final = 4000
"""About a thousand tokens of English."""


@dataclass(frozen=True, slots=True)
class ShardingOptions:
    """What the user has said about the files; the names are those of the flags of ``atoll dataset push``."""

    format: Format | None = None
    exclude: Sequence[str] = ()
    sample: TextSample | None = None
    passage_chars: int | None = None
    columns: Sequence[str] = ()
    dtype: TokenType | None = None
    sequence: int | None = None
    keep_order: bool = False
    holdout: float | None = None
    shard_bytes: int | None = None


class Block(NamedTuple, Generic[Samples]):
    """Some samples, at least one."""

    samples: Samples
    length: int
    bytes: int
    """Without compression."""
    layout: object = None
    """Only blocks with equal layouts can be in one shard."""
    columns: int = 1
    """Each is stored by itself, at a fixed cost for each shard."""


@dataclass
class SampleFormat(ABC, Generic[Samples]):
    """Reads the files of one push in order, and remembers what must be the same in all of them."""

    options: ShardingOptions
    notes: list[str] = field(default_factory=list)
    """What the user should know."""

    @abstractmethod
    def read(self, source: SourceFile, file: BufferedReader) -> Iterator[Block[Samples]]:
        """Yield the samples of a file; ``UsageError`` names the place of damaged or inconsistent ones."""

    def end_role(self) -> None:
        """All files for training, or all for validation, have been read."""

    @abstractmethod
    def pick(self, samples: Samples, positions: Sequence[int]) -> Block[Samples]:
        """Return some of a block's samples, without keeping the others in memory."""

    @abstractmethod
    def merge(self, blocks: Sequence[Block[Samples]]) -> Block[Samples]:
        """Return the samples of all blocks; raises ``UsageError`` if no layout can hold them all."""

    @abstractmethod
    def join(self, parts: Sequence[Samples]) -> bytes:
        """Return the contents of a shard."""

    def spill(self, samples: Samples) -> bytes:
        """Return samples as a piece of a temporary file."""
        return self.join([samples])

    @abstractmethod
    def read_spilled(self, data: bytes) -> Iterator[Block[Samples]]:
        """Yield the samples that ``spill`` was given."""

    @abstractmethod
    def index(self, shards: tuple[Shard, ...]) -> DatasetIndex:
        """Return the index, once all files are read."""
