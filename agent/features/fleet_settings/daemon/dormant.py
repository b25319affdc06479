"""What wakes the settings from the catalog."""

from typing import Final

from aiohttp import web

from agent.daemon.api.roles import LoginRoute, PageRoute, View
from agent.daemon.core.dormant_feature import WAKE, Dormant
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.stored_settings import StoredSettingsFeature
from agent.logic.upgrades.settings_state import SettingsState
from agent.wire.catalog_documents import FleetSettings
from agent.wire.questions import SETTINGS_LABELS, SETTINGS_ORIGINS, SETTINGS_REASONS


def _is_used(core: Core) -> bool:
    stored = core.get_feature(StoredSettingsFeature).stored
    is_empty = stored.state == SettingsState() and stored.has(stored.state) and not stored.trouble
    return not is_empty or bool(core.site.removed_keys.orphans.of_kind(FleetSettings))


def _has_settings(core: Core) -> bool:
    return bool(core.site.catalog.of_kind(FleetSettings)) or _is_used(core)


VIEWS = [View("settings", "Settings", "fleet_settings.js", position=75, is_used=_has_settings)]
DORMANT: Final = Dormant(
    is_used=_is_used,
    routes=[
        web.get("/1/settings", WAKE),
        LoginRoute("admin", web.get("/1/settings/rollouts", WAKE)),
        PageRoute("admin", web.get("/1/settings/overview", WAKE)),
    ],
    views=VIEWS,
    questions=[SETTINGS_ORIGINS, SETTINGS_REASONS, SETTINGS_LABELS],
    documents=[FleetSettings],
)
