"""Audit entries that name who has changed this site from another one, in its web UI, or over a login."""

from typing import Final

from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import AuditEntry, Decision
from agent.wire.answers.audit import CommandRow

_ORDERED_BY: Final = "ordered by "
_MOVE: Final = "move: "
_LOGIN: Final = "login: "
_TEXT_CHARS_MAX: Final = 200


def command_decision(command: str, admin: str, sender: SiteId) -> Decision:
    """Return the entry for a command that came from the site ``sender``; ``admin``: as ``admin_title`` gives it."""
    return Decision("other", command, sender, (), 0, _ORDERED_BY + admin)


def login_decision(action: str, person: str, site: SiteId) -> Decision:
    """Return the entry for what somebody has done at ``site`` from a machine that is no site."""
    return command_decision((_LOGIN + action)[:_TEXT_CHARS_MAX], person, site)


def move_decision(change: str, by: str, site: SiteId) -> Decision:
    """Return the entry for a change of this site's name or place. Its order is a document, so it has no sender."""
    return command_decision(_MOVE + change, by, site)


def recovery_decision(job: str, round_: int, site: SiteId) -> Decision:
    """Return the entry for a job that this site has recovered. As a command, it counts as no data that has left."""
    return command_decision(f"recover job {job} at round {round_}", "this site", site)


def command_in(entry: AuditEntry) -> CommandRow | None:
    """Describe such an entry; None for other entries."""
    one = entry.decision
    if one.kind != "other" or not one.detail.startswith(_ORDERED_BY):
        return None
    by = one.detail.removeprefix(_ORDERED_BY)
    sender = "" if one.subject.startswith((_MOVE, _LOGIN)) else one.name
    return CommandRow(at=entry.at_ms / 1000, command=one.subject, by=by, site=sender)
