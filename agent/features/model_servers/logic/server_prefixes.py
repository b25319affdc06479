"""Remembers which servers of an upstream have read which beginnings of prompts.

A prompt is cut at the ends of its messages, so conversations are told apart even after a long common system prompt.
Only digests are kept, and only the same application finds them again.
"""

from collections import OrderedDict
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import islice
from typing import Any, Final, Generic, NamedTuple, TypeVar

import orjson

FIRST_BYTES: Final = 128
"""Shorter beginnings are read too quickly to matter."""
PIECE_BYTES: Final = 1024
"""Long messages are cut further, so that a document is found again before another question."""
PIECES_MAX: Final = 2048
"""Limits the work for one request to a few milliseconds."""
PREFIXES_MAX: Final = 1 << 16
"""Some thousand conversations; 15 MB."""
DIGEST_BYTES: Final = 12

S = TypeVar("S", bound=Hashable)


class Prefix(NamedTuple):
    """The first bytes of a prompt."""

    size: int
    digest: bytes


@dataclass(slots=True)
class Match(Generic[S]):
    """What the servers know of a prompt."""

    known_bytes: dict[S, int] = field(default_factory=dict)
    is_continued: bool = False
    """No other prompt has gone on from its longest known prefix, as many do from a system prompt."""


@dataclass(slots=True)
class _Readers(Generic[S]):
    servers: tuple[S, ...] = ()
    is_followed: bool = False
    """Whether it has been the longest known prefix of a longer prompt."""


def find_prefixes(application: str, content: Mapping[str, Any]) -> list[Prefix]:
    """Return the prefixes of a chat or completion request, the shortest first."""
    digest = blake2b(orjson.dumps(application), digest_size=DIGEST_BYTES)
    prefixes = []
    size = 0
    for piece in islice(_cut_prompt(content), PIECES_MAX):
        digest.update(piece)
        size += len(piece)
        if size >= FIRST_BYTES:
            prefixes.append(Prefix(size, digest.digest()))
    return prefixes


def _cut_prompt(content: Mapping[str, Any]) -> Iterator[bytes]:
    parts = content.get("messages") or content.get("prompt")
    if isinstance(parts, str):
        parts = parts.split("\n", PIECES_MAX)
    if not isinstance(parts, list):
        return
    for part in (content.get("tools"), *parts[:PIECES_MAX]):
        try:
            text = orjson.dumps(part)
        except orjson.JSONEncodeError:  # the request is refused when it is passed on
            return
        start = 0
        while start < len(text):
            end = start + max(PIECE_BYTES, start // 8)  # pieces grow, so that a picture takes only a few dozen
            yield text[start:end]
            start = end


class ServerPrefixes(Generic[S]):
    """The prefixes of the last prompts, and who has read them."""

    def __init__(self) -> None:
        """Begin without prefixes."""
        self._readers: OrderedDict[bytes, _Readers[S]] = OrderedDict()

    def find(self, prefixes: Sequence[Prefix]) -> Match[S]:
        """Return what each server has read before."""
        match: Match[S] = Match()
        for size, digest in prefixes:
            if (readers := self._readers.get(digest)) is None:
                break
            match.is_continued = not readers.is_followed and size < prefixes[-1].size
            for server in readers.servers:
                match.known_bytes[server] = size
        return match

    def add(self, prefixes: Sequence[Prefix], server: S, working: Collection[S]) -> None:
        """Record that a server reads a prompt. Of its earlier readers, only those in ``working`` are kept."""
        is_longest = True
        for _, digest in reversed(prefixes):  # so that the longest is forgotten first
            readers = self._readers.pop(digest, None)
            if readers is None:
                readers = _Readers()
            elif is_longest:
                # A repeated prompt leaves the mark to the conversation's next turn.
                readers.is_followed |= digest != prefixes[-1].digest
                is_longest = False
            others = [other for other in readers.servers if other != server and other in working]
            readers.servers = (server, *others)
            self._readers[digest] = readers
        while len(self._readers) > PREFIXES_MAX:
            self._readers.popitem(last=False)
