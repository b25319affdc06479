"""The answers to ``atoll members`` and ``atoll peers``."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING

from aiohttp import web

from agent.daemon.api.data_provenance import open_to_members
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.api.site_listing import SiteFilter, by_region
from agent.daemon.core.listen_checks import host_port
from agent.daemon.mesh.network_status import AdminNetwork
from agent.daemon.mesh.peer_listing import peer_rows
from agent.drivers.system.clock import monotonic_s, wall, wall_s
from agent.foundation.countries import folded
from agent.foundation.errors import UsageError
from agent.foundation.ids import SiteId, short
from agent.logic.identity.certificates import Identity
from agent.logic.identity.expired_certificate_instructions import expiry_note
from agent.logic.membership.member import Member
from agent.logic.membership.member_addresses import is_hidden
from agent.logic.membership.roster import LOST
from agent.logic.site.mesh.inbound_reachability import unreachable_reason
from agent.logic.site.site import Site
from agent.wire.answers.members import MemberBrief, MemberDetails, MemberRow, Members, PeerRow, Peers
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Endpoint, Served

if TYPE_CHECKING:
    from agent.drivers.mesh.mdns import Mdns


class AdminMembers:
    """Lists the other sites as this one sees them."""

    def __init__(
        self,
        site: Site,
        network: AdminNetwork,
        mdns: "Mdns | None",
        away: Callable[[], list[tuple[Identity, Endpoint]]],
        obstacles: Callable[[Iterable[Member]], Mapping[SiteId, str]],
    ) -> None:
        """``away`` is ``CertificateRenewal.away``; ``obstacles`` returns why members cannot be called from here."""
        self._site, self._network, self._mdns = site, network, mdns
        self._away_sites, self._obstacles = away, obstacles
        self._briefs: dict[SiteId, tuple[Member, Identity | None, MemberBrief]] = {}
        """The last brief row of each member, with what it was made of."""

    def briefs(self) -> list[MemberBrief]:
        """Every member, this site included. ``unreachable`` is only what a site says of itself."""
        site, former = self._site, self._briefs
        identity_of = site.identities.known
        self._briefs = {
            key: known
            if (known := former.get(key)) and known[0] is member and known[1] is identity_of(key)
            else (member, identity_of(key), self._brief(member))
            for key, member in site.swim.members().items()
        }
        away = [self._away(*absent) for absent in self._away_sites()]
        rows: list[MemberBrief] = [self._own({}), *(row for _, _, row in self._briefs.values()), *away]
        return sorted(rows, key=attrgetter("name"))

    def _brief(self, member: Member) -> MemberBrief:
        identity, record = self._site.identities.get(member.site), member.record
        claims = identity.claims if identity is not None else None
        is_draining = member.state == "alive" and record.status == "draining"
        brief = MemberBrief(
            site=member.site.hex(),
            name=claims.name if claims else short(member.site),
            tier=claims.tier if claims else "",
            region=claims.region if claims else "",
            jurisdiction=folded(claims.jurisdiction) if claims else "",
            status="draining" if is_draining else member.state,
            endpoint=host_port(record.endpoint.host, record.endpoint.mesh_port),
            unreachable="" if member.state in LOST else unreachable_reason(record),
        )
        if claims and claims.aliases:
            brief.aliases = claims.aliases
        return brief

    def summary(self, wanted: SiteFilter, rows_max: int) -> Members:
        """The members that match; if they are more than ``rows_max``, sums, in which ``unreachable`` is a state."""
        found = wanted.apply(self.briefs())
        if len(found) <= rows_max:
            return Members(members=self.members(found))
        return Members(regions=by_region(found, _state), total=len(found))

    def members(self, only: Sequence[MemberBrief] | None = None) -> list[MemberRow]:
        """Every member, this site included, or ``only`` these rows of ``briefs``."""
        site, briefs = self._site, self.briefs() if only is None else only
        models = {model_key(*version): ":".join(version) for version in site.versions.all_versions()}
        known = [site.swim.members().get(SiteId(bytes.fromhex(brief.site))) for brief in briefs]
        closed = self._obstacles(filter(None, known))
        rows = []
        for brief, member in zip(briefs, known, strict=True):
            if member is not None:
                row = MemberRow.merge(brief, self._details(member, models))
                row.unreachable = closed.get(member.site, "")
            else:  # this site, or one that is away: their briefs are whole rows
                row = self._own(models) if brief.site == site.me.hex() else MemberRow.merge(brief)
            rows.append(row)
        return rows

    def _own(self, models: Mapping[bytes, str]) -> MemberRow:
        site = self._site
        claims, record = site.identity.claims, site.swim.record
        row = MemberRow(
            site=site.me.hex(),
            name=claims.name,
            tier=claims.tier,
            region=claims.region,
            jurisdiction=folded(claims.jurisdiction),
            status="draining" if site.is_draining else "alive",
            rtt_ms=0.0,
            unreachable=unreachable_reason(record),
            connection="",
            via="",
            address=self._network.own_address(),
            last_heard_at=None,
            hidden=is_hidden(record),
            homes=self._network.summary().homes,
            rtt_is_estimated=False,
            estimated_rtt_ms=0.0,
            load=site.swim.load,
            endpoint=host_port(record.endpoint.host, record.endpoint.mesh_port),
            serving=_serving(site.swim.serving, models),
            incarnation=record.incarnation,
            self_=True,
        )
        if claims.aliases:
            row.aliases = claims.aliases
        return row

    def _away(self, identity: Identity, endpoint: Endpoint) -> MemberRow:
        """A former member whose certificate had expired when this site started."""
        claims = identity.claims
        return MemberRow(
            site=identity.site.hex(),
            name=claims.name,
            tier=claims.tier,
            region=claims.region,
            jurisdiction=claims.jurisdiction,
            status="dead",
            rtt_ms=None,
            rtt_is_estimated=False,
            estimated_rtt_ms=None,
            load=0.0,
            endpoint=host_port(endpoint.host, endpoint.mesh_port),
            serving=[],
            incarnation=0,
            self_=False,
            relayed=False,
            unreachable="",
            away=expiry_note(identity, wall()),
            connection="",
            via="",
            address=host_port(endpoint.host, endpoint.mesh_port),
            last_heard_at=None,
            hidden=False,
            homes=[],
        )

    def _details(self, member: Member, models: Mapping[bytes, str]) -> MemberDetails:
        identity = self._site.identities.get(member.site)
        record = member.record
        swim, now = self._site.swim, monotonic_s()
        rtt_s, estimated_s = swim.distance_s(member.site), swim.estimated_s(member.site)
        connection = self._network.connection(member.site, now, wall_s() - now)
        return MemberDetails(
            rtt_ms=None if rtt_s is None else round(rtt_s * 1000, 3),
            rtt_is_estimated=rtt_s is not None and rtt_s == estimated_s,
            estimated_rtt_ms=None if estimated_s is None else round(estimated_s * 1000, 3),
            load=member.load,
            serving=_serving(member.serving, models),
            incarnation=record.incarnation,
            self_=False,
            relayed=member.is_relayed,
            hidden=is_hidden(record),
            homes=[self._site.planner.name(home) for home in record.homes],
            connection=connection.connection,
            via=connection.via,
            address=connection.address,
            last_heard_at=connection.last_heard_at,
            away=expiry_note(identity, wall()) if identity and member.state in LOST else "",
        )

    def peers(self) -> list[PeerRow]:
        """Every attempt to find other sites, with its last outcome."""
        now = monotonic_s()
        return peer_rows(self._site, self._mdns, now, wall_s() - now)

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def members(request: web.Request) -> web.Response:
            if not re.fullmatch("[0-9]{1,9}", most := request.query.get("rows_max", str(10**8))):
                raise UsageError("rows_max: expected a number")
            return answer(self.summary(SiteFilter.of_query(request.query), int(most)))

        async def peers(_: web.Request) -> web.Response:
            return answer(Peers(peers=self.peers()))

        return [
            PageRoute("viewer", web.get("/1/members", open_to_members(members))),
            LoginRoute("admin", web.get("/1/peers", peers)),
        ]


def _state(brief: MemberBrief) -> str:
    return "unreachable" if brief.unreachable else brief.status


def _serving(served: Iterable[Served], models: Mapping[bytes, str]) -> list[str]:
    """The models that a site serves; ``models`` has the ``name:version`` of each key."""
    return [models.get(entry.key, entry.key.hex()) for entry in served if not entry.is_refused]
