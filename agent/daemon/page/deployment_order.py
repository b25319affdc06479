"""What an admin asks the web UI to deploy: checks it, and turns it into options of ``atoll model push``."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from agent.foundation.errors import UsageError
from agent.foundation.valid_name_patterns import JURISDICTION, MODEL, NAME
from agent.wire.limits import MEMBERS_MAX

KEYS = ("name", "version", "hub", "files", "sites", "everywhere", "residency", "may_remove")
FILES_MAX = 1000
"""A model's folder has a few dozen."""
PATH_BYTES_MAX = 200
UPLOADS = "upload"
SITES_FILE = "sites.txt"
"""Names are passed in a file, because thousands of site names do not fit into one argument."""
_HUB = re.compile(r"hf:[\x21-\x7e]{3,250}")


@dataclass(frozen=True, slots=True)
class Order:
    """Paths are relative to the folder in which the command runs."""

    name: str
    files: Mapping[str, int]
    """Size of each file to upload, by its path below ``UPLOADS``."""
    sites: tuple[str, ...]
    arguments: tuple[str, ...]


def read_order(body: Mapping[str, Any]) -> Order:
    """Check a request with ``KEYS``. No value can name a file of this machine, or be taken for an option.

    Raises:
        UsageError: it is not valid.
    """
    name = _matching(body.get("name"), MODEL, "a model's name", "letters, digits and . _ -")
    files, hub = _files(body.get("files", {})), body.get("hub")
    if bool(files) == bool(hub):
        raise UsageError("choose either files to upload, or a model at Hugging Face")
    if hub:
        source = _matching(hub, _HUB, "a model at Hugging Face", "hf:OWNER/NAME")
    else:
        source = UPLOADS if len(files) > 1 else f"{UPLOADS}/{next(iter(files))}"
    arguments = [source, f"--name={name}"]
    if version := body.get("version"):
        version = _matching(version, MODEL, "a version", "letters, digits and . _ -")
        arguments.append(f"--version={version}")
    if residency := _all_matching(body, "residency", JURISDICTION, "a jurisdiction", "DE or EU"):
        arguments.append(f"--residency={','.join(residency)}")
    sites = _all_matching(body, "sites", NAME, "a site's name", "one that Sites shows")
    if body.get("everywhere") is True:
        arguments.append("--everywhere")
    elif sites:
        arguments.append(f"--sites=@{SITES_FILE}")
    if body.get("may_remove") is True:
        arguments.append("--yes")
    return Order(name, files, sites, tuple(arguments))


def _matching(given: object, pattern: re.Pattern[str], what: str, form: str) -> str:
    if not isinstance(given, str) or not pattern.fullmatch(given):
        raise UsageError(f"{given!r:.80} is not {what}", mend=f"use {form}")
    return given


def _all_matching(body: Mapping[str, Any], key: str, pattern: re.Pattern[str], what: str, form: str) -> tuple[str, ...]:
    given = body.get(key, [])
    if not isinstance(given, list) or len(given) > MEMBERS_MAX:
        raise UsageError(f"{key}: expected a list of at most {MEMBERS_MAX:,}")
    return tuple(_matching(one, pattern, what, form) for one in given)


def _files(given: object) -> dict[str, int]:
    if not isinstance(given, dict) or len(given) > FILES_MAX:
        raise UsageError(f"a model may have at most {FILES_MAX:,} files", mend="choose the model's own folder")
    for path, size in given.items():
        is_plain = path.isprintable() and len(path.encode()) <= PATH_BYTES_MAX
        if not is_plain or {"", ".", ".."} & {*path.split("/")}:
            raise UsageError(f"{path!r:.80} cannot be the name of a file here", mend="rename it")
        if type(size) is not int or size < 0:
            raise UsageError(f"{path}: expected its size in bytes")
    return given
