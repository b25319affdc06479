"""Wires the renaming and moving of sites."""

from aiohttp import web

from agent.daemon.api.data_provenance import answer_with, itemized
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.moves.own_move import OwnMove
from agent.daemon.trust.feature import TrustFeature
from agent.drivers.database.audit_log import AuditLog
from agent.logic.identity.site_moves import PLACE
from agent.wire.answers.moves import PendingMoves
from agent.wire.documents.site_move import SiteMove
from agent.wire.questions import SITE_MOVE


def wire_moves(core: Core, trust: TrustFeature, audit: AuditLog) -> Feature:
    """A move is a renewal with other claims, so it builds on ``trust``."""
    own = OwnMove(core, trust.renewing, trust.joining, audit)
    trust.renewing.moving = own

    async def plan(request: web.Request) -> web.Response:
        from agent.daemon.moves import planning  # noqa: PLC0415 - few sites ever need it

        wanted = await read_object(request, ("site", "force", "now", *PLACE))
        return answer(await planning.plan(core, trust.joining.known_sites(), wanted))

    async def pending(_: web.Request) -> web.Response:
        from agent.daemon.moves import planning  # noqa: PLC0415 - the same

        return answer(PendingMoves(moves=planning.pending(core.site, trust.joining.known_sites())))

    async def consent(request: web.Request) -> web.Response:
        return answer(await own.consent((await read_object(request, ("jurisdiction",))).get("jurisdiction")))

    return Feature(
        routes=[
            PageRoute("admin", web.post("/1/moves/plan", plan), is_change=False),
            PageRoute("admin", web.get("/1/moves", pending)),
            web.post("/1/moves/consent", consent),  # not in the web UI, where admins of other sites sign in
        ],
        questions=[answer_with(SITE_MOVE, own.answer)],
        documents={SiteMove: own.wake},
        reconfigure=[own.wake],
        checks=[itemized(own.checks, core.live_origins)],
        tasks=[own.run],
    )
