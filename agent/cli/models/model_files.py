"""Opens the files of a model: the graph, and the weights if they are in an external data file beside it.

They may be in a folder or a ZIP archive. Only a file with a plain name beside the graph counts as external data,
and no link is followed: a downloaded model must not make the command upload other files of this machine. Only links
within Hugging Face's cache are, which lead to files of the same download.
"""

import contextlib
import mmap
import os
import re
import stat
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO, cast

from agent.cli.shared.text_files import unreadable
from agent.drivers.model_files.non_onnx_file_detection import wrong_file_type, wrong_folder_type
from agent.drivers.system.file_descriptors import open_without_link
from agent.foundation.errors import Malformed, UsageError
from agent.foundation.ids import Digest
from agent.foundation.zip_errors import ZIP_ERRORS
from agent.logic.distribution.manifest import SIZE_LIMIT, build, digest_of, encode
from agent.logic.serving.onnx.external_data import WeightsFile, weights_file
from agent.wire.limits import BLOB_BYTES_MAX, CHUNK_BYTES

GRAPH_BYTES_MAX = 2 << 30
"""Size limit of protobuf files."""
_HASH = re.compile("[0-9a-f]{40}|[0-9a-f]{64}")
"""Names of files in Hugging Face's cache: SHA-1 of small ones, SHA-256 of large ones."""
_KINDS = (
    (stat.S_ISDIR, "a directory"),
    (stat.S_ISFIFO, "a FIFO"),
    (stat.S_ISSOCK, "a socket"),
    (stat.S_ISCHR, "a device"),
    (stat.S_ISBLK, "a device"),
)


@dataclass(frozen=True, slots=True)
class ModelFile:
    """One open file of a model."""

    name: str
    """For display."""
    content: BinaryIO
    bytes: int

    def digest(self) -> Digest:
        """The digest under which the agent will store the file."""
        self.content.seek(0)
        return digest_of(encode(build(iter(partial(self.content.read, CHUNK_BYTES), b""))))


@contextlib.contextmanager
def opened(path: Path) -> Iterator[tuple[ModelFile, ...]]:
    """Open the graph, and the external data file if it has one.

    Args:
        path: an ONNX file, or a folder or ZIP archive with a single one.

    Raises:
        UsageError: a file is missing, cannot be read, or is not part of a model.
        Refused: the weights are in several files, or elsewhere.
    """
    if path.is_dir() and not path.is_symlink() and len(found := list(path.glob("[!.]*.onnx"))) == 1:
        path = found[0]
    with ExitStack() as stack:
        given = _opened(_in_cache(path), stack)
        archive = _archive(given.content)
        if archive is not None:
            yield _unpacked(stack.enter_context(archive), path, stack)
            return
        _check_type(given)
        # Not closed here, because the traceback of an error may still refer to it.
        needed = _external_weights(mmap.mmap(given.content.fileno(), 0, access=mmap.ACCESS_READ))
        if needed is None:
            yield (given,)
            return
        beside = _in_cache(path.parent / needed.name)
        if beside.is_symlink():
            raise UsageError(
                f"{beside}, which holds the weights of {path}, is a symbolic link",
                why="no link is followed, so that a model cannot make this command upload another file",
                mend=f"cp -rL {path.parent} COPY copies the directory without links; push COPY",
            )
        if not beside.exists():
            raise _missing(given, needed)
        weights = _opened(beside, stack)
        _check_size(weights, needed)
        yield given, weights


def opened_file(path: Path, stack: ExitStack) -> ModelFile:
    """Open any file of a model; links are followed only in Hugging Face's cache. Raises as ``_opened``."""
    return _opened(_in_cache(path), stack)


def is_foreign_link(path: Path) -> bool:
    """Whether it is a link that ``opened_file`` does not follow."""
    return _in_cache(path).is_symlink()


def _in_cache(path: Path) -> Path:
    """Return where Hugging Face's cache holds the file that ``path`` links to; ``path`` itself outside the cache.

    A revision's file is a link from ``MODEL/snapshots/REVISION/...`` to ``MODEL/blobs/HASH``.
    """
    if not path.is_symlink():
        return path
    target = Path(os.path.normpath(path.parent.absolute() / path.readlink()))
    blobs = (parent.parent / "blobs" for parent in path.absolute().parents if parent.name == "snapshots")
    is_cached = target.parent in blobs and _HASH.fullmatch(target.name)
    return target if is_cached else path


def _archive(file: BinaryIO) -> zipfile.ZipFile | None:
    """Open a ZIP archive with a single ONNX file; None if it is something else."""
    try:
        archive = zipfile.ZipFile(file)
    except ZIP_ERRORS:
        return None
    return archive if len(_graphs(archive)) == 1 else None


def _graphs(archive: zipfile.ZipFile) -> list[str]:
    """Names of the ONNX files, without what macOS stores beside each file."""
    names = (name for name in archive.namelist() if name.endswith(".onnx"))
    return [name for name in names if not name.startswith("__MACOSX/")]


def _unpacked(archive: zipfile.ZipFile, path: Path, stack: ExitStack) -> tuple[ModelFile, ...]:
    (name,) = _graphs(archive)
    graph = _member(archive, name, path, GRAPH_BYTES_MAX, stack)
    _check_type(graph)
    graph.content.seek(0)
    needed = _external_weights(graph.content.read())
    if needed is None:
        return (graph,)
    beside = name[: name.rfind("/") + 1] + needed.name
    if beside not in archive.namelist():
        raise _missing(graph, needed)
    weights = _member(archive, beside, path, BLOB_BYTES_MAX, stack)
    _check_size(weights, needed)
    return graph, weights


def _member(archive: zipfile.ZipFile, name: str, path: Path, bytes_max: int, stack: ExitStack) -> ModelFile:
    """Open a file in an archive after reading it once, so that later reads do not fail."""
    shown, length = f"{name} in {path}", archive.getinfo(name).file_size
    if not 0 < length <= bytes_max:
        raise UsageError(f"{shown} is not a model", why=f"it has {length:,} bytes, and it must have 1 to {bytes_max:,}")
    try:
        file = stack.enter_context(archive.open(name))
        while file.read(CHUNK_BYTES):
            pass
    except ZIP_ERRORS as error:
        raise UsageError(
            f"{shown} cannot be read", why=str(error), mend="unpack the archive, and push the directory"
        ) from None
    return ModelFile(shown, cast("BinaryIO", file), length)


def _external_weights(content: bytes | mmap.mmap) -> WeightsFile | None:
    """The external data file that the graph needs; the site's trial says what is wrong with a malformed graph."""
    with contextlib.suppress(Malformed):
        return weights_file(content)
    return None


def _check_type(file: ModelFile) -> None:
    if (mistaken := wrong_file_type(file.content)) is not None:
        wanted = "a GGUF file" if file.name.endswith(".gguf") else "an ONNX model"
        raise UsageError(f"{file.name} is not {wanted}", why=f"it is {mistaken.kind}", mend=mistaken.mend)


def _check_size(weights: ModelFile, needed: WeightsFile) -> None:
    """Check that the external data file can hold all tensors; a shorter one is cut off, or belongs to another model."""
    if weights.bytes >= needed.bytes_min:
        return
    mistaken = wrong_file_type(weights.content) if weights.bytes else None
    raise UsageError(
        f"{weights.name} does not hold the model's weights",
        why=f"it has {weights.bytes:,} bytes, and the weights end at byte {needed.bytes_min:,}"
        + (f": it is {mistaken.kind}" if mistaken is not None else ""),
        mend=mistaken.mend if mistaken is not None else "copy, download or export both files of the model again",
    )


def _missing(graph: ModelFile, needed: WeightsFile) -> UsageError:
    return UsageError(
        f"{graph.name} has its weights in an external data file, and that is missing",
        why=f"there is no {needed.name} beside it",
        mend="put it there under this name; or export the model as one file, which torch.onnx.export does"
        " with external_data=False",
    )


def _opened(path: Path, stack: ExitStack) -> ModelFile:
    """Open a file of a model.

    No link is followed, so that the signed file is the one that was named. Only a plain file is opened:
    opening some devices does something, and a FIFO would wait for a writer.

    Raises:
        UsageError: it is no plain file of a possible size, or cannot be read.
    """
    try:
        if why := _why_no_file(path, path.lstat()):
            folder = wrong_folder_type(path) if path.is_dir() and not path.is_symlink() else None
            if folder is not None:
                why, mend = f"it is {folder.kind}", folder.mend
                raise UsageError(f"{path} is not an ONNX model", why=why, mend=mend)
            mend = (
                "a directory needs an .onnx file, a serve.py with a function answer, or a Hugging Face model"
                if path.is_dir()
                else ""
            )
            raise UsageError(f"{path} is not a model", why=why, mend=mend)
        file = stack.enter_context(os.fdopen(open_without_link(path), "rb"))
    except OSError as error:
        raise unreadable(path, error) from None
    found = os.fstat(file.fileno())
    if why := _why_no_file(path, found):  # it was replaced after lstat
        raise UsageError(f"{path} is not a model", why=why)
    return ModelFile(str(path), file, found.st_size)


def _why_no_file(path: Path, found: os.stat_result) -> str:
    if stat.S_ISLNK(found.st_mode):
        return f"it is a symbolic link; push the file itself: {path.readlink()}"
    for is_kind, kind in _KINDS:
        if is_kind(found.st_mode):
            return f"it is {kind}, and a model is a file"
    if not found.st_size:
        return "it is empty: the export, copy or download did not finish; repeat it"
    if found.st_size > BLOB_BYTES_MAX:
        return f"it has {found.st_size:,} bytes, and {SIZE_LIMIT}"
    return ""
