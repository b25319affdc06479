"""Reads a header and parts of other files as one file, which then needs no copy on a disk."""

import errno
import io
import os
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any, BinaryIO

from agent.foundation.frozen_struct import Struct

BUFFER_BYTES = 1 << 20


class FilePart(Struct):
    """The bytes of a file from ``start`` to before ``end``."""

    file: Path
    start: int
    end: int


class FileOfParts(Struct):
    """A file that is ``head``, followed by ``parts`` and ``tail``."""

    head: bytes
    parts: Sequence[FilePart]
    tail: bytes = b""

    @property
    def size(self) -> int:
        """Its length in bytes."""
        return len(self.head) + sum(part.end - part.start for part in self.parts) + len(self.tail)

    def open(self) -> BinaryIO:
        """Open it for reading, which raises ``OSError`` if a part cannot be read whole."""
        return io.BufferedReader(_Reader(self), BUFFER_BYTES)


class _Reader(io.RawIOBase):
    def __init__(self, whole: FileOfParts) -> None:
        self._whole, self._at = whole, 0
        self._starts = [*accumulate((part.end - part.start for part in whole.parts), initial=len(whole.head))]
        self._starts.append(whole.size)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._at = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._at, os.SEEK_END: self._starts[-1]}[whence]
        return self._at

    def readinto(self, buffer: Any) -> int:
        if self._at >= self._starts[-1]:
            return 0
        number = bisect_right(self._starts, self._at) - 1
        wanted = memoryview(buffer)[: self._starts[number + 1] - self._at]
        if number < 0:
            count = len(wanted)
            wanted[:] = self._whole.head[self._at : self._at + count]
        elif number == len(self._whole.parts):
            count = len(wanted)
            wanted[:] = self._whole.tail[self._at - self._starts[number] :][:count]
        else:
            part = self._whole.parts[number]
            with part.file.open("rb", buffering=0) as file:
                file.seek(part.start + self._at - self._starts[number])
                count = file.readinto(wanted)
            if wanted and not count:
                raise OSError(errno.EIO, "it has become shorter", str(part.file))
        self._at += count
        return count
