"""Reports what left a site, summed by kind, label and receiver.

Entries are judged by the facts at the time when they were written: they name the receiver's jurisdiction in its
certificate of that time, and the name in the label that allowed it. It does not matter if the receiver is revoked,
reinstalled or moved afterwards. Entries of older versions lack these fields and are judged by the receiver's last known
certificate, if there is one.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from agent.foundation.countries import folded
from agent.foundation.errors import Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.audit.admin_commands import command_in
from agent.logic.audit.code_reviews import review_in
from agent.logic.audit.hash_chain import AuditEntry, Decision
from agent.logic.audit.refusals import refusal_in
from agent.logic.audit.relayed_traffic import RelayedTraffic, is_carried
from agent.logic.audit.sample_access import AccessReport
from agent.logic.audit.sent_files import SentFiles
from agent.logic.audit.sink_batches import EVENTS_OF
from agent.logic.audit.write_probe import is_probe
from agent.wire.answers.audit import CommandRow, ReviewRow
from agent.wire.residency_matching import Group, allowing

LINES_MAX: Final = 100_000
"""Lines of a report, one for each receiver and label; together about 30 MB."""

ANSWERED: Final = "200"
STATISTICS_OF: Final = "statistics of "
"""Start of the detail of an entry for the sums of a data set. Its kind is ``other``, which every release can read."""


class Receiver(NamedTuple):
    """A receiver's name and jurisdiction in its certificate."""

    name: str
    jurisdiction: str


class _Key(NamedTuple):
    kind: str
    label: tuple[str, ...]
    receiver: SiteId
    name: str
    place: str
    allowed_by: str


@dataclass(slots=True)
class Sum:
    """Totals of the entries of one line."""

    entries: int = 0
    bytes: int = 0
    answered: int = 0
    """Entries whose outcome is a successful response."""
    bytes_back: int = 0

    def add(self, other: "Sum") -> None:
        """Add the totals of ``other``."""
        self.entries += other.entries
        self.bytes += other.bytes
        self.answered += other.answered
        self.bytes_back += other.bytes_back


class Line(Struct):
    """One line of a report."""

    kind: str
    label: tuple[str, ...]
    receiver: SiteId
    name: str
    """The receiver's name; empty if it is no longer known."""
    jurisdiction: str
    is_within: bool | None
    """Whether the label allowed the jurisdiction; None if the jurisdiction is not known."""
    total: Sum


def describe(decision: Decision, receiver: Receiver | None, groups: Sequence[Group]) -> Decision:
    """Add the receiver's name and jurisdiction to a decision, and the name in the label that allows it.

    A decision from the journal keeps those of its own time.
    """
    if receiver is None or decision.place:
        return decision
    return replace(
        decision,
        name=receiver.name,
        place=receiver.jurisdiction,
        allowed_by=allowing(receiver.jurisdiction, decision.label, groups),
    )


class EgressReport:
    """Adds up entries."""

    def __init__(self, jurisdiction: str = "") -> None:
        """``jurisdiction``: count only entries whose label names it; empty for all."""
        from agent.logic.audit.sent_contents import SentContents  # noqa: PLC0415 - loaded on first use

        self.sent = SentContents()
        self._jurisdiction = jurisdiction
        self._sums: dict[_Key, Sum] = {}
        self._files = SentFiles()
        self.relayed = RelayedTraffic()
        self.reviews: deque[ReviewRow] = deque(maxlen=LINES_MAX)
        """The latest entries about reviewers, as ``review_in`` returns them."""
        self.commands: deque[CommandRow] = deque(maxlen=LINES_MAX)
        """Likewise those of ``command_in``."""
        self.access = AccessReport()

    def add(self, entry: AuditEntry) -> None:
        """Add an entry.

        Raises:
            Refused: the report has too many lines.
        """
        one = entry.decision
        if refusal_in(one) is not None or is_probe(one) or self.access.add(entry):
            return  # nothing has left
        if (review := review_in(entry)) is not None:
            self.reviews.append(review)
        elif (command := command_in(entry)) is not None:
            self.commands.append(command)
        elif not self._jurisdiction or folded(self._jurisdiction) in map(folded, one.label):
            self._count(entry)

    def _count(self, entry: AuditEntry) -> None:
        one = entry.decision
        self.relayed.add(one)
        if is_carried(one):
            return  # the data of other sites
        if one.kind == "outcome":
            kind, counted = "forward", Sum(0, 0, one.detail == ANSWERED, one.bytes)
        elif one.kind == "other" and one.detail.startswith(STATISTICS_OF):
            kind, counted = "statistics", Sum(1, one.bytes)
        elif one.kind == "other" and one.detail.startswith(EVENTS_OF):
            kind, counted = "events", Sum(1, one.bytes)
        else:
            kind, counted = one.kind, Sum(1, one.bytes)
        if one.kind != "outcome":
            self.sent.add(entry, kind)
        key = _Key(kind, one.label, one.receiver, one.name, folded(one.place), one.allowed_by)
        if kind == "blob":
            counted.bytes = self._files.count_bytes(one, key)
        if (known := self._sums.get(key)) is not None:
            known.add(counted)
            return
        if len(self._sums) >= LINES_MAX:
            raise Refused(
                f"the report would have more than {LINES_MAX:,} lines",
                mend="ask for less at a time, with --since, --until or --jurisdiction",
            )
        self._sums[key] = counted

    def lines(self, receiver: Callable[[SiteId], Receiver | None], groups: Sequence[Group]) -> list[Line]:
        """Return all lines in order.

        Args:
            receiver: returns what is known of a site now, for entries of older versions.
            groups: groups of jurisdictions, for the same entries.
        """
        lines: dict[_Key, Line] = {}
        for key, total in sorted(self._sums.items()):
            if not key.place and (known := receiver(key.receiver)) is not None:
                by = allowing(known.jurisdiction, key.label, groups)
                key = key._replace(name=known.name, place=folded(known.jurisdiction), allowed_by=by)  # noqa: PLW2901
            if (line := lines.get(key)) is None:
                line = lines[key] = Line(
                    key.kind,
                    key.label,
                    key.receiver,
                    key.name,
                    key.place,
                    is_within(key.label, key.place, key.allowed_by),
                    Sum(),
                )
            line.total.add(total)
        return list(lines.values())


def is_within(label: Sequence[str], place: str, allowed_by: str) -> bool | None:
    """Whether the label allowed the place; None if the place is not known."""
    if not label or allowed_by:
        return True
    return False if place else None
