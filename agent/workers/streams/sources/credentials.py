"""Reads a source's secrets, anew for each connection, so that a corrected file needs no restart."""

from pathlib import Path
from typing import Final

from agent.streams.source_spec import Fault, SourceError, SourceSpec
from agent.workers.streams.sources import faults

SECRET_CHARS_MAX: Final = 2048
"""Room for an address with a long token."""


def address_of(spec: SourceSpec) -> str:
    """Return the source's address."""
    return _first_line(spec.url_file, "url_file").strip() if spec.url_file else spec.url


def password_of(spec: SourceSpec) -> str:
    """Return the source's password; empty if it has none."""
    return _first_line(spec.password_file, "password_file") if spec.password_file else ""


def _first_line(file: str, key: str) -> str:
    try:
        with Path(file).open(encoding="utf-8-sig") as text:
            line = text.readline(SECRET_CHARS_MAX).rstrip("\n")
    except OSError as error:
        raise SourceError(faults.cannot_open(key, error)) from None
    except UnicodeError:
        line = ""
    if not line.strip() or "\0" in line:
        raise SourceError(Fault("unreadable", f"{key} is empty or not UTF-8", "write the secret on its first line"))
    return line
