"""Finds the sites whose release does not know the entries of applications, and those within an entry's residency."""

from collections.abc import Callable

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import LoginRoute
from agent.daemon.core.findings import Finding, Reader
from agent.drivers.system.clock import wall_s
from agent.logic.serving.cluster_wide_application_tokens import list_unenforced
from agent.logic.site.entries_in_force import list_all_entries
from agent.logic.site.gateway_view import revoked_sites
from agent.logic.site.site import Site
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Scope
from agent.wire.residency_matching import is_within

NAMES_SHOWN_MAX = 8


def list_older_sites(site: Site) -> list[str]:
    """Return their names. Those that are down or stopped count too, because they may come back."""
    names = []
    revoked = set(revoked_sites(site))
    for member in site.swim.members().values():
        identity = site.identities.get(member.site)
        if identity and member.site not in revoked and not supports(member.record, Capability.APPLICATIONS):
            names.append(identity.claims.name)
    return sorted(names)


def check_enforcement(site: Site) -> list[Finding]:
    """Report what older sites ignore; one may have joined, or gone back, after an entry was applied."""
    entries = list_all_entries(site)
    older = list_older_sites(site) if entries else []
    if not older:
        return []
    sites = _abridge(older)
    if names := list_unenforced(entries.values(), site.catalog.of_kind(Scope), wall_s()):
        evidence = (
            f"older sites accept the tokens of {_abridge(names)} without the restrictions of their entries: {sites}"
        )
        remedy = "upgrade these sites, or replace the tokens that were made before the entries (atoll app token list)"
        return [Finding("application-entries", "problem", evidence, remedy, scope="cluster")]
    evidence = f"older sites keep neither the queues nor the prompt caches of applications apart: {sites}"
    return [Finding("application-entries", "advice", evidence, "upgrade these sites", readers=Reader.DOCTOR)]


def sites_route(site: Site, list_absent: Callable[[], list[str]]) -> web.RouteDef:
    """Return the route by which commands learn of older and absent sites, and how many sites are within a residency."""

    async def show(request: web.Request) -> web.Response:
        residency = [place for place in request.query.get("residency", "").split(",") if place]
        within = _count_sites_within(site, residency)
        return answer({"older": list_older_sites(site), "absent": list_absent(), "within": within})

    return LoginRoute("admin", web.get("/1/applications/sites", show))


def _count_sites_within(site: Site, residency: list[str]) -> int:
    identities = [site.identity, *(site.identities.get(other) for other in site.identities if other != site.me)]
    places = [identity.claims.jurisdiction for identity in identities if identity is not None]
    return sum(is_within(place, residency, site.identities.groups) for place in places)


def _abridge(names: list[str]) -> str:
    shown = ", ".join(names[:NAMES_SHOWN_MAX])
    if len(names) > NAMES_SHOWN_MAX:
        return f"{shown} and {len(names) - NAMES_SHOWN_MAX} more"
    return shown
