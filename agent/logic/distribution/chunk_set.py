"""A set of a blob's chunks as a bitmap: 128 KiB for the largest blob, where a ``set`` would take 64 MiB."""

from collections.abc import Iterable, Iterator, MutableSet


class ChunkSet(MutableSet[int]):
    """Indexes of chunks. Only one thread may change it."""

    def __init__(self, chunks: int, members: Iterable[int] = ()) -> None:
        """``chunks``: the number of chunks in the blob. Another ``ChunkSet`` of it is copied without a loop."""
        self.bitmap = bytearray(-(-chunks // 8))
        """As in ``ChunkAvailability``."""
        self._count = 0
        if isinstance(members, ChunkSet):
            self.bitmap[:], self._count = members.bitmap, len(members)
        else:
            for index in members:
                self.add(index)

    def __contains__(self, index: object) -> bool:
        """Whether the chunk is a member."""
        if not (isinstance(index, int) and 0 <= index >> 3 < len(self.bitmap)):
            return False
        return bool(self.bitmap[index >> 3] >> (index & 7) & 1)

    def __iter__(self) -> Iterator[int]:
        """The members in order."""
        return (8 * at + bit for at, byte in enumerate(self.bitmap) if byte for bit in range(8) if byte >> bit & 1)

    def __len__(self) -> int:
        """The number of members."""
        return self._count

    def add(self, value: int) -> None:
        """Add a chunk of the blob."""
        self._count += value not in self
        self.bitmap[value >> 3] |= 1 << (value & 7)

    def discard(self, value: int) -> None:
        """Remove a chunk, if it is a member."""
        if value in self:
            self._count -= 1
            self.bitmap[value >> 3] ^= 1 << (value & 7)
