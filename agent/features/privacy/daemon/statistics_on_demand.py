"""The route and the calls for statistics. Their code is imported for the first request, which most sites never get."""

from typing import TYPE_CHECKING

from aiohttp import web

from agent.config.settings import SiteSettings
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.feature_interface import Core
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.mesh.server import Handle
from agent.drivers.system.clock import wall_s
from agent.features.privacy.daemon.privacy_ledgers import PrivacyLedgers
from agent.foundation.ids import SiteId
from agent.wire.mesh_calls import Call, Reply
from agent.wire.statistics_messages import MaskedSumsRequest, StatisticsOfferRequest

if TYPE_CHECKING:
    from agent.features.privacy.daemon.statistics_collection import AdminStatistics
    from agent.features.privacy.daemon.statistics_contribution import StatisticsContribution


class StatisticsOnDemand:
    """Makes the site's contribution and its collector when they are first needed."""

    def __init__(self, core: Core, audit: AuditLog, ledgers: PrivacyLedgers) -> None:
        """Call this at the start: requests that were signed before it may have been answered already."""
        self._core, self._audit, self._ledgers = core, audit, ledgers
        self._started_s = wall_s()
        self._contribution: StatisticsContribution | None = None
        self._collector: AdminStatistics | None = None

    def _load_contribution(self) -> "StatisticsContribution":
        if self._contribution is None:
            from agent.features.privacy.daemon.statistics_contribution import StatisticsContribution  # noqa: PLC0415

            core = self._core
            self._contribution = StatisticsContribution(
                core.settings, core.driver, self._audit, self._ledgers, self._started_s
            )
        return self._contribution

    async def _collect(self, request: web.Request) -> web.StreamResponse:
        if self._collector is None:
            from agent.features.privacy.daemon.statistics_collection import AdminStatistics  # noqa: PLC0415

            core = self._core
            self._collector = AdminStatistics(
                core.site, core.mesh, self._load_contribution(), lambda: (identity for identity, _ in core.away())
            )
        return await self._collector.answer_request(request)

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""
        return [PageRoute("admin", web.post("/1/statistics", self._collect), logins="submitter")]

    def wrap(self, others: Handle) -> Handle:
        """Handle the calls for statistics; pass all others to ``others``."""

        async def handle(sender: SiteId, message: Call) -> Reply:
            if isinstance(message, StatisticsOfferRequest | MaskedSumsRequest):
                return await self._load_contribution().answer(sender, message)
            return await others(sender, message)

        return handle

    def reconfigure(self, settings: SiteSettings) -> None:
        """See ``StatisticsContribution``."""
        if self._contribution is not None:
            self._contribution.reconfigure(settings)
