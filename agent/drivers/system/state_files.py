"""Replaces files in one step, and reads them so that a damaged file never looks like a missing one.

New content goes into a draft, which gets the file's name when it is complete. The functions block, and only one writer
may replace a file at a time. Those that write raise ``OSError``. With their defaults they also work in a sandbox,
which forbids changing modes and owners.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, TypeAlias, TypeVar

from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.disk_errors import fault_of
from agent.drivers.system.platforms import IS_WINDOWS, is_root
from agent.foundation.errors import AtollError, Corruption

T = TypeVar("T")
Owner: TypeAlias = tuple[int, int]
"""The ids of a user and a group."""

PRIVATE: Final = 0o600
PUBLIC: Final = 0o644
"""Everybody may read the file, whatever the umask is."""
BY_UMASK: Final = 0o666


def replace_file(
    path: Path,
    content: bytes,
    *,
    mode: int = PRIVATE,
    owner: Owner | None = None,
    is_durable: bool = True,
    draft: Path | None = None,
) -> None:
    """Create or replace a file. Readers see all of the old content, or all of the new.

    Args:
        path: the file. A link is replaced, and not followed.
        content: all of its bytes.
        mode: ``PRIVATE``, ``PUBLIC`` or ``BY_UMASK``.
        owner: who gets the file if root writes it.
        is_durable: False does not wait for the disk, so a power cut may leave the file old, empty or cut.
        draft: where to write first, on the same file system; by default ``.NAME.new`` beside the file.
    """
    with open_replacement(path, mode=mode, owner=owner, is_durable=is_durable, draft=draft) as file:
        file.write(content)


@contextmanager
def open_replacement(
    path: Path, *, mode: int = PRIVATE, owner: Owner | None = None, is_durable: bool = True, draft: Path | None = None
) -> Iterator[BinaryIO]:
    """As ``replace_file``, with what the block writes. If the block fails, the old file stays."""
    draft = draft or path.with_name(f".{path.name}.new")
    draft.unlink(missing_ok=True)  # left by a kill
    descriptor = os.open(draft, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "w+b") as file:
            if mode == PUBLIC and not IS_WINDOWS:
                os.fchmod(descriptor, mode)
            if owner is not None and is_root():
                os.fchown(descriptor, *owner)
            yield file
            if is_durable:
                file.flush()
                os.fsync(descriptor)
        draft.replace(path)
    except BaseException:
        with suppress(OSError):
            draft.unlink()
        raise
    if is_durable:
        synced(path.parent)


def move_into_place(draft: Path, path: Path) -> None:
    """Replace a file durably with one that a library or another process has written."""
    sync_path(draft)
    draft.replace(path)
    synced(path.parent)


def remove_file(path: Path) -> None:
    """Delete a file durably, if it exists."""
    with suppress(FileNotFoundError):
        path.unlink()
        synced(path.parent)


def sync_path(path: Path) -> None:
    """Wait until a file's content, or a folder's names, are on disk."""
    if path.is_dir():
        synced(path)
        return
    descriptor = os.open(path, os.O_WRONLY if IS_WINDOWS else os.O_RDONLY)  # Windows flushes only for a writer
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def read_owner(path: Path) -> Owner:
    """Return the user and the group of a file or folder."""
    status = path.stat()
    return status.st_uid, status.st_gid


def read_state_file(path: Path, decode: Callable[[bytes], T], mend: str) -> T | None:
    """Return the decoded content of a file that the agent has written; None only if there is no such file.

    Raises:
        Corruption: it cannot be read, or ``decode`` fails. In the second case, the remedy is ``mend``.
    """
    try:
        content = path.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        fault = fault_of(error, f"{path} cannot be read")
        raise Corruption(fault.what, why=fault.why, mend=fault.mend) from error
    try:
        return decode(content)
    except (AtollError, ValueError, TypeError, LookupError, AttributeError):
        # The decoder's own message may quote the content.
        why = "it is cut off, or has other content than the agent writes" if content else "it is empty"
        raise Corruption(f"{path} is damaged", why=why, mend=mend) from None


def require_type(value: object, kind: type[T]) -> T:
    """Return a decoded value if it has exactly this type, or raise ``TypeError``."""
    if type(value) is not kind:
        raise TypeError(f"expected {kind.__name__}")
    return value


def delete_durably(paths: Sequence[Path]) -> None:
    """Delete files and folders durably. A folder may be a link to another disk, or a mount point."""
    for path in paths:
        if path.is_dir():
            _empty(path)
            synced(path)
        if not path.is_mount():
            _delete(path)
    for folder in {path.parent for path in paths}:
        if folder.exists():
            synced(folder)


def _empty(folder: Path) -> None:
    for path in folder.iterdir():
        if path.name != "lost+found" or not folder.resolve().is_mount():  # that one belongs to root
            _delete(path)


def _delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        path.chmod(0o700)  # a job's code may have created it without permissions
        _empty(path)
        path.rmdir()
    else:
        path.unlink(missing_ok=True)
