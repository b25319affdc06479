"""Recognises the format of a data set by its content, without reading it."""

import os
import re
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path

from agent.foundation.errors import ConfigError
from agent.foundation.magic_numbers import SQLITE, ZIP
from agent.foundation.text_file_encoding import HEAD_BYTES as TEXT_HEAD_BYTES
from agent.foundation.text_file_encoding import encoding_of
from agent.training.idx_file_names import TRAINED_ON, find

HEAD_BYTES = 4096
LABEL = "label"
GZIP_MAGIC = b"\x1f\x8b"


class Format(StrEnum):
    """Formats of data sets, as a person names them."""

    IDX = "IDX images"
    IMAGES = "images"
    TEXTS = "text files"
    FILES = "files"
    SQLITE = "SQLite"
    PARQUET = "Parquet"
    JSON = "JSON"
    DELIMITED = "delimited text"


_STARTS = {SQLITE: Format.SQLITE, b"PAR1": Format.PARQUET}
_UNSUPPORTED = {
    ZIP: "an Excel or OpenDocument workbook, or another archive",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook",
    b"\x89HDF": "an HDF5 file",
    b"ARROW1": "an Arrow file",
}
"""Files that people often bind, by their first bytes."""
_SUFFIXES = {
    Format.IMAGES: frozenset(
        [".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".pgm", ".ppm"]
    ),
    Format.TEXTS: frozenset((".txt", ".text", ".md")),
}
JSON_SUFFIXES = {".json", ".jsonl", ".ndjson"}
_CONTROLS = re.compile(r"[\0-\x08\x0e-\x1f]")
CONTROLS_SHARE_MAX = 0.05
"""Share of control characters in text; exports leave some."""
_CLUTTER = {"thumbs.db", "desktop.ini", "__macosx"}
"""What Windows and macOS leave in folders; hidden files are left out too."""


class FormatUnsupported(ConfigError):
    """The data set has a format that cannot be read."""

    summary = "the site's data set has a format that cannot be read"


def format_of(path: Path) -> Format:
    """Return the format of a file or folder.

    Raises:
        FormatUnsupported: a known one that cannot be read; the text says how to convert it.
        OSError: it cannot be opened.
    """
    if path.is_dir():
        if find(path, TRAINED_ON, "images") is not None:
            return Format.IDX
        return format_of_files(list(files_in(path)))
    with path.open("rb") as file:
        head = file.read(HEAD_BYTES)
    for start, what in _UNSUPPORTED.items():
        if head.startswith(start):
            raise _unsupported(path, f"it is {what}")
    for start, found in _STARTS.items():
        if head.startswith(start):
            return found
    if JSON_SUFFIXES & {end.lower() for end in path.suffixes}:
        return Format.JSON
    if head.startswith(GZIP_MAGIC):
        with suppress(zlib.error):  # damaged: the reader tells
            head = zlib.decompressobj(wbits=zlib.MAX_WBITS | 16).decompress(head, HEAD_BYTES)
    text = head.decode(encoding_of(head[:TEXT_HEAD_BYTES]), "ignore").lstrip("\ufeff \t\r\n")
    if len(_CONTROLS.findall(text)) > len(text) * CONTROLS_SHARE_MAX:
        raise _unsupported(path, "it is neither text nor another known format")
    return Format.JSON if text.startswith(("{", "[")) else Format.DELIMITED


def _unsupported(path: Path, why: str) -> FormatUnsupported:
    mend = "save the table as CSV (in Excel: Save as, CSV UTF-8) or Parquet"
    return FormatUnsupported(f"cannot read {path}", why=why, mend=mend)


def files_in(folder: Path) -> Iterator[Path]:
    """Yield all files below a folder in alphabetical order, as paths relative to it."""
    for parent, folders, names in os.walk(folder):
        folders[:] = sorted(name for name in folders if _is_data(name))
        for name in sorted(filter(_is_data, names)):
            yield Path(parent, name).relative_to(folder)


def format_of_files(files: Sequence[Path]) -> Format:
    """Return what a folder's files are. If it has subfolders, files beside them describe the data."""
    labelled = [file for file in files if len(file.parts) > 1] or files
    for found, suffixes in _SUFFIXES.items():
        if labelled and all(file.suffix.lower() in suffixes for file in labelled):
            return found
    return Format.FILES


def _is_data(name: str) -> bool:
    return not name.startswith(".") and name.lower() not in _CLUTTER


def paths_read(path: Path) -> tuple[Path, ...]:
    """Return the paths that a process needs to read a data set: SQLite has a log beside the file while it is open."""
    beside = (path.with_name(f"{path.name}{end}") for end in ("-wal", "-shm"))
    return (path, *(one for one in beside if one.exists()))
