"""Reads and creates the files that are named on the command line."""

import os
import sys
from contextlib import nullcontext
from io import TextIOWrapper
from pathlib import Path
from typing import BinaryIO, TextIO

from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import (
    HEAD_BYTES,
    INVISIBLE,
    decode_spreadsheet,
    decode_text,
    encoding_of,
    first_line,
)

_WIDTHS = {"utf-16": 2, "utf-16-le": 2, "utf-16-be": 2, "utf-32": 4}
"""Bytes of a line's end; in all other encodings it is one."""


def unreadable(what: object, error: OSError) -> UsageError:
    """The error for a file, named by the caller, that could not be opened or read."""
    return UsageError(
        f"{what} cannot be read",
        why=error.strerror or str(error),
        mend="check that the file exists and that you may read it",
    )


def unwritable(path: Path, error: OSError, mend: str = "") -> UsageError:
    """The error for a file that could not be created or written."""
    return UsageError(f"{path} cannot be written", why=error.strerror or str(error), mend=mend)


def create_private(path: Path) -> BinaryIO:
    """Create a file that only its owner may read, and open it.

    Raises:
        OSError: it exists already, or cannot be created.
    """
    return os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600), "w+b")


def read_text(path: Path, bytes_max: int) -> str:
    """The file's text, however it was saved; ``-`` is standard input.

    The size is limited because a device may be given by mistake.

    Raises:
        UsageError: it cannot be read, is too long, or holds a character that cannot be read.
    """
    return decode_text(_read_bytes(path, bytes_max), "the input" if str(path) == "-" else path)


def read_spreadsheet_text(path: Path, bytes_max: int) -> str:
    """As ``read_text``, but what is not Unicode is read in code page 1252, in which Excel saves CSV files.

    Raises:
        UsageError: it cannot be read, is too long, or is a workbook.
    """
    return decode_spreadsheet(_read_bytes(path, bytes_max), path)[0]


def _read_bytes(path: Path, bytes_max: int) -> bytes:
    try:
        if str(path) == "-":
            data = sys.stdin.buffer.read(bytes_max + 1)
        else:
            with path.open("rb") as file:
                data = file.read(bytes_max + 1)
    except OSError as error:
        raise unreadable(path, error) from None
    if len(data) > bytes_max:
        raise UsageError(f"{path} is too long", why=f"the limit is {bytes_max:,} bytes")
    return data


def read_line(path: Path, bytes_max: int) -> str:
    """The first line that is not blank, as it stands, however the file was saved; empty if there is none.

    Raises:
        UsageError: as ``read_text``.
    """
    source = "the input" if str(path) == "-" else path
    return first_line(decode_text(first_line_bytes(path, bytes_max), source))


def first_line_bytes(path: Path, bytes_max: int) -> bytes:
    """The file's bytes to the end of its first line that is not blank; ``-`` is standard input.

    It does not wait for more: a program that answers through a pipe may keep it open.

    Raises:
        UsageError: it cannot be read, or the line is too long.
    """
    data = b""
    try:
        with nullcontext(sys.stdin.buffer) if str(path) == "-" else path.open("rb") as file:
            while len(data) <= bytes_max and (line := file.readline(bytes_max + 1 - len(data))):
                data += line
                encoding = encoding_of(data[:HEAD_BYTES])
                width = _WIDTHS.get(encoding, 1)
                data += file.read(-len(data) % width)  # the rest of the line's end
                if "\n" in data.decode(encoding, "replace").strip(INVISIBLE).lstrip():
                    break
    except OSError as error:
        raise unreadable(path, error) from None
    if len(data) > bytes_max:
        raise UsageError(f"{path} is too long", why=f"the limit is {bytes_max:,} bytes")
    return data


def open_text(path: Path) -> TextIO:
    """A long text, to be read line by line; what cannot be read in it is replaced.

    Raises:
        OSError: it cannot be opened.
    """
    file = path.open("rb")
    encoding = encoding_of(file.peek(HEAD_BYTES)[:HEAD_BYTES])  # a pipe cannot be read twice
    return TextIOWrapper(file, encoding=encoding, errors="replace")
