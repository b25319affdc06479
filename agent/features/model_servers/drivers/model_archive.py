"""The archive that is the first file of a Hugging Face folder for an engine, and the only file of an adapter.

It is a ZIP file without compression or dates, so the same files give the same bytes. Its first member, ``atoll.json``,
is a ``Description``. The others are the folder's settings and tokenizer, or an adapter's two files. The weights of a
folder are the version's further files, so a version that changes only options shares them with the one before.
"""

import os
import re
import shutil
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from agent.foundation.errors import Malformed
from agent.foundation.zip_errors import ZIP_ERRORS

FORMAT: Final = 1
DESCRIPTION: Final = "atoll.json"
ADAPTER_CONFIG, ADAPTER_WEIGHTS = "adapter_config.json", "adapter_model.safetensors"
FILE_NAME: Final = re.compile(
    r"(?:\w[\w.-]{0,99}/)?\w[\w.-]{0,199}\.(?:json|txt|model|jinja|tiktoken|safetensors)", re.ASCII
)
"""The files that an engine may see: data, and neither Python nor pickles."""
MEMBERS_MAX: Final = 256
"""A folder has a dozen such files."""
DESCRIPTION_BYTES_MAX: Final = 1 << 20


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """What a site needs beside the files."""

    format: int = FORMAT
    weights: tuple[str, ...] = ()
    """The names of the version's further files, in their order."""
    options: dict[str, str] = {}
    """The publisher's options for the engine (``logic/engine_options.py``)."""
    task: str = "generate"
    """As in ``language_tasks``."""
    engine: str = ""
    """For a folder, the name of its engine. So the same folder for another engine is another version."""
    base: str = ""
    """For an adapter, as ``ModelVersion.base``. So the same adapter for another base is another version."""


def write_archive(target: BinaryIO, description: Description, files: Mapping[str, BinaryIO]) -> None:
    """Write an archive; the names must match ``FILE_NAME``."""
    with zipfile.ZipFile(target, "w") as archive:
        archive.writestr(zipfile.ZipInfo(DESCRIPTION), msgspec.json.encode(description, order="sorted"))
        for name, content in sorted(files.items()):
            assert FILE_NAME.fullmatch(name), name
            content.seek(0)
            with archive.open(zipfile.ZipInfo(name), "w", force_zip64=True) as member:
                shutil.copyfileobj(content, member)


def unpack_archive(descriptor: int, folder: Path) -> Description:
    """Write the files of an open archive into an empty folder.

    Raises:
        Malformed: it is no such archive, or has a file that no engine may see.
        OSError: the disk is full.
    """
    with os.fdopen(os.dup(descriptor), "rb") as file:
        try:
            archive = zipfile.ZipFile(file)
            with archive.open(DESCRIPTION) as member:
                description = msgspec.json.decode(member.read(DESCRIPTION_BYTES_MAX), type=Description)
        except (*ZIP_ERRORS, KeyError, msgspec.DecodeError) as error:
            raise Malformed("its first file is not the archive that a push makes", why=str(error)) from None
        _check(description, archive.infolist(), os.fstat(descriptor).st_size)
        for entry in archive.infolist():
            if entry.filename != DESCRIPTION:
                try:
                    archive.extract(entry, folder)
                except (zipfile.BadZipFile, EOFError) as error:
                    raise Malformed(f"{entry.filename} in its archive is damaged", why=str(error)) from None
    return description


def _check(description: Description, entries: list[zipfile.ZipInfo], size: int) -> None:
    if description.format != FORMAT:
        raise Malformed(f"its archive has format {description.format}", mend="upgrade this site")
    names = [*(entry.filename for entry in entries), *description.weights]
    for name in names:
        if not FILE_NAME.fullmatch(name):
            raise Malformed(f"its archive names the file {name!r:.80}", why="an engine gets only files with data")
    is_plain = all(entry.compress_type == zipfile.ZIP_STORED and not entry.flag_bits & 1 for entry in entries)
    is_small = len(entries) <= MEMBERS_MAX and sum(entry.file_size for entry in entries) <= size
    if not (is_plain and is_small and len(set(names)) == len(names)):
        raise Malformed("its first file is not the archive that a push makes")
