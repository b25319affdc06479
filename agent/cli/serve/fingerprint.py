"""Tells whether a model and its options are those of an earlier start, without converting or downloading it."""

import hashlib
import json
import mmap
import os
import stat
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from agent import __version__
from agent.cli.models.formats.registry import list_formats
from agent.foundation.errors import AtollError, Malformed
from agent.logic.serving.onnx.external_data import weights_file

FILE_OPTIONS = frozenset(("answers", "code", "golden", "projector", "mmproj", "reduced_decoding", "rows", "wheels"))
"""The options of a push that name files or folders."""
FILES_MAX = 10_000
"""Far more than a model has. A larger folder is left to the push, which says what is wrong with it."""
HASHED_BYTES_MAX = 16 << 20
"""A larger file is known by its inode and times, since reading gigabytes would take most of a start."""


def fingerprint(model: Path, options: Mapping[str, Any]) -> str:
    """Return a digest that changes with the files, the options and Atoll's version; empty if there is none."""
    given = {name: value for name, value in options.items() if value is not None and value is not False}
    try:
        is_remote = "upstream" in given or (str(model).startswith("hf:") and not model.exists())
        described: dict[str, object] = {
            "": str(model) if is_remote else [_describe(path) for path in _with_companions(model)]
        }
        for name, value in given.items():
            described[name] = _describe(Path(value)) if name in FILE_OPTIONS else value
        text = json.dumps([__version__, described], sort_keys=True)
    except (AtollError, OSError, TypeError, ValueError):  # the push explains it, or takes what is no file
        return ""
    return hashlib.sha256(text.encode()).hexdigest()


def _with_companions(path: Path) -> list[Path]:
    """A model that is named by one file may have others beside it."""
    if not path.is_file():
        return [path]
    for model_format in list_formats():
        if files := model_format.list_files(path):
            return [*files]
    with path.open("rb") as file:
        try:
            # Not closed here, because the traceback of an error may still refer to it.
            weights = weights_file(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        except Malformed:  # it is no ONNX file
            weights = None
    return [path] if weights is None else [path, path.parent / weights.name]


def _describe(path: Path) -> list[str]:
    if not path.is_dir():
        return [path.name, _describe_file(path)]
    files = sorted(islice(_walk(path), FILES_MAX + 1))
    if len(files) > FILES_MAX:
        raise ValueError("too many files")
    return [f"{file.relative_to(path)} {_describe_file(file)}" for file in files]


def _walk(folder: Path) -> Iterator[Path]:
    for place, folders, files in os.walk(folder, followlinks=True):
        folders[:] = [name for name in folders if not name.startswith(".") and name != "__pycache__"]
        yield from (Path(place, name) for name in files)


def _describe_file(path: Path) -> str:
    status = path.stat()
    if not stat.S_ISREG(status.st_mode):
        raise ValueError("reading it would use it up")
    if status.st_size > HASHED_BYTES_MAX:
        return f"{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"
    return hashlib.sha256(path.read_bytes()).hexdigest()
