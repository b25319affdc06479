"""What the web UI shows of the upgrade of the agent.

======  ======================  =====================================================================================
GET     /data/upgrade           ``{"release", "sites", "matching", "total"}``; ``?find=TEXT``: only sites that match it
GET     /data/upgrade/release   ``{"release"}``; ``?site=NAME``: the one site to list in its waves
======  ======================  =====================================================================================

``release`` is that of ``/1/upgrade``, shortened to the listed sites (``site_listing.shortened``).
"""

from collections.abc import Callable, Iterable

from aiohttp import web

from agent.daemon.api.data_provenance import open_to_members
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import PageRoute
from agent.daemon.api.site_listing import SiteFilter, by_attention, shortened
from agent.features.web_ui.daemon.page.sites import SiteViews
from agent.features.web_ui.logic.site_answers import ShownRelease, UpgradeAtSite, UpgradePage
from agent.wire.answers.upgrades import ReleaseReport, Upgrade


def routes(upgrade: Callable[[], Upgrade], views: SiteViews) -> list[web.RouteDef]:
    """Routes of this module; ``upgrade``: see ``AdminUpgrade.upgrade``."""

    async def show(request: web.Request) -> web.Response:
        release = upgrade().release
        found = views.sites(SiteFilter.of_query(request.query), first=by_attention(release) if release else ())
        shown = _shorten(release, (site.name for site in found.sites))
        return answer(UpgradePage(release=shown, sites=found.sites, matching=found.matching, total=found.total))

    async def at_site(request: web.Request) -> web.Response:
        release = upgrade().release
        return answer(UpgradeAtSite(release=_shorten(release, [request.query.get("site", "")])))

    return [
        PageRoute("viewer", web.get("/data/upgrade", open_to_members(show))),
        PageRoute("viewer", web.get("/data/upgrade/release", open_to_members(at_site))),
    ]


def _shorten(release: ReleaseReport | None, names: Iterable[str]) -> ShownRelease | None:
    return None if release is None else ShownRelease.merge(shortened(release, names))
