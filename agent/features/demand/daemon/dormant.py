"""What wakes the reports on placement by demand."""

from typing import Final

from aiohttp import web

from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.core.dormant_feature import WAKE, Dormant
from agent.daemon.core.feature_interface import Core
from agent.drivers.system.clock import monotonic_s
from agent.features.demand.daemon.unknown_locations import find_unknown_places
from agent.wire.catalog_documents import Deployment
from agent.wire.questions import PLACEMENT


def _is_used(core: Core) -> bool:
    site = core.site
    if site.placement.offered or site.placement.loadable or site.versions.handovers.list_stranded(monotonic_s()):
        return True
    return bool(find_unknown_places(core))


DORMANT: Final = Dormant(
    is_used=_is_used,
    used_by_documents=[Deployment],
    routes=[
        PageRoute("viewer", web.get("/1/placement", WAKE)),
        LoginRoute("viewer", web.get("/1/placement/copies", WAKE)),
        LoginRoute("publisher", web.get("/1/placement/hosts", WAKE)),
    ],
    questions=[PLACEMENT],
)
