"""The catalog as this site knows it: the newest document for each key.

Of two documents with the same key, the one with the larger ``(stamp, author, hash)`` wins, whatever their order
of arrival, so all sites that have seen the same documents hold the same catalog (a last-writer-wins map,
Shapiro et al. 2011, section 3.2.1). Of two documents that give one model version different content, the one
published first wins (``rank``). A withdrawal is a newer document, not a deletion, because an offline site would
bring a deleted one back. ``document_lifetime`` says how long it is kept.

The caller verifies signatures and rejects stamps in the future.
"""

import hashlib
import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import Any, Final, TypeAlias, TypeVar

from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Busy, Malformed
from agent.foundation.frozen_struct import Struct
from agent.logic.catalog.document_lifetime import KEPT_DAYS, is_forgotten, is_in_use
from agent.logic.catalog.immutable_versions import rank
from agent.wire.capability_levels import Capability
from agent.wire.catalog_documents import Body, Document, Key, ModelVersion, Scope, Stamp, is_long
from agent.wire.documents.application import EntryToken
from agent.wire.documents.kinds import key_of, kind_of
from agent.wire.documents.publisher import KeyClaim
from agent.wire.limits import DOCUMENTS_IN_USE_MAX, DOCUMENTS_MAX, FLEET_TOKENS_MAX, MESH_BODY_BYTES_MAX
from agent.wire.mesh_calls import PARTS, PRINT_BYTES, DocumentHead
from agent.wire.messagepack_codec import pack

SYNC_BYTES_MAX: Final = MESH_BODY_BYTES_MAX // 2
"""Size of the documents in one sync reply, which also contains members; the rest follows in the next sync."""

CHANGES_KEPT: Final = 64
"""A site that has missed at most this many changes gets them without a comparison."""

_SUM_LIMIT: Final = 2**256

BodyKind = TypeVar("BodyKind", bound=Body)
Order: TypeAlias = tuple[int, int, bytes, bytes]

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,79}")
"""Without ``:``, so that ``model:version`` is unambiguous."""


class CatalogEntry(Struct):
    """One document with its decoded body."""

    document: Document
    body: Body
    head: DocumentHead
    order: Order
    print8: bytes
    """The first 8 bytes of the hash of its head, which identify the document in a sync."""
    needs: Capability
    """What a site needs to be sent the document."""


class Difference(Struct):
    """The difference between two sites' catalogs."""

    newer_here: tuple[Document, ...]
    """Documents to send, oldest first, at most ``SYNC_BYTES_MAX`` bytes."""
    wanted: tuple[Key, ...] = ()
    """Keys of documents to request."""
    wanted_prints: bytes = b""
    """Prints of documents to request, if prints were compared."""


class Catalog:
    """All documents, newest for each key; bounded by ``DOCUMENTS_MAX``."""

    def __init__(self, entries: Iterable[tuple[Document, Body]] = ()) -> None:
        """Start with the stored documents, in any order."""
        self._entries: dict[tuple[str, str], CatalogEntry] = {}
        self._sorted: list[tuple[str, str]] = []
        """All keys; new ones are appended and sorted by ``_keys``."""
        self._is_sorted = True
        self._bodies: dict[type, list[Any]] = {}
        """Cache of ``of_kind``, cleared by changes of that kind."""
        self.in_use = 0
        """Number of documents that count against ``DOCUMENTS_IN_USE_MAX``."""
        self._parts = b""
        """Cache of ``parts``; cleared by each change."""
        self._signatures: set[bytes] = set()
        self.long: dict[bytes, Key] = {}
        """Documents that older sites cannot read, by signature."""
        self.needs: dict[bytes, Capability] = {}
        """The features that a site needs to be sent a document, by signature; most documents are not listed."""
        self._sum = 0
        self._changes: deque[tuple[bytes, tuple[str, str]]] = deque(maxlen=CHANGES_KEPT)
        """The latest changes: the digest before each, and its key."""
        for document, body in entries:
            self.merge(document, body)

    def __len__(self) -> int:
        """Number of keys."""
        return len(self._entries)

    def is_newer(self, document: Document, body: Body) -> bool:
        """Whether ``merge`` would take the document."""
        known = self._entries.get(_pair(key_of(body)))
        return known is None or _precedence(_head(document, body), body) > _precedence(known.head, known.body)

    def merge(self, document: Document, body: Body, signer_needs: Capability = Capability.BASE) -> bool:
        """Add the document if it is newer than the known one; return whether it was.

        Args:
            document: verified by the caller.
            body: ``BODIES.unpack(document.body)``.
            signer_needs: what a site needs to know that the author may sign it.

        Raises:
            Malformed: invalid name (see ``_NAME``).
            Busy: the key is new and the catalog is full.
        """
        _require_names(body)
        if not self.is_newer(document, body):
            return False
        pair = _pair(key_of(body))
        former = self._entries.get(pair)
        if former is None and len(self._entries) >= DOCUMENTS_MAX:
            raise Busy(
                "the catalog is full",
                why=f"it has {DOCUMENTS_MAX} resources, withdrawn ones and jobs included",
                mend=f"those that ended are removed after {KEPT_DAYS} days",
                retry_after_s=3600.0,
            )
        self._changes.append((self.digest8, pair))
        head = _head(document, body)
        hashed = hashlib.sha256(pack(head)).digest()
        needs = max(signer_needs, _needs(document, body))
        entry = CatalogEntry(document, body, head, _order(head), hashed[:PRINT_BYTES], needs)
        if former is None:
            self._is_sorted = not self._sorted or (self._is_sorted and self._sorted[-1] < pair)
            self._sorted.append(pair)
        else:
            self._uncount(former)
        self._entries[pair] = entry
        self.in_use += is_in_use(body)
        self._bodies.pop(type(body), None)
        self._parts = b""
        self._signatures.add(document.signature)
        if is_long(document, body):
            self.long[document.signature] = head.key
        if needs:
            self.needs[document.signature] = needs
        self._sum = (self._sum + int.from_bytes(hashed, "big")) % _SUM_LIMIT
        return True

    def require_room(self, body: Body) -> None:
        """Check that an admin may add the document. Documents from other sites are merged without this check.

        Raises:
            Busy: the limit of documents in use or of fleet tokens is reached.
        """
        known = self._entries.get(_pair(key_of(body)))
        if isinstance(body, Scope | EntryToken) and body.is_active:
            replaced = 0 if known is None else _count_tokens(known.body)
            if self.count_tokens() - replaced + _count_tokens(body) > FLEET_TOKENS_MAX:
                raise Busy(
                    "the cluster has too many tokens",
                    why=f"{FLEET_TOKENS_MAX} is the most that every site knows",
                    mend="revoke those that are not used: atoll app token revoke NAME --fleet",
                    retry_after_s=3600.0,
                )
        is_one_more = is_in_use(body) and (known is None or not is_in_use(known.body))
        if is_one_more and self.in_use >= DOCUMENTS_IN_USE_MAX:
            raise Busy(
                "the catalog is full",
                why=f"{DOCUMENTS_IN_USE_MAX} model versions, deployments, policies and tokens are in use",
                mend="atoll model retire NAME:VERSION frees the place of a version immediately",
                retry_after_s=3600.0,
            )

    def count_tokens(self) -> int:
        """Return the number of applications' tokens that are not revoked."""
        return sum(map(_count_tokens, (*self.of_kind(Scope), *self.of_kind(EntryToken))))

    def forget(self, wall_ms: int) -> list[Key]:
        """Remove documents that ended long ago (``is_forgotten``); return their keys."""
        entries = self._entries.values()
        gone = [entry.head.key for entry in entries if is_forgotten(entry.document, entry.body, wall_ms)]
        self.remove(gone)
        return gone

    def remove(self, keys: Collection[Key]) -> None:
        """Remove the documents of these keys, which must be known."""
        for key in keys:
            self._uncount(self._entries.pop(_pair(key)))
        if keys:
            self._sorted = [pair for pair in self._sorted if pair in self._entries]
            self._bodies.clear()
            self._changes.clear()
            self._parts = b""

    def restrict(self, body: Body) -> None:
        """Let this site see a known document as ``body`` (``Orphans.limited``); others get it as it was signed."""
        pair = _pair(key_of(body))
        entry = self._entries[pair]
        self.in_use += is_in_use(body) - is_in_use(entry.body)
        self._entries[pair] = replace(entry, body=body)
        self._bodies.pop(type(body), None)

    def _uncount(self, entry: CatalogEntry) -> None:
        """Remove an entry from the sums and counts."""
        self._sum = (self._sum - _weight(entry.head)) % _SUM_LIMIT
        self._signatures.discard(entry.document.signature)
        self.long.pop(entry.document.signature, None)
        self.needs.pop(entry.document.signature, None)
        self.in_use -= is_in_use(entry.body)

    def may_hold(self, document: Document) -> bool:
        """Whether a document with this signature is known, so that it can be skipped.

        A forged document with a known signature is just ignored.
        """
        return document.signature in self._signatures

    def get(self, key: Key) -> CatalogEntry | None:
        """Return the newest document of ``key``."""
        return self._entries.get(_pair(key))

    def needs_of(self, key: Key) -> Capability:
        """Return what a site needs to be sent the document of ``key``."""
        entry = self.get(key)
        return Capability.BASE if entry is None else entry.needs

    def model(self, name: str, version: str) -> ModelVersion | None:
        """Return the model version, if its document is known."""
        entry = self._entries.get(("model", f"{name}:{version}"))
        return entry.body if entry is not None and isinstance(entry.body, ModelVersion) else None

    def of_kind(self, kind: type[BodyKind]) -> list[BodyKind]:
        """Return all bodies of one kind, sorted by key. Do not modify the list."""
        if (found := self._bodies.get(kind)) is None:
            found = [entry.body for entry in self if isinstance(entry.body, kind)]
            self._bodies[kind] = found
        return found

    def __iter__(self) -> Iterator[CatalogEntry]:
        """Iterate over all entries, sorted by key."""
        return (self._entries[key] for key in self._keys())

    @property
    def latest(self) -> Stamp | None:
        """The largest known stamp, from which a restarted clock continues."""
        return max((entry.document.stamp for entry in self._entries.values()), default=None)

    # --- sync ------------------------------------------------------------------------------------
    def heads(self) -> tuple[DocumentHead, ...]:
        """Return the head of each document, sorted by key."""
        return tuple(entry.head for entry in self)

    def prints(self, parts: bytes = b"") -> bytes:
        """Return the prints of all documents, joined (``PRINT_BYTES`` each).

        ``parts``: bit mask of the parts to include (``differing``); empty: all.
        """
        return b"".join(entry.print8 for entry in self._within(parts))

    def _within(self, parts: bytes) -> Iterable[CatalogEntry]:
        if not parts:
            return self._entries.values()
        chosen = {part for part in range(8 * len(parts)) if parts[part // 8] >> part % 8 & 1}
        return [entry for entry in self._entries.values() if entry.print8[0] in chosen]

    def parts(self) -> bytes:
        """Return the digest of each part of the catalog, joined: the sum of its prints."""
        if not self._parts:
            sums = [0] * PARTS
            for entry in self._entries.values():
                sums[entry.print8[0]] += int.from_bytes(entry.print8, "big")
            limit = 256**PRINT_BYTES
            self._parts = b"".join((total % limit).to_bytes(PRINT_BYTES, "big") for total in sums)
        return self._parts

    def differing(self, parts: bytes) -> bytes:
        """Return a bit mask of the parts that differ from another site's ``parts``."""
        mine, size = self.parts(), PRINT_BYTES
        bits = bytearray(PARTS // 8)
        for part in range(PARTS):
            if mine[part * size : (part + 1) * size] != parts[part * size : (part + 1) * size]:
                bits[part // 8] |= 1 << part % 8
        return bytes(bits)

    def since(self, digest8: bytes) -> tuple[Document, ...] | None:
        """Return the documents that have changed since this catalog had that digest; None if it is not recent."""
        pairs: set[tuple[str, str]] = set()
        for before, pair in reversed(self._changes):
            pairs.add(pair)
            if before == digest8:
                documents = _oldest_that_fit([self._entries[key] for key in pairs])
                return documents if len(documents) == len(pairs) else None
        return None

    def missing(self, heads: Iterable[DocumentHead]) -> Difference:
        """Compare with another site's heads."""
        newer: list[CatalogEntry] = []
        wanted: list[Key] = []
        theirs: set[tuple[str, str]] = set()
        for head in heads:
            pair, order = _pair(head.key), _order(head)
            if pair in theirs:
                continue
            theirs.add(pair)
            mine = self._entries.get(pair)
            if mine is None or mine.order < order:
                wanted.append(head.key)
            if mine is not None and (mine.order > order or _may_win(mine, order)):
                newer.append(mine)
        newer.extend(entry for key, entry in self._entries.items() if key not in theirs)
        return Difference(_oldest_that_fit(newer), tuple(sorted(wanted, key=_pair)))

    def missing_prints(self, prints: bytes, parts: bytes = b"") -> Difference:
        """As ``missing``, with another site's ``prints``; ``parts``: the compared ones, empty: all.

        Prints do not show which of two documents is newer. So each site sends its own, and both keep the newer
        one.
        """
        theirs, mine = _split(prints), self._within(parts)
        newer = [entry for entry in mine if entry.print8 not in theirs]
        theirs.difference_update(entry.print8 for entry in mine)
        return Difference(_oldest_that_fit(newer), wanted_prints=b"".join(sorted(theirs)))

    def of_prints(self, prints: bytes) -> tuple[Document, ...]:
        """Return the documents with these prints."""
        wanted = _split(prints)
        return _oldest_that_fit([entry for entry in self._entries.values() if entry.print8 in wanted])

    def of_keys(self, keys: Iterable[Key]) -> tuple[Document, ...]:
        """Return the known documents with these keys, which the other site requested (``Push``)."""
        entries = (self._entries.get(_pair(key)) for key in dict.fromkeys(keys))
        return _oldest_that_fit([entry for entry in entries if entry is not None])

    @property
    def digest8(self) -> bytes:
        """Eight-byte digest of the catalog, which probes carry.

        It is computed from the sum of the hashes of all heads (Bellare and Micciancio 1997, AdHash), so the
        cost of a change does not depend on the number of documents.
        """
        return hashlib.sha256(self._sum.to_bytes(32, "big")).digest()[:8]

    def _keys(self) -> list[tuple[str, str]]:
        if not self._is_sorted:
            self._sorted.sort()
            self._is_sorted = True
        return self._sorted


def row_of(entry: CatalogEntry) -> Put:
    """Return the document's row in table ``documents``."""
    key = key_of(entry.body)
    return Put("documents", {"kind": key.kind, "name": key.name, "document": pack(entry.document)})


def _count_tokens(body: Body) -> int:
    if isinstance(body, Scope) and body.is_active:
        return len(body.tokens)
    return int(isinstance(body, EntryToken) and body.is_active)


def _pair(key: Key) -> tuple[str, str]:
    """Return the key as a tuple, which is faster to hash and compare."""
    return key.kind, key.name


def _split(prints: bytes) -> set[bytes]:
    """Split joined prints; an incomplete last one is ignored."""
    ends = range(PRINT_BYTES, len(prints) + 1, PRINT_BYTES)
    return {prints[end - PRINT_BYTES : end] for end in ends}


def _head(document: Document, body: Body) -> DocumentHead:
    digest = hashlib.sha256(document.body).digest()
    return DocumentHead(key_of(body), document.stamp, document.author, digest[:8])


def _weight(head: DocumentHead) -> int:
    return int.from_bytes(hashlib.sha256(pack(head)).digest(), "big")


def _order(head: DocumentHead) -> Order:
    """Return the sort order of documents; the hash decides between equal stamps of one author."""
    return head.stamp.wall_ms, head.stamp.count, head.author, head.body8


def _precedence(head: DocumentHead, body: Body) -> tuple[tuple[int, int, bytes], Order]:
    """Return the order that decides between documents with the same key."""
    if isinstance(body, KeyClaim):  # of two who accept one invitation at disconnected sites, the first keeps it
        return (1, -head.stamp.wall_ms, body.key), _order(head)
    return rank(body), _order(head)


def _may_win(mine: CatalogEntry, theirs: Order) -> bool:
    """Whether an older document may still win: heads do not contain a model's content."""
    return mine.order < theirs and _precedence(mine.head, mine.body)[0] > rank(None)


def _needs(document: Document, body: Body) -> Capability:
    needs = kind_of(body).needs(body)
    return max(needs, Capability.LONG_LISTS) if is_long(document, body) else needs


def _oldest_that_fit(entries: list[CatalogEntry]) -> tuple[Document, ...]:
    """Return the oldest documents that fit into one reply, since newer ones may build on them.

    Documents that are withheld from older sites come last, so that they do not take the room of the others. This
    also puts a publisher's documents after the one that allows them, even if that was signed again later.
    """
    chosen: list[Document] = []
    room = SYNC_BYTES_MAX
    for entry in sorted(entries, key=lambda kept: (kept.needs, kept.order)):
        room -= len(entry.document.body) + 256  # stamp, author, signature and framing
        if room < 0:
            break
        chosen.append(entry.document)
    return tuple(chosen)


def _require_names(body: Body) -> None:
    kind = kind_of(body)
    for name in (*(getattr(body, part) for part in kind.key), *kind.names(body), *kind.models(body)):
        if not _NAME.fullmatch(name):
            raise Malformed(f"{name!r} is not a name", why="letters, digits and . _ - only")
