"""Shuffles more samples than fit into memory.

Too many samples are dealt at random into temporary files, and each of these is then shuffled in the same way. That
makes every order equally likely. The random numbers come from SHAKE-128, so they are the same with any Python.
"""

import hashlib
import os
import shutil
import struct
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import IO, Any, Final

from agent.drivers.datasets.sharding.format_interface import BLOCK_BYTES, COLUMN_BYTES_MIN, Block, SampleFormat
from agent.foundation.disk_space import FREE_BYTES_MIN, format_bytes
from agent.foundation.errors import UsageError

MEMORY_BYTES: Final = 128 << 20
"""So much is shuffled at once, which takes about three times as much memory. Another value gives other shards."""
SAMPLE_OVERHEAD_BYTES: Final = 128
"""What Python needs to hold and to sort a sample."""
BUCKETS: Final = 64
"""Each is an open file. Three levels of them hold 32 TiB, and stay below the 256 open files that macOS allows."""
WIDE_BUCKETS_MIN: Final = 4
"""Wide rows go into fewer buckets, on more levels, because each piece costs a fixed time for every column."""
PIECE_COLUMNS_MAX: Final = MEMORY_BYTES // COLUMN_BYTES_MIN
"""The columns of all pieces of one deal together, so that each has ``COLUMN_BYTES_MIN`` on average."""
_BUFFER_BYTES: Final = 8 << 10
"""Of each bucket. Python 3.14's default would take 8 MiB for each level."""
LARGE_FILES_FOLDER: Final = "/var/tmp"  # noqa: S108 - the files have no names
"""Unlike ``/tmp``, it is not kept in memory."""
_HEADER: Final = struct.Struct("<Q")
"""The size of a piece in a bucket."""


class SampleMixer:
    """Takes blocks, and passes their samples on in a random order. Close it, also after an error."""

    def __init__(self, format_: SampleFormat[Any], seed: str, pass_on: Callable[[Block[Any]], None]) -> None:
        """The same ``seed`` and blocks give the same order."""
        self._format, self._seed, self._pass_on = format_, seed, pass_on
        self._held: list[Block[Any]] = []
        self._held_bytes = self._deals = 0
        self._buckets: list[_Bucket] = []

    def add(self, block: Block[Any]) -> None:
        """Take samples; raises ``UsageError`` if the disk has no room for them."""
        if self._held_bytes >= MEMORY_BYTES:
            self._deal()
        self._held.append(block)
        self._held_bytes += block.bytes + block.length * SAMPLE_OVERHEAD_BYTES

    def finish(self) -> None:
        """Pass all samples on."""
        if self._buckets:
            self._deal()
            self._mix_buckets()
        elif self._held:
            self._shuffle()

    def close(self) -> None:
        """Delete the temporary files."""
        for bucket in self._buckets:
            bucket.close()

    def _take_held(self) -> Block[Any]:
        held, self._held, self._held_bytes = self._held, [], 0
        return self._format.merge(held)

    def _draw(self, count: int) -> bytes:
        return hashlib.shake_128(f"{self._seed} {self._deals}".encode()).digest(count)

    def _shuffle(self) -> None:
        block = self._take_held()
        keys = struct.unpack(f"<{block.length}Q", self._draw(8 * block.length))
        order = sorted(range(block.length), key=keys.__getitem__)
        step_bytes = max(BLOCK_BYTES, COLUMN_BYTES_MIN * block.columns)
        step = max(step_bytes * block.length // max(block.bytes, 1), 1)
        for start in range(0, block.length, step):
            self._pass_on(self._format.pick(block.samples, order[start : start + step]))

    def _deal(self) -> None:
        block = self._take_held()
        count = len(self._buckets) or _count_buckets(block.columns)
        while len(self._buckets) < count:
            self._buckets.append(_Bucket())
        hands: list[list[int]] = [[] for _ in range(count)]
        for position, byte in enumerate(self._draw(block.length)):
            hands[byte % count].append(position)
        self._deals += 1
        for bucket, positions in zip(self._buckets, hands, strict=True):
            if positions:
                bucket.write(self._format.spill(self._format.pick(block.samples, positions).samples))

    def _mix_buckets(self) -> None:
        for number, bucket in enumerate(self._buckets):
            with closing(SampleMixer(self._format, f"{self._seed}/{number}", self._pass_on)) as mixer:
                for piece in bucket.read():
                    for block in self._format.read_spilled(piece):
                        mixer.add(block)
                bucket.close()  # a site on this machine needs the room for the shards
                mixer.finish()


def _count_buckets(columns: int) -> int:
    """Return a power of two, so that a random byte chooses each bucket equally often."""
    count = BUCKETS
    while count > WIDE_BUCKETS_MIN and count * columns > PIECE_COLUMNS_MAX:
        count //= 2
    return count


class _Bucket:
    """A file without a name. No other user can open it, and it is gone however the process ends."""

    def __init__(self) -> None:
        has_folder = os.access(LARGE_FILES_FOLDER, os.W_OK)
        self._folder = os.environ.get("TMPDIR") or (LARGE_FILES_FOLDER if has_folder else tempfile.gettempdir())
        with self._explaining_errors():
            self._file: IO[bytes] = tempfile.TemporaryFile(buffering=_BUFFER_BYTES, dir=self._folder)  # noqa: SIM115 - see ``close``

    def write(self, piece: bytes) -> None:
        with self._explaining_errors():
            if shutil.disk_usage(self._folder).free < FREE_BYTES_MIN + len(piece):
                raise self._refusal(
                    f"that needs room for all of them, and {format_bytes(FREE_BYTES_MIN)} must stay free"
                )
            self._file.write(_HEADER.pack(len(piece)))
            self._file.write(piece)

    def read(self) -> Iterator[bytes]:
        with self._explaining_errors():
            self._file.seek(0)
            while header := self._file.read(_HEADER.size):
                yield self._file.read(*_HEADER.unpack(header))

    def close(self) -> None:
        with suppress(OSError):  # what a full disk has not taken is no longer needed
            self._file.close()

    @contextmanager
    def _explaining_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._refusal(error.strerror or str(error)) from None

    def _refusal(self, why: str) -> UsageError:
        mend = "set TMPDIR to a directory with more room, or give --keep-order if the samples are already mixed"
        return UsageError(f"cannot mix the samples in {self._folder}", why=why, mend=mend)
