"""The file that ``atoll backup`` writes: a tar archive, compressed with gzip, then encrypted as ``age`` does.

===============  =====================================================================
``backup.json``  version of this format, of Atoll and of the database; site; time
``atoll.toml``   the site's settings
``state/``       database, audit log, keys, certificates, totals, usage, meanings of tensors, and samples
``state/blobs/`` files of models, jobs and shared datasets, each under its digest
===============  =====================================================================

A scheduled backup is encrypted to public keys instead of a passphrase, and lacks the keys that can sign.

Without Atoll, ``age --decrypt FILE | tar --extract --gzip`` unpacks it.
"""

import gzip
import io
import json
import os
import re
import tarfile
import zlib
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import IO, Any, BinaryIO, cast

from agent.cli.shared.tar_entries import CheckedEntry
from agent.cli.shared.text_files import read_text
from agent.drivers.system.age_encryption import PIECE_BYTES, DecryptedReader, EncryptedWriter
from agent.drivers.system.age_keys import BackupKey, KeyDecryptedReader, encrypting_to
from agent.foundation.errors import Corruption, Refused
from agent.foundation.text_file_encoding import decode_text

FORMAT = 1
FORMAT_WITH_DATA = 2
"""With samples, or totals of streams. Earlier releases refuse it as newer, and still restore a backup without them."""
FORMAT_WITH_TENSORS = 3
"""With the meanings of tensors or with usage, which 0.4 would take for damage."""
FORMAT_WITH_FILES = 4
"""With blobs or the archive of the audit log, which 0.6 would take for damage."""
ABOUT = "backup.json"
SETTINGS = "atoll.toml"
STATE = "state/"
BLOBS = f"{STATE}blobs/"
BEFORE_KEYS = ("totals.db",)
"""The stores that come before the audit journal and the keys in the archive; the others follow them."""
ABOUT_BYTES_MAX = 1 << 16
KEY_FILE_BYTES_MAX = 1 << 16
"""Hundreds of keys; refuses another file given by mistake."""

_STATE_FILE = re.compile(
    r"state/(atoll\.db(-wal)?|(totals|usage)\.db|audit\.journal|blobs/[0-9a-f]{64}"
    r"|(identity|audit-archive|samples|tensor-meanings)(/[^/.][^/]*)+)"
)
"""Files that may be unpacked. None is outside the state folder, whoever made the archive."""
_MADE_AT_MAX = 1e11
"""Unix time of a year that still has four digits."""


@dataclass(frozen=True, slots=True)
class Part:
    """One file in a backup."""

    backup: BinaryIO
    content: IO[bytes]

    def read(self, size: int = PIECE_BYTES, /) -> bytes:
        """Return at most ``size`` bytes; raises ``Corruption``."""
        with _reporting_damage(self.backup):
            return self.content.read(size)

    def text(self, bytes_max: int) -> str:
        """Return the content as text; raises ``Corruption``."""
        return decode_text(self.read(bytes_max), self.backup.name, Corruption)


def read_backup_key(path: Path) -> BackupKey:
    """Read the operator's secret keys; raises ``UsageError``."""
    return BackupKey(read_text(path, KEY_FILE_BYTES_MAX), str(path))


def write_backup(
    file: BinaryIO,
    secret: str | BackupKey,
    about: dict[str, Any],
    parts: Iterable[tuple[str, BinaryIO]],
    recipients: Sequence[str] = (),
) -> int:
    """Write a backup with ``parts`` (name in the archive, open file); return the number of its files.

    ``secret`` opens it. If that is a key and no passphrase, so do the keys of ``recipients``.
    """
    form = FORMAT_WITH_DATA if about.get("samples") or about.get("has_totals") else FORMAT
    if about.get("has_tensor_meanings") or about.get("has_usage"):
        form = FORMAT_WITH_TENSORS
    if about.get("has_files"):
        form = FORMAT_WITH_FILES
    head = io.BytesIO(json.dumps({"format": form, **about}).encode())
    encrypting = (
        closing(EncryptedWriter(file, secret))
        if isinstance(secret, str)
        else encrypting_to(file, [*recipients, secret.recipient])
    )
    with (
        encrypting as encrypted,
        # The lowest level: signatures and hashes, most of the content, do not become smaller.
        gzip.GzipFile(fileobj=cast("BinaryIO", encrypted), mode="wb", compresslevel=1) as packed,
        tarfile.open(fileobj=packed, mode="w|") as archive,
    ):
        for name, part in chain([(ABOUT, head)], parts):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = part.seek(0, os.SEEK_END), 0o600
            part.seek(0)
            archive.addfile(entry, part)
        return len(archive.getmembers())


def read_backup(file: BinaryIO, secret: str | BackupKey) -> Generator[tuple[str, Part], None, None]:
    """Yield the parts of a backup in their order; each must be read before the next one.

    Raises:
        UsageError: it is not a backup, or the passphrase or key is wrong.
        Refused: a newer version has written it.
        Corruption: it was cut or changed.
    """
    if isinstance(secret, str):
        yield from _read_parts(file, DecryptedReader(file, secret))
    else:
        with closing(KeyDecryptedReader(file, secret)) as plain:
            yield from _read_parts(file, plain)


def _read_parts(file: BinaryIO, plain: DecryptedReader | KeyDecryptedReader) -> Iterator[tuple[str, Part]]:
    expected = [ABOUT, SETTINGS]
    with (
        _reporting_damage(file),
        gzip.GzipFile(fileobj=cast("BinaryIO", plain), mode="rb") as unpacked,
        tarfile.open(fileobj=unpacked, mode="r|", bufsize=PIECE_BYTES, tarinfo=CheckedEntry) as archive,
    ):
        for entry in archive:
            content = archive.extractfile(entry)
            if content is None or not (
                entry.name == expected.pop(0) if expected else _STATE_FILE.fullmatch(entry.name)
            ):
                raise _not_a_backup(file, f"it has {entry.name!r:.80}")
            yield entry.name, (part := Part(file, content))
            while part.read(PIECE_BYTES):  # ``tarfile`` would skip all that the header claims, even beyond the end
                pass
    if expected:
        raise _not_a_backup(file, f"it has no {expected[0]}")
    while plain.read(PIECE_BYTES):  # to its end: only the last piece proves that nothing is missing
        pass


def read_about(part: Part, database: int) -> dict[str, Any]:
    """What ``backup.json`` says.

    Args:
        part: the first one of a backup.
        database: the newest version of the database that this program knows.

    Raises:
        Refused: a newer version of Atoll has written the backup.
        Corruption: it is damaged.
    """
    with _reporting_damage(part.backup):
        about: dict[str, Any] = json.loads(part.read(ABOUT_BYTES_MAX))
    match about:
        case {"format": int(form), "database": int(schema), "atoll": version} if (
            form > FORMAT_WITH_FILES or schema > database
        ):
            raise Refused(
                f"the backup was made by a newer Atoll ({version})",
                why=f"its format is {form} and its database {schema};"
                f" this version knows {FORMAT_WITH_FILES} and {database}",
                mend=f"install Atoll {version} or a newer one, then restore it",
            )
        case {"format": int(), "database": int(), "atoll": _, "name": str(), "site": str(), "made_at": at} if (
            isinstance(at, int | float) and 0 <= at <= _MADE_AT_MAX
        ):
            return about
        case _:
            raise _not_a_backup(part.backup, f"its {ABOUT} lacks a value, or has a wrong one")


@contextmanager
def _reporting_damage(file: BinaryIO) -> Iterator[None]:
    try:
        yield
    except (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError, RecursionError, ValueError) as error:
        raise _not_a_backup(file, str(error)) from None


def _not_a_backup(file: BinaryIO, why: str) -> Corruption:
    return Corruption(f"{file.name} is not a backup of a site", why=why, mend="name another file")
