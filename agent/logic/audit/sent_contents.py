"""Answers an auditor's first question: what has left this site, where to, and when.

Rule: every entry with another receiver than the site itself is in exactly one row, also if its content is not known.
"""

from typing import Final

from agent.foundation.countries import folded
from agent.foundation.ids import SiteId, short
from agent.logic.audit.hash_chain import AuditEntry, Decision
from agent.logic.audit.sent_files import SentFiles
from agent.wire.answers.audit import SentRow

ROWS_MAX: Final = 10_000
"""About 3 MB of JSON. Further jobs and models share rows without a name."""
UNNAMED: Final = "(not named)"
_WORDS: Final = {
    "requests": "requests with their inputs, to model {}",
    "events": "events of stream {}",
    "statistics": "statistics of data set {}",
    "update": "this site's updates for job {}",
    "masked-update": "this site's masked updates for job {}",
    "rounds": "the shared model and the records of job {}",
    "submitted": "the code or other submitted files of job {}",
    "model": "model {}",
    "dataset": "shards of the shared dataset {}",
    "files": "files of job or model {}",
    "other": "{}",
}


class SentContents:
    """Adds up entries by content and receiver."""

    def __init__(self) -> None:
        self._rows: dict[tuple[SiteId, str, str, str, str], SentRow] = {}
        self._files = SentFiles()

    def add(self, entry: AuditEntry, kind: str) -> None:
        """Count an entry that ``EgressReport`` lists as ``kind``."""
        decision = entry.decision
        at = entry.at_ms / 1000
        content, owner = _identify_content(decision, kind)
        receiver_name = decision.name or short(decision.receiver)
        receiver = (decision.receiver, receiver_name, folded(decision.place))
        key = (*receiver, content, owner)
        if key not in self._rows and len(self._rows) >= ROWS_MAX:
            key = (*receiver, content, "")
        if key not in self._rows:
            _, name, place, _, of = key
            what = _WORDS[content].format(of or UNNAMED)
            self._rows[key] = SentRow(
                name=name,
                jurisdiction=place,
                content=content,
                of=of,
                what=what,
                entries=0,
                bytes=0,
                first_at=at,
                last_at=at,
            )
        row = self._rows[key]
        row.entries += 1
        row.bytes += self._files.count_bytes(decision, key)
        row.last_at = at

    def rows(self, site: SiteId) -> list[SentRow]:
        """Return what has left ``site``, by receiver."""
        rows = [row for (receiver, *_), row in self._rows.items() if receiver != site]
        return sorted(rows, key=lambda row: (row.jurisdiction, row.name))


def _identify_content(decision: Decision, kind: str) -> tuple[str, str]:
    """Return what has left, as a key of ``_WORDS``, and the job, model, stream or data set that it belongs to."""
    if kind == "forward":
        return "requests", decision.detail.partition(" trace ")[0]
    if kind in ("events", "statistics"):
        return kind, decision.detail.partition(" of ")[2]
    if kind == "other":
        return kind, decision.detail
    if decision.content in _WORDS:
        return decision.content, decision.detail
    return "files", decision.detail  # earlier releases have recorded no content
