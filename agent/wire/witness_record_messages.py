"""Messages with which a site keeps its sealed note at a witness."""

from typing import Annotated, Final

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Counter, Identifier, Site
from agent.wire.messagepack_codec import AtMost

PART_BYTES_MAX: Final = 512 << 10
"""Room for 10,000 revocations or erasures."""
NOTE_BYTES_MAX: Final = 3 << 20
"""Five full parts; it must fit into one call."""
MERGED_MAX: Final = 16
"""Notes under one address at one witness: a site's own, and those of its former identities."""

SealedBytes = Annotated[bytes, AtMost(NOTE_BYTES_MAX)]
Witnesses = Annotated[tuple[Site, ...], AtMost(16)]


class NamedPart(Struct):
    """What one feature has put into a note."""

    name: Annotated[str, AtMost(64)]
    content: Annotated[bytes, AtMost(PART_BYTES_MAX)]


class WitnessRecord(Struct):
    """The content of a sealed note, which only its site can read."""

    version: Counter
    witnesses: Witnesses
    """The sites that are to keep it. A later note goes to them too."""
    parts: Annotated[tuple[NamedPart, ...], AtMost(32)]

    def part(self, name: str) -> bytes:
        """Return the content of a part; empty if the note lacks it."""
        return next((part.content for part in self.parts if part.name == name), b"")


class StoreWitnessRecord(Struct):
    """Replaces the sender's note, unless the witness has one that the sender has not merged."""

    address: Identifier
    merged: Annotated[tuple[Identifier, ...], AtMost(MERGED_MAX)]
    """The SHA-256 of each sealed note that the sender has merged."""
    sealed: SealedBytes
    """Empty: the sender only asks."""


class WitnessRecordStored(Struct):
    """The witness's answer. If ``unmerged`` is empty, the sender's note is on its disk."""

    unmerged: SealedBytes
    complete_since_s: Counter
    """The witness may have lost notes of this address that it got before this Unix time; 0: it has the latest."""
    catalog: Annotated[bytes, AtMost(8)]
    """The digest of the witness's catalog and trust log."""
