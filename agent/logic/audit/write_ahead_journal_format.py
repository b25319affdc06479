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
from contextlib import suppress
from typing import Final

from agent.foundation.errors import Malformed
from agent.foundation.read_only_dataclass import read_only
from agent.logic.audit.hash_chain import ENTRY_BYTES_MAX, TEXT_CHARS_MAX, Decision, DecisionKind
from agent.wire.gateway_control_messages import AuditBlob, AuditForward, AuditOutcome, RemoteSite
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.residency_matching import Group, allowing

JOURNAL_BYTES: Final = 1 << 20
"""Room for some 4,000 records. If more arrive before the chain has taken them over, they wait for the chain itself."""

_HEAD: Final = struct.Struct("<IIQ")
"""Length of the entry, checksum of number and entry, number."""
_NUMBER: Final = struct.Struct("<Q")


@read_only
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
    kind: DecisionKind
    if isinstance(message, AuditOutcome):
        kind, subject, detail, policy, relay = "outcome", message.request, message.outcome, b"", ""
    elif isinstance(message, AuditBlob):
        kind, subject, detail, policy, relay = "blob", message.blob.hex(), "", message.policy, message.relay
    else:
        detail = f"{message.model} trace {message.trace}" if message.trace else message.model
        kind, subject, policy, relay = "forward", message.request, message.policy, message.relay
    label = message.label
    name = place = allowed_by = ""
    if receiver is not None:
        name, place = receiver.name, receiver.jurisdiction
        allowed_by = allowing(place, label, groups)
    subject, detail = subject[:TEXT_CHARS_MAX], detail[:TEXT_CHARS_MAX]
    return Decision(
        kind, subject, message.receiver, label, message.bytes, detail, policy, name, place, allowed_by, relay
    )


def encode(number: int, entry: JournalEntry) -> bytes:
    """Return the record of an entry."""
    body = pack(entry)
    return _HEAD.pack(len(body), zlib.crc32(_NUMBER.pack(number) + body), number) + body


def decode(content: bytes) -> Iterator[tuple[int, JournalEntry]]:
    """Yield the number and the entry of each record of a file, up to the first that does not follow."""
    with suppress(Malformed):
        yield from _records(content)


def decode_all(content: bytes) -> list[tuple[int, JournalEntry]]:
    """Return the number and the entry of each record; ``Malformed`` unless they are all valid and consecutive."""
    return list(_records(content))


def _records(content: bytes) -> Iterator[tuple[int, JournalEntry]]:
    at, previous, end = 0, None, len(content)
    while at < end:
        body_at = at + _HEAD.size
        size, checksum, number = _HEAD.unpack_from(content, at) if body_at <= end else (0, 0, 0)
        at = body_at + size
        # The checksum covers the number too, which ends the head.
        if not size or at > end or zlib.crc32(content[body_at - _NUMBER.size : at]) != checksum:
            raise Malformed("a record of the audit journal is incomplete")
        if previous is not None and number != previous + 1:
            raise Malformed(f"record {number} of the audit journal does not follow record {previous}")
        yield number, unpack(JournalEntry, content[body_at:at], ENTRY_BYTES_MAX)
        previous = number
