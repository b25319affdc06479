"""What audit logs say about relays: a site's data that passed one, and what a relay carried for other sites.

A relay copies bytes that it cannot read. Its entries are therefore no data of its own, and have no label. They are of
the kind ``other``, because earlier releases cannot verify a log with a kind that they do not know.
"""

import re
from typing import Final, NamedTuple

from agent.foundation.countries import folded
from agent.foundation.ids import SiteId, short
from agent.logic.audit.hash_chain import Decision
from agent.logic.audit.sent_files import SentFiles
from agent.wire.answers.audit import RelayedRow

ROWS_MAX: Final = 3000
"""Distinct rows, under a megabyte of JSON; further ones are added up by relay and jurisdictions."""
CARRIED: Final = "carried"
"""Kind of the rows about what a site has relayed itself."""
OTHERS: Final = "other sites"
OTHER_LABELS: Final = ("other labels",)

_SUBJECT: Final = "relayed"
_UNKNOWN: Final = ", size unknown"
_DETAIL: Final = re.compile(rf"from (\S+) \((.*)\)({_UNKNOWN})?")


class _Row(NamedTuple):
    kind: str
    relay: str
    relay_jurisdiction: str
    sender: str
    sender_jurisdiction: str
    name: str
    jurisdiction: str
    label: tuple[str, ...]


def carried(sender: str, place: str, receiver: SiteId, size: int | None) -> Decision:
    """Return a relay's entry for one direction of a connection; ``place``: the sender's jurisdiction."""
    detail = f"from {sender} ({place}){_UNKNOWN if size is None else ''}"
    return Decision("other", _SUBJECT, receiver, (), size or 0, detail)


def is_carried(decision: Decision) -> bool:
    """Whether an entry was made by ``carried``."""
    return _carried(decision) is not None


def _carried(one: Decision) -> re.Match[str] | None:
    is_about_relaying = one.kind == "other" and one.subject == _SUBJECT
    return _DETAIL.fullmatch(one.detail) if is_about_relaying else None


class RelayedTraffic:
    """Adds up the entries of one log that involve a relay."""

    def __init__(self) -> None:
        self._sums: dict[_Row, tuple[int, int, int]] = {}
        self._files = SentFiles()

    def add(self, one: Decision) -> None:
        """Add an entry; one without a relay is ignored."""
        receiver = one.name or short(one.receiver), folded(one.place)
        if found := _carried(one):
            row = _Row(CARRIED, "", "", found[1], folded(found[2]), *receiver, ())
        elif one.relay:
            row = _Row(one.kind, one.relay, folded(one.relay_place), "", "", *receiver, one.label)
        else:
            return
        if row not in self._sums and len(self._sums) >= ROWS_MAX:
            label = OTHER_LABELS if row.label else ()
            row = row._replace(sender=row.sender and OTHERS, name=OTHERS, label=label)
        entries, size, unmeasured = self._sums.get(row, (0, 0, 0))
        size += self._files.count_bytes(one, row)
        self._sums[row] = entries + 1, size, unmeasured + bool(found and found[3])

    def rows(self, name: str, jurisdiction: str) -> list[RelayedRow]:
        """Return the sums; the arguments describe the site whose log it is."""
        found = []
        for row, (entries, size, unmeasured) in sorted(self._sums.items()):
            is_relay = row.kind == CARRIED
            found.append(
                RelayedRow(
                    kind=row.kind,
                    relay=name if is_relay else row.relay,
                    relay_jurisdiction=folded(jurisdiction) if is_relay else row.relay_jurisdiction,
                    sender=row.sender if is_relay else name,
                    sender_jurisdiction=row.sender_jurisdiction if is_relay else folded(jurisdiction),
                    name=row.name,
                    jurisdiction=row.jurisdiction,
                    label=list(row.label),
                    entries=entries,
                    bytes=size,
                    unmeasured=unmeasured,
                )
            )
        return found
