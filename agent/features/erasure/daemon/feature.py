"""Wires the erasures for the fleet."""

from aiohttp import web

from agent.daemon.api.data_provenance import open_to_members
from agent.daemon.audit.access_log import AccessLog
from agent.daemon.audit.feature import AuditFeature
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.trust.feature import TrustFeature
from agent.drivers.mesh.server import Handle
from agent.features.erasure.daemon.exchange import Exchange
from agent.features.erasure.daemon.order_book import OrderBook
from agent.features.erasure.daemon.participation import Participation
from agent.features.erasure.daemon.receipts import AdminErasures
from agent.features.erasure.daemon.restored_samples import RestoredSamples
from agent.features.erasure.daemon.upkeep import Upkeep
from agent.features.learning.daemon.feature import Learning
from agent.foundation.ids import SiteId
from agent.wire.erasure_messages import ErasureCall
from agent.wire.membership_records import CertificateChain
from agent.wire.mesh_calls import Call, Reply


def wire_erasures(core: Core) -> Feature:
    """Every site passes orders on, whether or not it takes part."""
    supervisor = core.get_feature(Learning).supervisor
    renewing = core.get_feature(TrustFeature).renewing
    audit = core.get_feature(AuditFeature).log
    access = AccessLog(core.site, audit)
    book = OrderBook(core, lambda: CertificateChain(renewing.keys.chain))
    core.lifecycle.close_later(book.close)
    exchange = Exchange(core, book, audit)
    participation = Participation(core, book, exchange, supervisor, access)
    restored = RestoredSamples(core, supervisor, participation, access)
    upkeep = Upkeep(core, book, exchange, participation, restored)
    desk = AdminErasures(core, book, exchange, participation, access)

    def wrap(others: Handle) -> Handle:
        async def handle(sender: SiteId, message: Call) -> Reply:
            if isinstance(message, ErasureCall):
                return await exchange.handle(sender, message)
            return await others(sender, message)

        return handle

    return Feature(
        routes=[
            web.post("/1/erasures/draft", desk.draft),
            web.post("/1/erasures", desk.place_order),
            web.post("/1/erasures/{id}/receipt", desk.issue),
            web.get("/1/erasures", desk.list_orders),
        ],
        calls=[wrap],
        checks=[open_to_members(upkeep.checks)],
        tasks=[upkeep.run],
        reconfigure=[lambda _: book.changed.set()],
    )
