"""The audit chain: a signed entry for everything that leaves the site, chained by hashes.

An entry is on disk before the data leaves. Each entry has the hash of the one before it, so no entry can be changed,
removed or inserted without breaking all later ones. Other sites know the number and hash of the last entry
(``witnesses``), so entries cannot be cut off at the end unnoticed either.

If the operator has the oldest entries deleted by their age, the rest can still be verified from its first entry on.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Annotated, Final, Literal

from agent.foundation.database_write_requests import Put, Scalar, Write
from agent.foundation.errors import Corruption, Malformed
from agent.foundation.ids import SiteId
from agent.foundation.read_only_dataclass import read_only
from agent.foundation.signer_interface import Signer
from agent.wire.limits import NAME_CHARS_MAX
from agent.wire.membership_records import Counter, Identifier, Jurisdictions, Site
from agent.wire.messagepack_codec import AtMost, Length, omitted, pack, unpack
from agent.wire.residency_matching import RulesDigest

ENTRY_BYTES_MAX: Final = 8192
"""Room for 64 jurisdictions of 64 characters, four texts of 200 and six names."""

FINDINGS_MAX: Final = 20
"""Findings that are reported for a damaged chain."""

GENESIS: Final = bytes(32)
"""The predecessor's hash in the first entry of a chain."""

TEXT_CHARS_MAX: Final = 200

DecisionKind = Literal["forward", "blob", "update", "parameters", "other", "outcome"]
_Text = Annotated[str, AtMost(TEXT_CHARS_MAX)]
_Name = Annotated[str, AtMost(NAME_CHARS_MAX)]


@read_only
class Decision:
    """Something that is about to leave the site, and why it may."""

    kind: DecisionKind
    """``outcome``: how an earlier one ended, with the same subject, receiver and label."""
    subject: _Text
    """Request id, blob digest, job and round, or model, by which a person finds the entry."""
    receiver: Site
    label: Jurisdictions
    """Jurisdictions in which the data may be; empty means anywhere."""
    bytes: Counter
    """Size of what leaves; for an outcome, size of the response."""
    detail: _Text = ""
    """Model name and version, or job; for an outcome, the HTTP status or the error."""
    policy: RulesDigest = b""
    """Digest of the jurisdictions, groups and policies that were in force."""
    name: _Name = omitted("")
    """The receiver's name in its certificate at that time; empty in entries of older versions."""
    place: _Name = omitted("")
    """The receiver's jurisdiction in the same certificate."""
    allowed_by: _Name = omitted("")
    """The name in the label that allowed the jurisdiction: its own, or that of a group."""
    relay: _Name = omitted("")
    """Name of the site through which the data went, encrypted; empty if there was none."""
    relay_place: _Name = omitted("")
    """The relay's jurisdiction in its certificate at that time."""
    content: _Name = omitted("")
    """What a blob is, such as ``update`` or ``model`` (see ``sent_contents``); empty if that is not known."""


@read_only
class AuditEntry:
    """One entry of the chain."""

    sequence: Counter
    """Number of the entry: 1 for the first one of a site, then without gaps."""
    previous: Identifier
    at_ms: Counter
    """Unix time in milliseconds by the site's own clock; the order is that of the numbers."""
    decision: Decision


@read_only
class SignedEntry:
    """An entry as it is stored, with the site's signature of its hash."""

    body: Annotated[bytes, AtMost(ENTRY_BYTES_MAX)]
    signature: Annotated[bytes, Length(64)]


@read_only
class Head:
    """Number and hash of a chain's last entry."""

    sequence: int
    hash: bytes


START: Final = Head(0, GENESIS)
"""The head of an empty chain."""


class AuditChain:
    """Appends to this site's chain. The entries are in the table ``audit``."""

    def __init__(self, *, signer: Signer, head: Head = START) -> None:
        """Continue after ``head`` (see ``head_of``)."""
        self._signer = signer
        self.head = head

    def append(self, decision: Decision, at_ms: int) -> tuple[tuple[Write, ...], Head]:
        """Add an entry for a decision.

        Commit the writes in the order of the calls, and before the decision is carried out. If the
        commit fails, ``rewind`` to the head before it; the decision must not be carried out then.

        Returns:
            The row to insert, and the new head.
        """
        entry = AuditEntry(self.head.sequence + 1, self.head.hash, at_ms, decision)
        body = pack(entry)
        head = Head(entry.sequence, _hash(body))
        row: dict[str, Scalar] = {
            "sequence": head.sequence,
            "entry": pack(SignedEntry(body, self._signer.sign(head.hash))),
            "hash": head.hash,
        }
        self.head = head
        return (Put("audit", row),), head

    def rewind(self, head: Head) -> None:
        """Forget entries after ``head``, which were not committed."""
        self.head = head


def head_of(last: Mapping[str, Scalar] | None) -> Head:
    """Return the head of a stored chain from its last row (None for an empty chain).

    Raises:
        Corruption: the row does not match its hash; ``Verifier`` says more.
    """
    if last is None:
        return START
    entry, digest, _ = _decoded(last)
    return Head(entry.sequence, digest)


class Verifier:
    """Verifies a chain row by row, so that it can be read in pages."""

    def __init__(self, *, site: SiteId, signer: Signer, heads: Iterable[Head] = ()) -> None:
        """Start before the first row.

        Args:
            site: the owner of the chain.
            signer: checks signatures.
            heads: earlier heads of the chain, known from witnesses or a former check.
        """
        self._site = site
        self._signer = signer
        self._heads: dict[int, set[bytes]] = {}
        for head in heads:
            if head != START:
                self._heads.setdefault(head.sequence, set()).add(head.hash)
        self._last: Head | None = None
        self._first = 0
        self._findings: list[str] = []

    def add(self, row: Mapping[str, Scalar]) -> AuditEntry | None:
        """Check the next row of the table ``audit``, in ascending order; return its entry if it decodes."""
        try:
            entry, digest, signature = _decoded(row)
        except Corruption as error:
            self._findings.append(str(error))
            self._last = None
            return None
        number = entry.sequence
        self._findings.extend(_defects(entry, self._last))
        if not self._signer.is_signed_by(self._site, digest, signature):
            self._findings.append(f"audit entry {number} is not signed by this site")
        self._last = Head(number, digest)
        if any(digest != known for known in self._heads.pop(number, ())):
            self._findings.append(f"audit entry {number} is not the one known elsewhere")
        self._first = self._first or number
        return entry

    def findings(self) -> list[str]:
        """Return what is wrong, after the last row; empty if the chain is intact."""
        found = list(self._findings)
        # Entries before the first one may have been deleted by age.
        lacking = [number for number in self._heads if number >= self._first]
        if lacking:
            found.append(f"the audit chain lacks its entry {max(lacking)}")
        return found[:FINDINGS_MAX]

    @property
    def entries(self) -> tuple[int, int]:
        """Numbers of the first and the last entry; 0 for an empty chain."""
        return self._first, self._last.sequence if self._last is not None else 0

    @property
    def is_hopeless(self) -> bool:
        """Whether ``FINDINGS_MAX`` is reached, so that there is no need to read on."""
        return len(self._findings) >= FINDINGS_MAX


def _defects(entry: AuditEntry, last: Head | None) -> list[str]:
    if last is None:
        # The oldest entry, or the one after a damaged entry: there is no predecessor to compare with.
        if entry.sequence == 1 and entry.previous != GENESIS:
            return ["audit entry 1 names a predecessor"]
        return []
    if entry.sequence != last.sequence + 1:
        return [f"audit entries {last.sequence + 1} to {entry.sequence - 1} are missing"]
    if entry.previous != last.hash:
        return [f"audit entry {entry.sequence} does not follow entry {last.sequence}"]
    return []


def decoded(row: Mapping[str, Scalar]) -> AuditEntry:
    """Decode a row of the table ``audit``.

    Raises:
        Corruption: the row does not decode, or does not match its hash.
    """
    return _decoded(row)[0]


def _decoded(row: Mapping[str, Scalar]) -> tuple[AuditEntry, bytes, bytes]:
    """Return the entry, its hash and its signature."""
    number = row.get("sequence")
    try:
        sealed = unpack(SignedEntry, _bytes(row, "entry"), ENTRY_BYTES_MAX * 2)
        entry = unpack(AuditEntry, sealed.body, ENTRY_BYTES_MAX)
    except Malformed as error:
        raise Corruption(f"audit entry {number!r} does not decode", why=str(error)) from None
    digest = _hash(sealed.body)
    if entry.sequence != number or digest != row.get("hash"):
        raise Corruption(f"audit entry {number!r} was changed", why="its hash or number does not match")
    return entry, digest, sealed.signature


def _bytes(row: Mapping[str, Scalar], column: str) -> bytes:
    value = row.get(column)
    return value if isinstance(value, bytes) else b""


def _hash(body: bytes) -> bytes:
    return hashlib.sha256(b"atoll-audit" + body).digest()
