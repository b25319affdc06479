"""Packed model lists, for sites with more models than fit into their record.

An entry has nine bytes: the model's key and its pace, which is the run time on a logarithmic scale.
The record contains the digest of the whole list and the latest changes. A site that has the former
list applies these changes; others fetch the list over TLS. So a packet does not grow with the
number of models.
"""

import hashlib
import math
from bisect import bisect_left
from collections.abc import Mapping
from functools import lru_cache
from itertools import pairwise

from agent.foundation.errors import Malformed
from agent.wire.limits import INVENTORY_MAX, SERVING_PER_RECORD_MAX
from agent.wire.membership_records import INVENTORY_DIGEST_BYTES, INVENTORY_ENTRY_BYTES, Served, SiteRecord

KEY_BYTES = 8
GONE = 0
"""Pace of a model that is no longer served; appears in changes only."""
REFUSED = 255
_UNMEASURED = 1
_STEPS = 8
"""Steps per factor of two (9 % each); finer than any difference that matters for routing."""
LISTS_CACHED = 4096
"""Lists whose keys are cached: one for each site of a large cluster, though most share theirs."""
_KEY_SETS: dict[frozenset[bytes], frozenset[bytes]] = {}
_CACHED = 1 << 16
"""Decoded entries that are cached, because most sites serve the same models."""


def handover_key(key: bytes) -> bytes:
    """Return the key that a site announces as refused while it serves a version only until another site does.

    A list of models cannot have the version's own key as both served and refused.
    """
    return bytes(byte ^ 0xFF for byte in key)


def unplaced_key(key: bytes) -> bytes:
    """Return the key that a model's coordinator announces as refused while no site takes a copy that is needed."""
    return bytes(byte ^ 0x55 for byte in key)


def failing_key(key: bytes) -> bytes:
    """Return the key that a site announces as refused while its own copy fails the balancers' check.

    Unlike ``Served.is_failing``, that ends when a request is due as the trial, and it fits into a long list of models.
    """
    return bytes(byte ^ 0x33 for byte in key)


def switch_key(model: str) -> bytes:
    """Return the key that a site announces as refused while it loads a model in an engine, or waits for its turn to."""
    return hashlib.sha256(b"atoll switch\0" + model.encode()).digest()[:KEY_BYTES]


def former_key(key: bytes, former: bytes) -> bytes:
    """Return the key that a site announces as refused after ``former`` has answered for a failed load."""
    return bytes(byte ^ other ^ 0x0F for byte, other in zip(key, former, strict=True))


def no_adapters_key(engine: str) -> bytes:
    """Return the key that a site announces as refused if its operator has switched an engine's adapters off."""
    return hashlib.sha256(f"no adapters {engine}".encode()).digest()[:KEY_BYTES]


def pace_of(served: Served) -> int:
    """The pace byte of a model: its run time, or that it is refused."""
    if served.is_refused:
        return REFUSED
    if served.service_us < 1:
        return _UNMEASURED
    return min(REFUSED - 1, _UNMEASURED + 1 + round(_STEPS * math.log2(served.service_us)))


def service_us_of(pace: int) -> int:
    """The run time that a pace byte stands for; 0 if it was not measured."""
    return 0 if pace <= _UNMEASURED else round(2 ** ((pace - _UNMEASURED - 1) / _STEPS))


def pack_inventory(paces: Mapping[bytes, int]) -> bytes:
    """Pack a list; the result is the same at every site."""
    return b"".join(key + bytes((pace,)) for key, pace in sorted(paces.items()))


def unpack_inventory(packed: bytes) -> tuple[Served, ...]:
    """The inverse of ``pack_inventory``."""
    return tuple([_served(entry) for entry in _entries(packed)])


def paces_of(packed: bytes) -> dict[bytes, int]:
    """Paces by model key."""
    return {entry[:KEY_BYTES]: entry[KEY_BYTES] for entry in _entries(packed)}


def find_model(packed: bytes, key: bytes) -> Served | None:
    """One model of a packed list, or None."""
    at = packed.find(key)
    while at >= 0:
        if at % INVENTORY_ENTRY_BYTES == 0:
            return _served(packed[at : at + INVENTORY_ENTRY_BYTES])
        at = packed.find(key, at + 1)
    return None


def offset_of(packed: bytes, key: bytes) -> int:
    """Where the entries of a packed list begin that are not less than ``key``."""
    size = INVENTORY_ENTRY_BYTES
    starts = range(0, len(packed), size)
    return size * bisect_left(starts, key, key=lambda at: packed[at : at + size])


def digest_of(packed: bytes) -> bytes:
    """The digest by which the owner's record refers to the list."""
    return hashlib.sha256(packed).digest()[:INVENTORY_DIGEST_BYTES]


def require_inventory(packed: bytes) -> None:
    """Check a list from another site.

    Raises:
        Malformed: incomplete, unsorted or duplicate entries, or too many.
    """
    keys = [entry[:KEY_BYTES] for entry in _entries(packed)]
    is_complete = len(packed) % INVENTORY_ENTRY_BYTES == 0 and len(keys) <= INVENTORY_MAX
    if not is_complete or any(key >= other for key, other in pairwise(keys)):
        raise Malformed("a list of models does not decode")


def apply_changes(former: bytes, before: SiteRecord | None, record: SiteRecord) -> bytes:
    """Apply the changes in ``record`` to the list that was known before.

    Args:
        former: the known list; empty if all models were in the record.
        before: the site's former record.
        record: the new one.

    Returns:
        Empty if ``record`` itself contains all models. Else the new list, which may be incomplete;
        check it with ``matches_record``.
    """
    if record.inventory is None:
        return b""
    if former and before is not None and before.inventory == record.inventory:
        return former
    if former:
        paces = paces_of(former)
    else:
        known = (*(before.serving if before is not None else ()), *record.serving)
        paces = {served.key: pace_of(served) for served in known}
    for entry in reversed(_entries(record.inventory.changes)):  # the newest is the first
        if entry[KEY_BYTES] == GONE:
            paces.pop(entry[:KEY_BYTES], None)
        else:
            paces[entry[:KEY_BYTES]] = entry[KEY_BYTES]
    return pack_inventory(paces)


def matches_record(packed: bytes, record: SiteRecord) -> bool:
    """Whether this is the list to which the record refers."""
    return record.inventory is None or record.inventory.digest == digest_of(packed)


def keys_of(serving: bytes | tuple[Served, ...], *, is_refused: bool) -> frozenset[bytes]:
    """Keys of the refused or the served models in a list, packed or not; equal sets share one object."""
    if isinstance(serving, bytes):
        return _keys_of_packed(serving, is_refused=is_refused)
    # Not cached: a short list has measured times, and so differs in nearly each record.
    keys = frozenset([served.key for served in serving if served.is_refused == is_refused])
    if len(_KEY_SETS) >= LISTS_CACHED:
        _KEY_SETS.clear()
    return _KEY_SETS.setdefault(keys, keys)


@lru_cache(LISTS_CACHED)
def _keys_of_packed(packed: bytes, *, is_refused: bool) -> frozenset[bytes]:
    return keys_of(unpack_inventory(packed), is_refused=is_refused)


def is_long(serving: tuple[Served, ...]) -> bool:
    """Whether a list does not fit into a record."""
    return len(serving) > SERVING_PER_RECORD_MAX


def _entries(packed: bytes) -> list[bytes]:
    size = INVENTORY_ENTRY_BYTES
    return [packed[at : at + size] for at in range(0, len(packed) - size + 1, size)]


@lru_cache(_CACHED)
def _served(entry: bytes) -> Served:
    pace = entry[KEY_BYTES]
    if pace == REFUSED:
        return Served(entry[:KEY_BYTES], 0, is_refused=True)
    return Served(entry[:KEY_BYTES], service_us_of(pace))
