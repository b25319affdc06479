"""Reads the lines of a text file, which may be compressed, and names the line at which it is damaged."""

import io
import zlib
from collections.abc import Iterator
from gzip import GzipFile
from typing import Any, Final

import zstandard

from agent.foundation.errors import UsageError
from agent.foundation.magic_numbers import GZIP
from agent.foundation.text_file_encoding import HEAD_BYTES, encoding_of

_ZSTANDARD: Final = b"\x28\xb5\x2f\xfd"
_LFS_POINTER: Final = b"version https://git-lfs"
_PACKED_BYTES: Final = 4096
"""Unpacked at once; they may become 128 MiB."""


def refuse_lfs_pointer(name: str, file: io.BufferedReader) -> None:
    """Raise ``UsageError`` for what a clone without Git LFS has in the place of a large file."""
    if file.peek(len(_LFS_POINTER)).startswith(_LFS_POINTER):
        raise UsageError(f"{name} is only a pointer of Git LFS", mend="fetch the data with git lfs pull")


def read_lines(name: str, file: io.BufferedReader, chars_max: int) -> Iterator[tuple[int, str]]:
    r"""Yield each line with its number and its end, which is ``\n`` on any system. A longer line comes in pieces.

    Raises:
        UsageError: the file is damaged, or is not Unicode.
    """
    number = 1
    try:
        unpacked = _unpack(file)
        encoding = encoding_of(unpacked.peek(HEAD_BYTES)[:HEAD_BYTES])
        text = io.TextIOWrapper(unpacked, encoding, "surrogateescape")
        try:
            while line := text.readline(chars_max):
                if not line.isascii():
                    line.encode()
                if "\0" in line:
                    raise UsageError(
                        f"{name} line {number} is no text", why="it has a zero byte", mend="check the file's format"
                    )
                yield number, line
                number += line.endswith("\n")
        finally:
            if not text.closed:
                text.detach()  # or it would close the caller's file
    except UnicodeError:
        raise UsageError(
            f"{name} line {number} has a character that cannot be read",
            why="it is damaged, or in another encoding than Unicode",
            mend="convert the file to UTF-8, as with iconv -f cp1252 -t utf-8",
        ) from None
    except (EOFError, OSError, zlib.error, zstandard.ZstdError) as error:
        raise UsageError(
            f"{name} is damaged at or after line {number}", why=str(error), mend="download or write the file again"
        ) from None


def _unpack(file: io.BufferedReader) -> Any:
    head = file.peek(len(_ZSTANDARD))
    if head.startswith(GZIP):
        return GzipFile(fileobj=file)
    return io.BufferedReader(_ZstandardFile(file)) if head.startswith(_ZSTANDARD) else file


class _ZstandardFile(io.RawIOBase):
    """Fails on a file that is cut off, which the library's own reader takes for its end."""

    def __init__(self, file: io.BufferedReader) -> None:
        self._file = file
        self._library = zstandard.ZstdDecompressor(max_window_size=1 << 31)  # as `zstd --long=31` writes
        self._frame = self._library.decompressobj()
        self._unread = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._unread:
            packed = (self._frame.unused_data if self._frame.eof else b"") or self._file.read(_PACKED_BYTES)
            if not packed:
                if self._frame.eof:
                    return 0
                raise EOFError("it is cut off")
            if self._frame.eof:
                self._frame = self._library.decompressobj()
            self._unread = memoryview(self._frame.decompress(packed))
        count = min(len(buffer), len(self._unread))
        buffer[:count], self._unread = self._unread[:count], self._unread[count:]
        return count
