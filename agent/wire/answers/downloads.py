"""How far sites have downloaded models and upgrades."""

from collections.abc import Sequence
from typing import Any

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject
from agent.wire.answers.site_download import Download


class UnservedModel(JsonObject):
    """A model that waits for its model server at a site."""

    name: str
    version: str
    reason: str
    site: str = ""
    """Added by the site that has asked."""


class PendingModel(JsonObject):
    """A model that a site neither downloads nor serves yet."""

    name: str
    version: str
    state: str
    """``loading``, or ``waiting`` for its wave of a rollout."""
    reason: str
    is_working: bool
    """The site is busy with it, and waits for nothing else."""
    site: str = ""
    """Added by the site that has asked."""


class DownloadList(JsonObject):
    """``GET /1/downloads``."""

    downloads: list[Download]
    unserved: Sequence[UnservedModel] = ()
    pending: Sequence[PendingModel] = ()
    silent: list[str]
    not_asked: int
    unanswered: list[Unanswered] | None = None
    """Names the silent sites, those that were not asked, and the offline ones."""


class SiteDownloads(JsonObject):
    """The answer to the question ``downloads``. The asker checks each row, so that a wrong one costs no other."""

    downloads: Sequence[dict[str, Any]]
    """Each is a ``Download``."""
    unserved: Sequence[dict[str, Any]] = ()
    """Each is an ``UnservedModel``. 0.5 sends neither this nor the following."""
    pending: Sequence[dict[str, Any]] = ()
    """Each is a ``PendingModel``."""
    source_id: str = ""
    """What ``Download.sources`` calls this site."""
    upload_bytes_per_s: int = 0
    """Its limit; 0 if it has none."""
