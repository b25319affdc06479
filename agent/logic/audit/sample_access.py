"""Audit entries that say who has used the samples of a data set, or the pictures of a source.

Rule: an entry holds no cell, request id or key of a person, because the log cannot forget.
The entries have the form of admins' commands, so that older releases do not count them as data that has left.
"""

import re
from typing import Final, Literal, TypeAlias

from agent.foundation.ids import SiteId
from agent.logic.audit.admin_commands import command_decision, command_in
from agent.logic.audit.hash_chain import AuditEntry, Decision
from agent.wire.answers.audit import AccessRow

Action: TypeAlias = Literal[
    "viewed", "searched", "labelled", "exported", "backed up", "forgot", "released", "drew", "accepted", "declined"
]

TEXT_BYTES_MAX: Final = 180
"""Fits into a text of an entry, with its prefix."""
ROWS_MAX: Final = 10_000
"""Years of work of ten labellers. A report has the latest rows."""
_DAY_MS: Final = 86_400_000
_SUBJECT: Final = re.compile(r"(?:samples|pictures) of ((?:source )?\S+): ([a-z ]+)(?:: (.*))?")
_ERASURE: Final = re.compile(r"erasure ([0-9a-f]+): (.*)")
COMPLETED: Final = "now complete"


def of_erasure(erasure_id: str, detail: str) -> str:
    """Return the detail of an entry about an erasure that takes several commands. Its id is random."""
    return f"erasure {erasure_id}: {detail}"


def access_decision(dataset: str, action: Action, by: str, site: SiteId, detail: str = "") -> Decision:
    """Return the entry for one access. For a camera, ``dataset`` is ``source NAME``."""
    things = "pictures" if dataset.startswith("source ") else "samples"
    texts = (f"{things} of {dataset}: {action}" + (detail and f": {detail}"), by)
    subject, by = (text.encode(errors="replace")[:TEXT_BYTES_MAX].decode(errors="ignore") for text in texts)
    return command_decision(subject, by, site)


class AccessReport:
    """Has a row for each erasure and verdict, and one for all other entries of a day, person, action and data set."""

    def __init__(self) -> None:
        self.rows: dict[object, AccessRow] = {}

    def add(self, entry: AuditEntry) -> bool:
        """Count an entry if it is about samples, and return whether it is."""
        command = command_in(entry)
        if not command:
            return False
        subject = _SUBJECT.fullmatch(command.command)
        if not subject:
            return False
        dataset, action, detail = subject.groups("")

        day = entry.at_ms // _DAY_MS
        is_alone = action in ("forgot", "accepted", "declined")
        key = entry.sequence if is_alone else (day, command.by, action, dataset)
        new_row = AccessRow(
            at=command.at, by=command.by, action=action, dataset=dataset, entries=0, last_at=command.at, detail=detail
        )
        row = self.rows.setdefault(key, new_row)
        row.entries += 1
        row.last_at = command.at
        row.detail = detail if row.entries == 1 else ""
        if action == "forgot":
            self._follow_erasure(row, detail)
        if len(self.rows) > ROWS_MAX:
            oldest = next(iter(self.rows))
            del self.rows[oldest]
        return True

    def _follow_erasure(self, row: AccessRow, detail: str) -> None:
        """Name the erasure of which the row is a step. The last step marks all of its rows as completed."""
        step = _ERASURE.fullmatch(detail)
        if not step:
            return
        erasure_id, outcome = step.groups()
        row.erasure = erasure_id
        row.completed_at = None
        if outcome == COMPLETED:
            for other in self.rows.values():
                if other.erasure == erasure_id:
                    other.completed_at = row.at
