"""What wakes the web UI."""

import os
from typing import Final

from aiohttp import web

from agent.daemon.api.roles import LoginRoute
from agent.daemon.core.dormant_feature import WAKE, Dormant
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.startup_state_loading import PAGE_SESSIONS


def _is_used(core: Core) -> bool:
    """It listens from the start for other machines and for a proxy. A crash may have left uploads to delete."""
    page = core.settings.page
    return bool(page.url) or not page.is_local or os.path.exists(core.settings.deploy_dir)  # noqa: PTH110 - never raises


DORMANT: Final = Dormant(
    is_used=_is_used,
    stored_keys=[PAGE_SESSIONS],
    routes=[
        LoginRoute("viewer", web.post("/1/page", WAKE)),
        LoginRoute("viewer", web.post("/1/page/read-only", WAKE)),
        web.post("/1/page/labeller/{dataset}", WAKE),
    ],
    login_servers=["page"],
)
