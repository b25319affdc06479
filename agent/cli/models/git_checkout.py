"""Finds where a catalog file is in Git, without needing the ``git`` program."""

import configparser
import hashlib
import re
from pathlib import Path

from agent.wire.documents.applied_file import HASH_BYTES


def path_in_checkout(file: Path) -> str:
    """See ``AppliedFile.path``."""
    if not _is_stored(file):
        return "-"
    path, checkout = file.resolve(), _find_checkout(file)
    return (path.relative_to(checkout) if checkout else path).as_posix().encode(errors="replace").decode()


def identify_repository(file: Path) -> bytes:
    """See ``AppliedFile.repository``. A shallow clone lacks the first commit, so the remote's name has to do."""
    if not _is_stored(file) or (checkout := _find_checkout(file)) is None:
        return b""
    settings = configparser.ConfigParser(strict=False, interpolation=None, allow_no_value=True)
    try:
        settings.read_string((checkout / ".git/config").read_text(errors="replace"))
    except (OSError, configparser.Error):
        return b""
    if not (url := settings.get('remote "origin"', "url", fallback="")):
        return b""
    # The rest differs between SSH and HTTPS, and may hold a password.
    owner_and_name = re.split(r"[/:\\]", url.rstrip("/").removesuffix(".git").casefold())[-2:]
    return hashlib.sha256("/".join(owner_and_name).rpartition("@")[2].encode()).digest()[:HASH_BYTES]


def _is_stored(file: Path) -> bool:
    return str(file) != "-" and file.is_file()


def _find_checkout(file: Path) -> Path | None:
    return next((folder for folder in file.resolve().parents if (folder / ".git").exists()), None)
