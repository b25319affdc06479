"""What wakes the limits of applications."""

from typing import Final

from aiohttp import web

from agent.daemon.api.roles import PageRoute, View
from agent.daemon.core.dormant_feature import WAKE, Dormant
from agent.daemon.core.feature_interface import Core
from agent.logic.site.entries_in_force import list_entries
from agent.wire.documents.application import ApplicationEntry
from agent.wire.limit_messages import BalancesRequest, LimitReports, ReportsRequest


def _is_used(core: Core) -> bool:
    """The entries of a removed key may be in force without being in the catalog."""
    return bool(list_entries(core.site))


DORMANT: Final = Dormant(
    is_used=_is_used,
    routes=[PageRoute("viewer", web.get(path, WAKE)) for path in ("/1/limits", "/1/applications")],
    views=[View("applications", "Applications", "applications.js", "viewer", position=21, group="Serve")],
    calls=[LimitReports, ReportsRequest, BalancesRequest],
    documents=[ApplicationEntry],
)
