"""Reads what has saved a model of tables, without loading it."""

import re
import zipfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from agent.cli.shared.text_files import unreadable
from agent.drivers.model_files.table_file_detection import BEGINNINGS
from agent.foundation.errors import UsageError
from agent.foundation.zip_errors import ZIP_ERRORS

_TYPE: Final = re.compile(rb'"__class__":\s*"([^"]+)",\s*"__module__":\s*"([^"]+)"')
_SKLEARN_VERSION: Final = re.compile(rb'"_sklearn_version":\s*\{[^{}]*?"content":\s*"\\"(\d[\w.+]*)')
_XGBOOST_IN_JSON: Final = re.compile(rb'"version":\s*\[\s*(\d+),\s*(\d+),\s*(\d+)\s*\]')
_XGBOOST_IN_UBJSON: Final = re.compile(rb"\x07version\[#L\0{7}\x03i(.)i(.)i(.)", re.DOTALL)
_CATBOOST_VERSION: Final = re.compile(rb"(?:Branch: tags/v|Summary: (?:CatBoost )?[Rr]elease )(\d+(?:\.\d+)+)")


@dataclass(frozen=True, slots=True)
class Provenance:
    """What a file says about the packages that it needs."""

    versions: dict[str, str]
    """By library; empty where the file does not record one."""
    types: set[str] = field(default_factory=set)
    """The full names of the classes and functions in a file of skops."""


def read_provenance(path: Path, library: str) -> Provenance:
    """Read a file of this ``table_library``; raise ``UsageError`` if it is damaged."""
    try:
        if library != "skops":
            return Provenance({library: _find_version(library, path.read_bytes())})
        with zipfile.ZipFile(path) as archive:
            return _read_skops(archive)
    except OSError as error:
        raise unreadable(path, error) from None
    except ZIP_ERRORS as error:
        raise UsageError(f"{path} is damaged", why=str(error), mend="copy or save it again") from None


def _read_skops(archive: zipfile.ZipFile) -> Provenance:
    schema = archive.read("schema.json")
    types = {(module + b"." + name).decode(errors="replace") for name, module in _TYPE.findall(schema)}
    stamp = _SKLEARN_VERSION.search(schema)
    versions = {"scikit-learn": stamp[1].decode() if stamp else ""}
    for library in BEGINNINGS:
        if any(name.startswith(f"{library}.") for name in types):
            found = (_find_version(library, archive.read(name)) for name in archive.namelist() if name.endswith(".bin"))
            versions[library] = next(filter(None, found), "")
    return Provenance(versions, types)


def _find_version(library: str, content: bytes) -> str:
    if library == "catboost" and (found := _CATBOOST_VERSION.search(content)):
        return found[1].decode()
    if library == "xgboost" and (found := _XGBOOST_IN_JSON.search(content)):
        return b".".join(found.groups()).decode()
    if library == "xgboost" and (found := _XGBOOST_IN_UBJSON.search(content)):
        return ".".join(str(ord(number)) for number in found.groups())
    return ""
