"""The file that ``atoll backup`` writes: a tar archive, compressed with gzip, then encrypted as ``age`` does.

===============  =====================================================================
``backup.json``  version of this format, of Atoll and of the database; site; time
``atoll.toml``   the site's settings
``state/``       files of the state folder: database, audit journal, keys and certificates
===============  =====================================================================

Without Atoll, ``age --decrypt FILE | tar --extract --gzip`` unpacks it.
"""

import gzip
import io
import json
import os
import re
import tarfile
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import IO, Any, BinaryIO, cast

from agent.drivers.system.age_encryption import PIECE_BYTES, DecryptedReader, EncryptedWriter
from agent.foundation.errors import Corruption, Refused

FORMAT = 1
ABOUT = "backup.json"
SETTINGS = "atoll.toml"
STATE = "state/"
ABOUT_BYTES_MAX = 1 << 16

_STATE_FILE = re.compile(r"state/(atoll\.db(-wal)?|audit\.journal|identity(/[^/.][^/]*)+)")
"""Files that may be unpacked. None is outside the state folder, whoever made the archive."""


def write_backup(file: BinaryIO, passphrase: str, about: dict[str, Any], parts: Iterable[tuple[str, BinaryIO]]) -> None:
    """Write a backup with ``parts`` (name in the archive, open file)."""
    head = io.BytesIO(json.dumps({"format": FORMAT, **about}).encode())
    with (
        closing(EncryptedWriter(file, passphrase)) as encrypted,
        # The lowest level: signatures and hashes, most of the content, do not become smaller.
        gzip.GzipFile(fileobj=cast("BinaryIO", encrypted), mode="wb", compresslevel=1) as packed,
        tarfile.open(fileobj=packed, mode="w|") as archive,
    ):
        for name, part in ((ABOUT, head), *parts):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = part.seek(0, os.SEEK_END), 0o600
            part.seek(0)
            archive.addfile(entry, part)


def read_backup(file: BinaryIO, passphrase: str) -> Iterator[tuple[str, IO[bytes]]]:
    """Yield the parts of a backup in their order; each must be read before the next one.

    Raises:
        UsageError: it is not a backup, or the passphrase is wrong.
        Refused: a newer version has written it.
        Corruption: it was cut or changed.
    """
    plain = DecryptedReader(file, passphrase)
    try:
        with tarfile.open(fileobj=cast("BinaryIO", plain), mode="r|gz", bufsize=PIECE_BYTES) as archive:
            for number, entry in enumerate(archive):
                part = archive.extractfile(entry)
                if part is None or not (
                    entry.name == (ABOUT, SETTINGS)[number]
                    if number < 2  # noqa: PLR2004 - the two that come first
                    else _STATE_FILE.fullmatch(entry.name)
                ):
                    raise _not_a_backup(file, f"it has {entry.name!r:.80}")
                yield entry.name, part
    except tarfile.TarError as error:
        raise _not_a_backup(file, str(error)) from None
    while plain.read(PIECE_BYTES):  # to its end: only the last piece proves that nothing is missing
        pass


def read_about(part: IO[bytes], database: int) -> dict[str, Any]:
    """What ``backup.json`` says.

    Args:
        part: the first one of a backup.
        database: the newest version of the database that this program knows.

    Raises:
        Refused: a newer version of Atoll has written the backup.
    """
    about: dict[str, Any] = json.loads(part.read(ABOUT_BYTES_MAX))
    if about["format"] > FORMAT or about["database"] > database:
        raise Refused(
            f"the backup was made by a newer Atoll ({about['atoll']})",
            why=f"its format is {about['format']} and its database {about['database']}; this version"
            f" knows {FORMAT} and {database}",
            mend=f"install Atoll {about['atoll']} or a newer one, then restore it",
        )
    return about


def _not_a_backup(file: BinaryIO, why: str) -> Corruption:
    return Corruption(f"{file.name} is not a backup of a site", why=why, mend="name another file")
