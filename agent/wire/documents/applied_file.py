"""The document that records which entries of the catalog have come from one named file."""

import hashlib
from typing import Annotated, Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import Body, Key
from agent.wire.membership_records import Name
from agent.wire.messagepack_codec import AtMost, Length, omitted

FILE: Final = "file"
HASH_BYTES = 8
FILE_ENTRIES_MAX = 30_000
"""As many as fit into one document."""


class AppliedEntry(Struct):
    """Hashes of an entry's key, and of the content that the file gave it."""

    key: Annotated[bytes, Length(HASH_BYTES)]
    content: Annotated[bytes, Length(HASH_BYTES)]
    is_listed: bool = True
    """False: it has left the file, and was not pruned yet."""


class AppliedFile(Body):
    """Only ``atoll apply`` and ``diff`` read it (``catalog/pruning.py``); the entries themselves have no mark."""

    kind: Literal["file"]
    name: Name
    """The file's key ``name``."""
    path: str
    """Relative to its Git checkout, or else absolute; ``-`` for stdin. It reveals a copy that has kept the name."""
    entries: Annotated[tuple[AppliedEntry, ...], AtMost(FILE_ENTRIES_MAX)] = ()
    repository: Annotated[bytes, AtMost(HASH_BYTES)] = omitted(b"")
    """A hash of the last two parts of its checkout's remote, such as ``team/fleet``; empty if that is not known."""


def key_hash(key: Key) -> bytes:
    """Return how a record names an entry."""
    return text_hash(f"{key.kind} {key.name}")


def text_hash(text: str) -> bytes:
    """Return the short hash that a record keeps of a text."""
    return hashlib.sha256(text.encode()).digest()[:HASH_BYTES]
