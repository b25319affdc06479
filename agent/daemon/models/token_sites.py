"""Tells the commands for tokens and entries which sites would ignore them, and which are within a residency."""

from collections.abc import Callable

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import LoginRoute
from agent.logic.site.gateway_view import revoked_sites
from agent.logic.site.site import Site
from agent.wire.answers.application_tokens import TokenSites
from agent.wire.capability_levels import Capability, supports
from agent.wire.residency_matching import is_within


def list_older_sites(site: Site) -> list[str]:
    """Return their names. Those that are down or stopped count too, because they may come back."""
    names = []
    revoked = set(revoked_sites(site))
    for member in site.swim.members().values():
        identity = site.identities.get(member.site)
        if identity and member.site not in revoked and not supports(member.record, Capability.APPLICATIONS):
            names.append(identity.claims.name)
    return sorted(names)


def sites_route(site: Site, list_absent: Callable[[], list[str]]) -> web.RouteDef:
    """Return the route by which commands learn of older and absent sites, and how many sites are within a residency."""

    async def show(request: web.Request) -> web.Response:
        residency = [place for place in request.query.get("residency", "").split(",") if place]
        within = _count_sites_within(site, residency)
        return answer(TokenSites(older=list_older_sites(site), absent=list_absent(), within=within))

    return LoginRoute("admin", web.get("/1/applications/sites", show))


def _count_sites_within(site: Site, residency: list[str]) -> int:
    identities = [site.identity, *(site.identities.get(other) for other in site.identities if other != site.me)]
    places = [identity.claims.jurisdiction for identity in identities if identity is not None]
    return sum(is_within(place, residency, site.identities.groups) for place in places)
