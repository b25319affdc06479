"""``GET /1/people``: the catalog's publishers, submitters and reviewers, and the viewers and groups of the page."""

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.feature_interface import Core
from agent.drivers.system.clock import wall_s
from agent.logic.identity.publisher_listing import publisher_rows
from agent.logic.identity.reviews import id_of
from agent.wire.answers.trust import NamedKey, People
from agent.wire.catalog_documents import Reviewer, Submitter


def routes(core: Core) -> list[web.RouteDef]:
    """Routes of this module, for admins."""

    async def show(_: web.Request) -> web.Response:
        catalog, page = core.site.catalog, core.settings.page
        return answer(
            People(
                publishers=[row for row in publisher_rows(catalog, int(wall_s() * 1000)) if row.is_active],
                submitters=[
                    _row(submitter.name, submitter.key)
                    for submitter in catalog.of_kind(Submitter)
                    if submitter.is_active
                ],
                reviewers=[
                    _row(reviewer.owner, reviewer.key) for reviewer in catalog.of_kind(Reviewer) if reviewer.is_active
                ],
                viewers=[_row(name, key) for key, name in page.viewers_by_key.items()],
                groups=[role.rsplit("=", 1) for role in page.roles if page.proxies],
            )
        )

    return [PageRoute("admin", web.get("/1/people", show))]


def _row(name: str, key: bytes) -> NamedKey:
    return NamedKey(name=name, id=id_of(key).hex())
