"""The answers of ``atoll backups``."""

from collections.abc import Sequence

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject


class BackupRow(JsonObject):
    """A scheduled backup."""

    id: str
    name: str
    site: str
    """The name and the id of the site that has made it."""
    made_at: float
    began_at: float
    """When that site last began with an empty or damaged database."""
    bytes: int
    datasets: list[str]
    """Those whose samples it has."""


class HeldBackup(BackupRow):
    """A backup, and where it is."""

    holders: list[str]
    file: str | None
    """Its path in ``backups.folder``."""
    is_revoked: bool


class BackupList(JsonObject):
    """This site's backups, the newest first."""

    backups: list[HeldBackup]
    unanswered: Sequence[Unanswered] = ()


class MadeBackup(BackupRow):
    """A new backup, and how the site stands with it."""

    state: str
    held_at: Sequence[str]
    note: str
    lacking: str = ""
    """Names what only this site has, and the backup does not."""


class FetchedBackup(HeldBackup):
    """A backup that the agent has copied to ``file``."""

    signed: str
    """Its packed description in hexadecimal."""


class BackupFiles(JsonObject):
    """The blobs that belong into a backup of this site."""

    titles: list[str]
    """The models, jobs and shared datasets that they belong to."""
    digests: list[str]
