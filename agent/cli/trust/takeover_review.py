"""The file in which an admin marks what a thief has signed with a stolen key."""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import NamedTuple

from agent.cli.shared.output import clean, utc
from agent.cli.shared.text_files import read_text, unwritable
from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import Body, Document, Review
from agent.wire.documents.applied_file import AppliedEntry
from agent.wire.documents.kinds import key_of
from agent.wire.messagepack_codec import pack

FILE_BYTES_MAX = 256 << 20
"""Room for a line about each document of a full catalog."""
VALUE_CHARS_MAX = 2000
"""Of one field in a line; a golden question or a list of sites can be far longer."""
_PLACES = ("sites", "regions", "tiers", "jurisdictions")
"""The lists with which a document selects sites."""
_HEADING = """\
# Each line is one version of a resource, with what it has changed. Replace "keep" by "drop" where the key's owner did
# not sign it, then run the same command again. A thief can choose the time, so judge by the content.
# Of each resource, the newest version that is kept stays in force. If none is kept, the resource is withdrawn.
# A deployment of a dropped model version is dropped with it.
# Whatever the key signs from now on, or is missing here, is dropped.
"""


class Version(NamedTuple):
    """A document whose signature was checked."""

    document: Document
    body: Body

    @property
    def id(self) -> str:
        """Identifies the version in the file; long enough that nobody can make another version with the same id."""
        return hashlib.sha256(pack(self.document)).hexdigest()[:32]

    @property
    def name(self) -> str:
        """Its kind and name, in the words of the commands."""
        if isinstance(self.body, Review):
            return f"review {self.body.code.hex()[:12]}"
        key = key_of(self.body)
        return f"{'token' if key.kind == 'scope' else key.kind} {key.name}"


def write_review(path: Path, histories: Iterable[Sequence[Version]], authors: set[bytes]) -> None:
    """Write a line for each version by one of ``authors``; a history has its newest version first."""
    lines = [
        f"keep {version.id}  {version.name}  {utc(version.document.stamp.wall_ms / 1000)}"
        f"  {_changes(version, before)}\n"
        for history in histories
        for version, before in zip(history, [*history[1:], None], strict=True)
        if version.document.author in authors
    ]
    try:
        path.write_text(f"{_title(authors)}\n" + _HEADING + "".join(lines), encoding="utf-8")
    except OSError as error:
        raise unwritable(path, error) from error


def read_review(path: Path, authors: set[bytes]) -> set[str]:
    """Return the ids of the versions that are kept.

    Raises:
        UsageError: it is no list for these keys, so that it would drop everything; or a line begins with another word.
    """
    text, kept = read_text(path, FILE_BYTES_MAX), set()
    if not text.startswith(_title(authors)):
        raise UsageError(
            f"{path} is not a list that --review has written for this key",
            mend="keep its first line, or name a file that does not exist yet",
        )
    for number, line in enumerate(text.splitlines(), 1):
        match line.split():
            case ["keep", version, *_]:
                kept.add(version)
            case [word, *_] if word != "drop" and not word.startswith("#"):
                raise UsageError(f"{path}:{number}: a line must begin with keep or drop")
    return kept


def _title(authors: set[bytes]) -> str:
    return f"# Signed by {', '.join(sorted(author.hex()[:16] for author in authors))}."


def _changes(version: Version, before: Version | None) -> str:
    found = []
    for column in fields(version.body):
        value = getattr(version.body, column.name)
        former = column.default if before is None else getattr(before.body, column.name, None)
        if value != former and column.name not in ("kind", "name"):
            show = _shown_places if column.name in _PLACES and hasattr(version.body, "sites") else _shown
            was = "" if before is None else f"{show(former)} -> "
            found.append(f"{column.name}: {was}{show(value)}")
    return clean("; ".join(found))


def _shown_places(value: object) -> str:
    """An empty list restricts nothing, but ``[]`` would read as nowhere."""
    return "any" if value == () else _shown(value)


def _shown(value: object) -> str:
    if isinstance(value, bytes):
        return value.hex()[:12]
    if isinstance(value, tuple) and value and isinstance(value[0], AppliedEntry):
        return str(len(value))  # hashes; the entries have lines of their own
    text = f"[{', '.join(map(_shown, value))}]" if isinstance(value, tuple) else str(value)
    if is_dataclass(value):
        given = (column.name for column in fields(value) if getattr(value, column.name) != column.default)
        text = f"({', '.join(f'{name} {_shown(getattr(value, name))}' for name in given)})"
    return text if len(text) <= VALUE_CHARS_MAX else f"{text[:VALUE_CHARS_MAX]}... (cut)"
