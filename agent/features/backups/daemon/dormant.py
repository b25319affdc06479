"""What wakes scheduled backups."""

import os
from dataclasses import replace
from typing import Final

from aiohttp import web

from agent.config.settings import SiteSettings
from agent.daemon.api.roles import PageRoute, View
from agent.daemon.core.dormant_feature import WAKE, Dormant
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Audience, Finding
from agent.features.backups.settings import BackupsSection
from agent.logic.site.restored_state import SiteCapabilities
from agent.wire.backup_messages import BackupCall
from agent.wire.questions import LAST_BACKUP

MEMORY_KEY: Final = "backups"
"""The row of the table ``meta`` with the ``BackupMetadata``."""
NO_BACKUPS: Final = Finding(
    "backups",
    "not_measured",
    "this site makes no scheduled backups",
    "set backups.recipients (docs/operate/backup.md)",
    readers=Audience.DOCTOR | Audience.ALERTS,
)


def announce_backups(capabilities: SiteCapabilities, settings: SiteSettings) -> SiteCapabilities:
    """Privacy budgets and the statements about erasures depend on what the backups have.

    Budgets wait for witnesses only where the operator has chosen that with ``recipients``. Elsewhere a restored one
    must be confirmed.
    """
    part = settings.get_section(BackupsSection)
    return replace(capabilities, makes_backups=bool(part.recipients), backs_up_samples=part.has_samples(settings.fleet))


def _is_used(core: Core) -> bool:
    makes_backups = bool(core.settings.get_section(BackupsSection).list_recipients())
    return makes_backups or os.path.exists(core.settings.backups_dir)  # noqa: PTH110 - never raises


VIEWS: Final = [View("backups", "Backups", "backups.js", "viewer", position=82, is_used=_is_used)]
DORMANT: Final = Dormant(
    is_used=_is_used,
    stored_keys=[MEMORY_KEY],
    routes=[
        web.get("/1/backups", WAKE),
        PageRoute("viewer", web.get("/1/backups/fleet", WAKE)),
        web.get("/1/backups/files", WAKE),
        web.post("/1/backups/now", WAKE),
        web.post("/1/backups/fetch", WAKE),
    ],
    views=VIEWS,
    questions=[LAST_BACKUP],
    calls=[BackupCall],
    slow_findings=[NO_BACKUPS],
)
