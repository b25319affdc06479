"""``GET /1/enrolment``: the cluster's enrolment keys and issuers. It holds no secret."""

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.enrolment.issuer import EnrolmentIssuer
from agent.daemon.trust.join_server import living_records
from agent.drivers.system.clock import wall_s
from agent.logic.identity.jurisdiction_parsing import zones_of
from agent.logic.membership.member_addresses import is_hidden
from agent.logic.site.site import Site
from agent.wire.answers.enrolment import EnrollingIssuer, Enrolment, EnrolmentKeyRow
from agent.wire.catalog_documents import EnrolmentKey
from agent.wire.questions import ENROLLED, NOTHING


def routes(site: Site, issuer: EnrolmentIssuer, questions: SiteQuestions) -> list[web.RouteDef]:
    """Routes of this module, for ``AdminServer.start``."""

    async def show(_: web.Request) -> web.Response:
        names = sorted(issuer.issuers(with_retired=True).values())
        found = await ask_fleet(names, lambda name: questions.ask(name, ENROLLED, NOTHING), sites_max=None)
        counts = [told.used for told in found.answers.values()]
        problems = found.describe_failures()
        trust, working, running = site.trust, issuer.issuers(), issuer.running_sites()
        hidden = {working.get(key) for key, record in living_records(site).items() if is_hidden(record)}
        return answer(
            Enrolment(
                cluster=trust.cluster.hex(),
                addresses=issuer.addresses(),
                jurisdictions=trust.jurisdictions,
                zones=zones_of(trust.jurisdictions, trust.groups),
                issuers=[
                    EnrollingIssuer(name=name, problem=problems.get(name, ""), is_hidden=name in hidden)
                    for name in names
                    if name in working.values()
                ],
                unanswered=found.list_unanswered(),
                keys_=[_row(key, counts, running, has_admin=issuer.has_admin(key)) for key in issuer.enrolment_keys()],
            )
        )

    return [PageRoute("admin", web.get("/1/enrolment", show))]


def _row(
    key: EnrolmentKey, counts: list[dict[str, int]], running: dict[tuple[str, int], str], *, has_admin: bool
) -> EnrolmentKeyRow:
    used = max((count[key.name] for count in counts if key.name in count), default=None)
    reached_at = sorted({running[address] for address in key.addresses if address in running})
    if not key.is_active:
        state = "revoked"
    elif not has_admin:
        state = "admin removed"
    elif wall_s() > key.expires_at_s:
        state = "expired"
    elif (used or 0) >= key.limit:
        state = "used up"
    else:
        state = "unreachable" if key.addresses and not reached_at else "valid"
    return EnrolmentKeyRow(
        name=key.name,
        state=state,
        used=used,
        limit=key.limit,
        expires_at=key.expires_at_s,
        names=key.names,
        region=key.region,
        tier=key.tier,
        jurisdiction=key.jurisdiction,
        roles=key.roles,
        accepts_all=key.accepts_all,
        addresses=key.addresses,
        reached_at=reached_at,
    )
