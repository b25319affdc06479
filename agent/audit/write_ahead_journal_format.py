"""Format of the audit journal, where the gateway writes entries of forwarded data before the data leaves.

Writing to a file that already has its size takes one flush. The audit chain in the database takes that and three
changes of process and thread, for which a forwarded request would have to wait. The control process adds the entries to
the chain later, many in one commit. After a crash it adds those that only the journal has. The outcomes of requests
take the same way.

The journal is written from its start again whenever the chain has all of its records. Records have consecutive numbers
and a checksum, so the first one that does not follow its predecessor is the end: the rest is older, or was never
complete.
"""

import struct
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from agent.audit.hash_chain import ENTRY_BYTES_MAX, Decision
from agent.foundation.errors import Malformed
from agent.wire.gateway_control_messages import AuditBlob, AuditForward, AuditOutcome, RemoteSite
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.residency_matching import Group, allowing

JOURNAL_BYTES: Final = 1 << 20
"""Room for some 4,000 records. If more arrive before the chain has taken them over, they wait for the chain itself."""

_HEAD: Final = struct.Struct("<IIQ")
"""Length of the entry, checksum of number and entry, number."""
_NUMBER: Final = struct.Struct("<Q")


@dataclass(frozen=True, slots=True)
class JournalEntry:
    """A decision, and when it was made."""

    at_ms: Counter
    """Unix time, milliseconds."""
    decision: Decision


def decision_of(
    message: AuditForward | AuditBlob | AuditOutcome, receiver: RemoteSite | None = None, groups: Sequence[Group] = ()
) -> Decision:
    """Return the decision that the gateway reports.

    Give ``receiver`` and ``groups`` for the journal: by the time of a recovery, both may have changed.
    """
    facts: dict[str, Any] = {}
    if receiver is not None:
        place = receiver.jurisdiction
        facts = {"name": receiver.name, "place": place, "allowed_by": allowing(place, message.label, groups)}
    if isinstance(message, AuditOutcome):
        request, outcome = message.request[:200], message.outcome[:200]
        return Decision("outcome", request, message.receiver, message.label, message.bytes, outcome, **facts)
    if isinstance(message, AuditBlob):
        return Decision(
            "blob",
            message.blob.hex(),
            message.receiver,
            message.label,
            message.bytes,
            policy=message.policy,
            relay=message.relay,
            **facts,
        )
    detail = f"{message.model} trace {message.trace}" if message.trace else message.model
    return Decision(
        "forward",
        message.request[:200],
        message.receiver,
        message.label,
        message.bytes,
        detail[:200],
        message.policy,
        relay=message.relay,
        **facts,
    )


def encode(number: int, entry: JournalEntry) -> bytes:
    """Return the record of an entry."""
    body = pack(entry)
    return _HEAD.pack(len(body), zlib.crc32(_NUMBER.pack(number) + body), number) + body


def decode(content: bytes) -> Iterator[tuple[int, JournalEntry]]:
    """Yield the number and the entry of each record, up to the first that does not follow."""
    at, previous = 0, None
    while at + _HEAD.size <= len(content):
        size, checksum, number = _HEAD.unpack_from(content, at)
        body = content[at + _HEAD.size : at + _HEAD.size + size]
        is_complete = 0 < size == len(body) and size <= ENTRY_BYTES_MAX
        if not is_complete or zlib.crc32(_NUMBER.pack(number) + body) != checksum:
            return
        if previous is not None and number != previous + 1:
            return
        try:
            yield number, unpack(JournalEntry, body, ENTRY_BYTES_MAX)
        except Malformed:
            return
        at, previous = at + _HEAD.size + size, number
