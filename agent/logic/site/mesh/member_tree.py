"""A hash tree over the members, with which two sites find the few on which they disagree.

The leaves are the members' heads, the middle level has a digest for each first byte of their ids, and the root
covers those. Only parts that have changed are hashed again, and only when a sync needs them.
"""

import hashlib
import struct
from bisect import insort
from collections.abc import Callable, Iterable
from typing import NamedTuple

from agent.foundation.ids import SiteId
from agent.logic.identity.gossip_encryption import SHORT_ID_BYTES
from agent.wire.mesh_calls import MEMBER_HEAD_BYTES, MEMBER_PART_BYTES, PARTS

ROOT_BYTES = 8
_HEAD = struct.Struct(f">{SHORT_ID_BYTES}sQI?")


class Head(NamedTuple):
    """What a site knows of one member; all zero if it does not know it."""

    short_id: bytes
    sequence: int = 0
    issued_at: int = 0
    """Start of its passport, Unix seconds."""
    is_condemned: bool = False
    """The site has enough accusations against it."""


def pack_heads(heads: Iterable[Head]) -> bytes:
    """Join heads for a message or a digest."""
    return b"".join([_HEAD.pack(*head) for head in heads])


def unpack_heads(packed: bytes) -> dict[bytes, Head]:
    """Heads by short id; an incomplete last one is ignored."""
    whole = packed[: len(packed) - len(packed) % MEMBER_HEAD_BYTES]
    return {fields[0]: Head(*fields) for fields in _HEAD.iter_unpack(whole)}


def mask_of(parts: Iterable[int]) -> bytes:
    """A bit for each of these parts."""
    return sum(1 << part for part in parts).to_bytes(PARTS // 8, "little")


def parts_in(mask: bytes) -> list[int]:
    """The inverse of ``mask_of``."""
    bits = int.from_bytes(mask, "little")
    return [part for part in range(PARTS) if bits >> part & 1]


class MemberTree:
    """The sites known here, this one included."""

    def __init__(self, head_of: Callable[[SiteId], Head | None]) -> None:
        """``head_of`` returns a site's current head, or None if it is no member."""
        self._head_of = head_of
        self._sites: dict[int, list[SiteId]] = {}
        self._digests = bytearray(MEMBER_PART_BYTES * PARTS)

    def update(self, sites: Iterable[SiteId]) -> None:
        """These sites were added, changed or removed."""
        changed = set()
        for site in sites:
            changed.add(site[0])
            if site not in (listed := self._sites.setdefault(site[0], [])):
                insort(listed, site)
        for part in changed:
            heads = self.heads(part)
            self._sites[part] = list(heads)
            digest = hashlib.sha256(pack_heads(heads.values())).digest() if heads else bytes(32)
            self._digests[_place(part)] = digest[:MEMBER_PART_BYTES]

    def heads(self, part: int) -> dict[SiteId, Head]:
        """The heads in one part, sorted."""
        sites = self._sites.get(part, ())
        return {site: head for site in sites if (head := self._head_of(site)) is not None}

    def root(self) -> bytes:
        """The digest of all members."""
        return hashlib.sha256(self._digests).digest()[:ROOT_BYTES]

    def digests(self) -> bytes:
        """The digests of all parts, joined; zeros for an empty part."""
        return bytes(self._digests)

    def differing(self, digests: bytes) -> list[int]:
        """The parts that differ from another site's ``digests``."""
        mine = self._digests
        return [part for part in range(PARTS) if mine[_place(part)] != digests[_place(part)]]


def _place(part: int) -> slice:
    return slice(part * MEMBER_PART_BYTES, (part + 1) * MEMBER_PART_BYTES)
