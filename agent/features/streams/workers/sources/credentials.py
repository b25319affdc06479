"""Reads a source's secrets, anew for each connection, so that a corrected file needs no restart."""

from pathlib import Path
from typing import Final

from agent.features.streams.logic.source_spec import Fault, SourceError, SourceSpec
from agent.features.streams.workers.sources import faults
from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import decode_text, first_line

SECRET_BYTES_MAX: Final = 4096
"""FFmpeg takes no longer address."""


def address_of(spec: SourceSpec) -> str:
    """Return the source's address."""
    if not spec.url_file:
        return spec.url
    url = _secret(spec.url_file, "url_file").strip()
    if "://" not in url:  # a path would escape the limits that a site sets for delegated paths
        raise SourceError(Fault("unreadable", "url_file holds no address", "write one such as rtsp://HOST/PATH there"))
    return url


def password_of(spec: SourceSpec) -> str:
    """Return the source's password; empty if it has none."""
    return _secret(spec.password_file, "password_file") if spec.password_file else ""


def _secret(path: str, key: str) -> str:
    try:
        with Path(path).open("rb") as file:
            line = first_line(decode_text(file.read(SECRET_BYTES_MAX), key))
    except OSError as error:
        raise SourceError(faults.cannot_open(key, error)) from None
    except UsageError:
        line = ""
    if not line:
        raise SourceError(Fault("unreadable", f"{key} is empty or not UTF-8", "write the secret on its first line"))
    return line
