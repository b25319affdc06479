"""How far sites have downloaded models and upgrades."""

from collections.abc import Sequence
from typing import Any

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject


class Download(JsonObject):
    """A model, or the package of an upgrade, that a site is fetching."""

    kind: str
    name: str
    version: str
    bytes: int
    total_bytes: int
    """0 if it is unknown, as for the model of a job."""
    waits_for_hours: str
    """The site's hours for transfers, while the download is paused."""
    resumes_in_s: int | None = None
    """Only for a paused model."""
    site: str = ""
    """Added by the site that has asked."""


class UnservedModel(JsonObject):
    """A model that waits for its model server at a site."""

    name: str
    version: str
    reason: str
    site: str = ""
    """Added by the site that has asked."""


class DownloadList(JsonObject):
    """``GET /1/downloads``."""

    downloads: list[Download]
    unserved: Sequence[UnservedModel] = ()
    silent: list[str]
    not_asked: int
    unanswered: list[Unanswered] | None = None
    """Names the silent sites, those that were not asked, and the offline ones."""


class SiteDownloads(JsonObject):
    """The answer to the question ``downloads``. The asker checks each row, so that a wrong one costs no other."""

    downloads: Sequence[dict[str, Any]]
    """Each is a ``Download``."""
    unserved: Sequence[dict[str, Any]] = ()
    """Each is an ``UnservedModel``. Not sent by 0.5 or earlier."""
