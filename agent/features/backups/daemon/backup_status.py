"""Judges how well this site is backed up, for the doctor and the web UI."""

from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Final, Literal

from agent.daemon.core.findings import Audience, Finding, Severity
from agent.features.backups.daemon.destinations import Destination
from agent.features.backups.daemon.dormant import NO_BACKUPS
from agent.features.backups.logic.backup_signing import Backup
from agent.features.backups.logic.file_selection import name_some

State = Literal["off", "waiting", "good", "at risk", "overdue", "none"]

GRACE_S: Final = 600.0
"""Time to write and send a backup, which matters only for a short ``every_hours``."""
MEETING_S: Final = 120.0
"""After a start, sites behind NAT need some time to call again."""
FIRST_ROUND_S_MAX: Final = 6 * 3600.0
"""More than writing a backup may take."""
_SEVERITIES: Final[dict[State, Severity]] = {
    "waiting": "not_measured",
    "good": "ok",
    "at risk": "advice",
    "overdue": "problem",
    "none": "problem",
}


@dataclass
class Round:
    """What one round of the schedule has found."""

    held: dict[Destination, list[Backup]] = field(default_factory=dict)
    silent: list[str] = field(default_factory=list)
    """Holders that have not answered."""
    newest: Backup | None = None
    copies_wanted: int = 1
    lacks_holders: bool = False
    waiting: str = ""
    failures: list[str] = field(default_factory=list)
    """The round is repeated soon because of these."""
    warnings: list[str] = field(default_factory=list)
    new_files: list[str] = field(default_factory=list)
    """The titles of only copies that have come since the newest backup."""
    unclaimed_key: str = ""
    """The path of the site's default key, while no operator has taken it."""
    remark: str = ""
    """What the operator should know, although it is as the settings say."""

    def find_holders(self, backup: Backup) -> list[Destination]:
        """Return the destinations that have confirmed this backup."""
        return [destination for destination, backups in self.held.items() if backup in backups]


@dataclass(frozen=True, slots=True)
class BackupStatus:
    """The last backup that a destination has confirmed, and what is wrong."""

    state: State
    note: str = ""
    made_at: float | None = None
    held_at: tuple[str, ...] = ()
    is_relied_on: bool = True
    """False until the operator has the key. A site that is not set up yet must not fail its checks from the start."""

    def finding(self) -> Finding:
        """Say it for the doctor and for alerts."""
        if self.state == "off":
            return NO_BACKUPS
        evidence = "no good backup is known"
        if self.made_at is not None:
            made = datetime.fromtimestamp(self.made_at, UTC)
            evidence = f"the last good backup is from {made:%Y-%m-%d %H:%M} UTC, held at {', '.join(self.held_at)}"
        return Finding(
            "backups",
            _SEVERITIES[self.state] if self.is_relied_on or self.state == "waiting" else "advice",
            "; ".join(filter(None, (evidence, self.note))),
            "`atoll backups now` tries immediately (docs/operate/backup.md)",
            readers=Audience.DOCTOR | Audience.ALERTS,
        )


def judge(last: Round | None, began_at: float, every_s: float, now: float, running_s: float) -> BackupStatus:
    """Only a backup of the present history counts: that of another has none of the site's present data."""
    if last is None and running_s > FIRST_ROUND_S_MAX:
        return BackupStatus("none", "the first check since the start does not end; a disk may hang")
    if last is None:
        return BackupStatus("waiting", "the first check since the start is under way")
    status = _judge_round(last, began_at, every_s, now, running_s)
    return replace(status, is_relied_on=not last.unclaimed_key)


def _judge_round(last: Round, began_at: float, every_s: float, now: float, running_s: float) -> BackupStatus:
    notes = [*last.failures, *last.warnings]
    if last.new_files:
        notes.append(f"it is older than what only this site has: {name_some(last.new_files)}")
    if last.unclaimed_key:
        notes.append(f"its key would be lost with this disk, so move {last.unclaimed_key} to a safe place")
    age_s_max = 2 * every_s + GRACE_S
    held = [backup for backups in last.held.values() for backup in backups if backup.description.began_at == began_at]
    if not held:
        if last.waiting and now - began_at <= age_s_max:
            return BackupStatus("waiting", last.waiting)
        if last.silent and running_s < MEETING_S:
            return BackupStatus("waiting", "its holders have not responded since the start")
        if last.silent:
            notes.append(f"no response from {', '.join(last.silent)}, which had its backups")
        return BackupStatus("none", "; ".join(notes) or last.waiting)

    good = max(held, key=lambda backup: (backup == last.newest, backup.description.made_at))
    state: State = "at risk" if notes else "good"
    if now - good.description.made_at > age_s_max:
        state = "overdue"
        notes.insert(0, "the next one is overdue")
    notes += filter(None, [last.remark])
    names = sorted(destination.name for destination in last.find_holders(good))
    return BackupStatus(state, "; ".join(notes), good.description.made_at, tuple(names))
