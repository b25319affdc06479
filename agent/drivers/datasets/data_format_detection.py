"""Recognises the format of a data set by its content, without reading it."""

import os
import re
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from zipfile import ZipFile

from agent.drivers.datasets.folder_layouts import coco_files, is_yolo
from agent.drivers.datasets.idx_file_names import TRAINED_ON, find
from agent.foundation.errors import ConfigError
from agent.foundation.magic_numbers import GZIP, SQLITE, ZIP
from agent.foundation.text_file_encoding import HEAD_BYTES as TEXT_HEAD_BYTES
from agent.foundation.text_file_encoding import encoding_of
from agent.foundation.zip_errors import ZIP_ERRORS

HEAD_BYTES = 4096
IMAGE, LABEL, BOXES, LABELS, PATH = "image", "label", "boxes", "labels", "path"
"""Columns of folders."""


class Format(StrEnum):
    """Formats of data sets, as a person names them."""

    IDX = "IDX images"
    IMAGES = "images"
    YOLO = "images with YOLO boxes"
    COCO = "images with COCO boxes"
    TEXTS = "text files"
    FILES = "files"
    SQLITE = "SQLite"
    PARQUET = "Parquet"
    WORKBOOK = "a workbook"
    JSON = "JSON"
    DELIMITED = "delimited text"


WITH_BOXES = (Format.YOLO, Format.COCO)
_OLD_OFFICE = b"\xd0\xcf\x11\xe0"
_WORKBOOK_PARTS = {"xl/workbook.xml", "xl/workbook.bin", "content.xml"}
_STARTS = {SQLITE: Format.SQLITE, b"PAR1": Format.PARQUET}
_UNSUPPORTED = {
    ZIP: "an archive, or a damaged workbook",
    _OLD_OFFICE: "a workbook with a password, or another file of Microsoft Office",
    b"\x89HDF": "an HDF5 file",
    b"ARROW1": "an Arrow file",
}
"""Files that people often bind, by their first bytes."""
_SUFFIXES = {
    Format.IMAGES: frozenset([".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".pgm", ".ppm"]),
    Format.TEXTS: frozenset((".txt", ".text", ".md")),
}
JSON_SUFFIXES = {".json", ".jsonl", ".ndjson"}
_CONTROLS = re.compile(r"[\0-\x08\x0e-\x1f]")
CONTROLS_SHARE_MAX = 0.05
"""Share of control characters in text; exports leave some."""
_CLUTTER = {"thumbs.db", "desktop.ini", "$recycle.bin", "system volume information", "__macosx", "lost+found", "@eadir"}
"""What Windows, macOS, Linux and Synology's storage leave in folders; hidden files are left out too."""


class FormatUnsupported(ConfigError):
    """The data set has a format that cannot be read."""

    summary = "the site's dataset has a format that cannot be read"


def format_of(path: Path, *, wants_paths: bool = False) -> Format:
    """Return the format of a file or folder; ``wants_paths``: see ``format_of_files``.

    Raises:
        FormatUnsupported: a known one that cannot be read; the text says how to convert it.
        OSError: it cannot be opened.
    """
    if path.is_dir():
        if find(path, TRAINED_ON, "images") is not None:
            return Format.IDX
        files = list(files_in(path))
        boxes = None if wants_paths else _format_of_boxes(path, files)
        return boxes or format_of_files(files, wants_paths=wants_paths)
    return _format_of_file(path)


def _format_of_file(path: Path) -> Format:
    with path.open("rb") as file:
        head = file.read(HEAD_BYTES)
    if _is_workbook(path, head):
        return Format.WORKBOOK
    if path.suffix.lower() in (".yaml", ".yml"):
        why, mend = "it only describes a dataset", "name the directory with both its images and boxes"
        raise FormatUnsupported(f"cannot read {path}", why=why, mend=mend)
    for start, what in _UNSUPPORTED.items():
        if head.startswith(start):
            raise _unsupported(path, f"it is {what}")
    for start, found in _STARTS.items():
        if head.startswith(start):
            return found
    if JSON_SUFFIXES & {end.lower() for end in path.suffixes}:
        return Format.JSON
    if head.startswith(GZIP):
        with suppress(zlib.error):  # the file is damaged, which the reader will report
            head = zlib.decompressobj(wbits=zlib.MAX_WBITS | 16).decompress(head, HEAD_BYTES)
    text = head.decode(encoding_of(head[:TEXT_HEAD_BYTES]), "ignore").lstrip("\ufeff \t\r\n")
    if len(_CONTROLS.findall(text)) > len(text) * CONTROLS_SHARE_MAX:
        raise _unsupported(path, "it is neither text nor another known format")
    return Format.JSON if text.startswith(("{", "[")) else Format.DELIMITED


def _format_of_boxes(folder: Path, files: Sequence[Path]) -> Format | None:
    if not (images := images_among(files)):
        return None
    if is_yolo(folder, files, images):
        return Format.YOLO
    return Format.COCO if coco_files(folder, files) else None


def _is_workbook(path: Path, head: bytes) -> bool:
    if head.startswith(ZIP):
        with suppress(*ZIP_ERRORS), ZipFile(path) as archive:
            return not _WORKBOOK_PARTS.isdisjoint(archive.namelist())
    return head.startswith(_OLD_OFFICE) and path.suffix.lower() == ".xls"


def _unsupported(path: Path, why: str) -> FormatUnsupported:
    mend = "save the table as CSV (in Excel: Save as, CSV UTF-8) or Parquet"
    mend += "; unpack an archive, and name its file or directory" if "archive" in why else ""
    return FormatUnsupported(f"cannot read {path}", why=why, mend=mend)


def files_in(folder: Path) -> Iterator[Path]:
    """Yield all files below a folder in alphabetical order, as paths relative to it; symbolic links are followed.

    Raises:
        OSError: a folder cannot be read, or a link leads nowhere.
    """
    return (file for file, entry in _walk(folder) if entry.is_file())


def links_out_of(folder: Path) -> Iterator[tuple[Path, Path]]:
    """Yield the symbolic links that ``files_in`` follows out of a folder, each with its target.

    Raises the same errors as ``files_in``.
    """
    inside = folder.resolve()
    for link, entry in _walk(folder):
        if entry.is_symlink() and not (target := Path(entry.path).resolve()).is_relative_to(inside):
            yield link, target


def _walk(folder: Path) -> Iterator[tuple[Path, os.DirEntry[str]]]:
    """Yield everything below a folder.

    A link is skipped if it leads to a folder above itself, or to a folder that was already found for the same class.
    """
    seen: set[tuple[str, Path]] = set()
    waiting: list[tuple[Path, tuple[Path, ...]]] = [(Path(), (folder.resolve(),))]
    while waiting:
        parent, way = waiting.pop()
        with os.scandir(folder / parent) as listing:
            entries = sorted((child for child in listing if _is_data(child.name)), key=lambda child: child.name)
        below = []
        for entry in entries:
            path = parent / entry.name
            if entry.is_symlink():
                entry.stat()  # a class on a disk that is not mounted must not just be missing
            if entry.is_dir():
                real = Path(entry.path).resolve()
                if (path.parts[0], real) in seen or any(step.is_relative_to(real) for step in way):
                    continue
                seen.add((path.parts[0], real))
                below.append((path, (*way, real)))
            yield path, entry
        waiting += reversed(below)


def format_of_files(files: Sequence[Path], *, wants_paths: bool = False) -> Format:
    """Return the format of a folder's files: images or texts if they are the most frequent kind of file.

    The other files are then assumed to describe the data.

    With ``wants_paths``, the format is images or texts only if all samples are of that kind.
    """
    labelled = [file for file in files if len(file.parts) > 1]
    kinds = {_kind(file) for file in labelled or files}
    if kinds == {Format.IMAGES}:
        return Format.IMAGES
    if wants_paths:
        return Format.TEXTS if kinds == {Format.TEXTS} else Format.FILES
    # A file beside each image holds its label, unless the subfolders are the labels.
    stems = {file.with_suffix("") for file in labelled if _kind(file) == Format.IMAGES}
    counts = Counter(_kind(file) for file in files if _kind(file) == Format.IMAGES or file.with_suffix("") not in stems)
    for found in _SUFFIXES:
        others = max((count for kind, count in counts.items() if kind != found), default=0)
        if counts[found] > others or (labelled and counts[found] == others and found in kinds):
            return found
    return Format.FILES


def samples_among(files: Sequence[Path], form: Format) -> list[Path]:
    """Return the files that become rows. If any files are in subfolders, only the files in subfolders count."""
    if form is Format.FILES:
        return list(files)
    found = [file for file in files if _kind(file) == form]
    return [file for file in found if len(file.parts) > 1] or found


def images_among(files: Sequence[Path]) -> list[Path]:
    """Return the files that are named like images."""
    return [file for file in files if file.suffix.lower() in _SUFFIXES[Format.IMAGES]]


def _kind(file: Path) -> str:
    """Return the format of an image or a text, and the suffix of any other file."""
    suffix = file.suffix.lower()
    return next((found for found, suffixes in _SUFFIXES.items() if suffix in suffixes), suffix)


def is_text_file(file: Path) -> bool:
    """Whether a file's name marks it as a sample in a folder of texts."""
    return _kind(file) == Format.TEXTS


def _is_data(name: str) -> bool:
    return not name.startswith(".") and name.lower() not in _CLUTTER


def paths_read(path: Path) -> tuple[Path, ...]:
    """Return the paths that a process needs to read a data set; a job's code must not keep the access to them.

    SQLite has a log beside the file while it is open. A folder may have links to other places; for a linked file, this
    names the folder that it is in, because a sandbox cannot hold a rule for each of a million files.
    """
    found = [path]
    if path.is_dir():
        with suppress(OSError):  # the reader will report the error
            for _, target in links_out_of(path):
                found.append(target if target.is_dir() else target.parent)
    else:
        beside = (path.with_name(f"{path.name}{end}") for end in ("-wal", "-shm"))
        found += [sibling for sibling in beside if sibling.exists()]
    return tuple(dict.fromkeys(found))
