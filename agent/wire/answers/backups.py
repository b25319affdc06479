"""What sites tell each other about their backups."""

from collections.abc import Sequence

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject


class ConfirmedBackup(JsonObject):
    """A site's last scheduled backup that a destination has confirmed."""

    state: str
    made_at: float | None
    held_at: list[str]
    note: str


class LastBackup(ConfirmedBackup):
    """The same, with the backups that the site holds for others."""

    holds: dict[str, float]
    """When the newest backup that it holds of each absent site was made."""


class SiteBackup(ConfirmedBackup):
    """The last good backup of a site."""

    name: str


class FleetBackups(JsonObject):
    """``GET /1/backups/fleet``: the last good backup of every site. The retirement of a site reads it too."""

    sites: list[SiteBackup]
    unanswered: Sequence[Unanswered] = ()
