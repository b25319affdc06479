"""Builds the parts of the feature, at a site that has a use for them."""

from collections.abc import Callable

from agent.daemon.audit.access_log import AccessLog
from agent.daemon.core.feature_interface import Core
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system.keystore import SiteKeys
from agent.features.erasure.daemon.exchange import Exchange
from agent.features.erasure.daemon.order_book import OrderBook
from agent.features.erasure.daemon.participation import Participation
from agent.features.erasure.daemon.receipts import ErasureDesk
from agent.features.erasure.daemon.restored_samples import RestoredSamples
from agent.features.erasure.daemon.upkeep import Upkeep
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.wire.membership_records import Passport


class Parts:
    """What ``feature`` calls."""

    def __init__(
        self, core: Core, audit: AuditLog, supervisor: LearningSupervisor, keys: Callable[[], SiteKeys]
    ) -> None:
        access = AccessLog(core.site, audit)
        self.book = OrderBook(core, lambda: Passport(keys().chain))
        self.exchange = Exchange(core, self.book, audit)
        participation = Participation(core, self.book, self.exchange, supervisor, access)
        restored = RestoredSamples(core, supervisor, participation, access)
        self.upkeep = Upkeep(core, self.book, self.exchange, participation, restored)
        self.desk = ErasureDesk(core, self.book, self.exchange, participation, access)
