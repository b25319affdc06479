"""The answers to ``atoll members`` and ``atoll peers``."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING

from aiohttp import web

from agent.daemon.api.derived import open_to_members
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.api.site_listing import SiteFilter, by_region
from agent.daemon.core.listen_checks import host_port
from agent.daemon.mesh.network_status import NO_CONNECTION, AdminNetwork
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
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Endpoint, Served, SiteRecord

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
        self._briefs: dict[SiteId, tuple[Member, Identity | None, Json]] = {}
        """The last brief row of each member, with what it was made of."""

    def briefs(self) -> list[Json]:
        """Every member, this site included, with the keys of ``members`` that cost nearly nothing.

        These are site, name, region, jurisdiction, status, endpoint, and unreachable as far as the site says so itself.
        """
        site, former = self._site, self._briefs
        identity_of = site.identities.known
        self._briefs = {
            key: known
            if (known := former.get(key)) and known[0] is member and known[1] is identity_of(key)
            else (member, identity_of(key), self._brief(member))
            for key, member in site.swim.members().items()
        }
        away = [self._away(*absent) for absent in self._away_sites()]
        rows = [self._own({}), *(row for _, _, row in self._briefs.values()), *away]
        return sorted(rows, key=itemgetter("name"))

    def _brief(self, member: Member) -> Json:
        identity, record = self._site.identities.get(member.site), member.record
        claims = identity.claims if identity is not None else None
        is_draining = member.state == "alive" and record.status == "draining"
        return {
            "site": member.site.hex(),
            "name": claims.name if claims else short(member.site),
            "tier": claims.tier if claims else "",
            "region": claims.region if claims else "",
            "jurisdiction": folded(claims.jurisdiction) if claims else "",
            "status": "draining" if is_draining else member.state,
            "endpoint": host_port(record.endpoint.host, record.endpoint.mesh_port),
            "unreachable": "" if member.state in LOST else unreachable_reason(record),
            **({"aliases": claims.aliases} if claims and claims.aliases else {}),
        }

    def summary(self, wanted: SiteFilter, rows_max: int) -> Json:
        """The members that match; if they are more than ``rows_max``, sums instead.

        Keys: members; or else regions (see ``by_region``; an unreachable site has that state) and total.
        """
        found = wanted.apply(self.briefs())
        if len(found) <= rows_max:
            return {"members": self.members(found)}
        return {"regions": by_region(found, _state), "total": len(found)}

    def members(self, only: Sequence[Json] | None = None) -> list[Json]:
        """Every member, this site included, or ``only`` these rows of ``briefs``.

        Keys of each: site, name, tier, region, jurisdiction, status (``alive`` | ``suspect`` |
        ``dead`` | ``left`` | ``draining``), rtt_ms (float or None),
        rtt_is_estimated (by coordinates, not measured), estimated_rtt_ms (by coordinates in any
        case; float or None), load, endpoint "host:port",
        serving [str "model:version"], incarnation, self (bool), unreachable (why no request of
        this site gets there, of itself why others cannot call it; empty if all is well), hidden
        (bool: it accepts no connections), homes [name], and those of ``AdminNetwork.connection``.
        """
        site, briefs = self._site, self.briefs() if only is None else only
        models = {model_key(*version): ":".join(version) for version in site.versions.all_versions()}
        known = [site.swim.members().get(SiteId(bytes.fromhex(brief["site"]))) for brief in briefs]
        closed = self._obstacles(filter(None, known))
        return [
            brief | self._details(member, models) | {"unreachable": closed.get(member.site, "")}
            if member is not None
            else (self._own(models) if brief["self"] else brief)
            for brief, member in zip(briefs, known, strict=True)
        ]

    def _own(self, models: Mapping[bytes, str]) -> Json:
        site = self._site
        claims, record = site.identity.claims, site.swim.record
        return {
            "site": site.me.hex(),
            "name": claims.name,
            "tier": claims.tier,
            "region": claims.region,
            "jurisdiction": folded(claims.jurisdiction),
            "status": "draining" if site.is_draining else "alive",
            "rtt_ms": 0.0,
            "unreachable": unreachable_reason(record),
            **NO_CONNECTION,
            "hidden": is_hidden(record),
            "homes": self._network.summary()["homes"],
            "address": self._network.own_address(),
            "rtt_is_estimated": False,
            "estimated_rtt_ms": 0.0,
            "load": site.swim.load,
            "endpoint": host_port(record.endpoint.host, record.endpoint.mesh_port),
            "serving": _serving(site.swim.serving, models),
            "incarnation": record.incarnation,
            "self": True,
            **({"aliases": claims.aliases} if claims.aliases else {}),
        }

    def _away(self, identity: Identity, endpoint: Endpoint) -> Json:
        """A former member whose certificate had expired when this site started."""
        claims = identity.claims
        return {
            "site": identity.site.hex(),
            "name": claims.name,
            "tier": claims.tier,
            "region": claims.region,
            "jurisdiction": claims.jurisdiction,
            "status": "dead",
            "rtt_ms": None,
            "rtt_is_estimated": False,
            "estimated_rtt_ms": None,
            "load": 0.0,
            "endpoint": host_port(endpoint.host, endpoint.mesh_port),
            "serving": [],
            "incarnation": 0,
            "self": False,
            "relayed": False,
            "unreachable": "",
            "away": expiry_note(identity, wall()),
            **NO_CONNECTION,
            "address": host_port(endpoint.host, endpoint.mesh_port),
            "hidden": False,
            "homes": [],
        }

    def _details(self, member: Member, models: Mapping[bytes, str]) -> Json:
        identity = self._site.identities.get(member.site)
        record = member.record
        swim, now = self._site.swim, monotonic_s()
        rtt_s, estimated_s = swim.distance_s(member.site), swim.estimated_s(member.site)
        return {
            "rtt_ms": None if rtt_s is None else round(rtt_s * 1000, 3),
            "rtt_is_estimated": rtt_s is not None and rtt_s == estimated_s,
            "estimated_rtt_ms": None if estimated_s is None else round(estimated_s * 1000, 3),
            "load": member.load,
            "serving": _serving(member.serving, models),
            "incarnation": record.incarnation,
            "self": False,
            "relayed": member.is_relayed,
            **self._homes(record),
            **self._network.connection(member.site, now, wall_s() - now),
            "away": expiry_note(identity, wall()) if identity and member.state in LOST else "",
        }

    def _homes(self, record: SiteRecord) -> Json:
        homes = [self._site.planner.name(home) for home in record.homes]
        return {"hidden": is_hidden(record), "homes": homes}

    def peers(self) -> list[Json]:
        """Every attempt to find other sites, with its last outcome.

        Keys of each: source (``mdns`` | ``seed`` | ``token`` | ``peer-book``), target "host:port"
        or interface, site (hex or None), name (or None), outcome (``connected`` | ``failed`` |
        ``waiting``), reason (str, why the last attempt ended as it did), mend (str, may be empty),
        last_at (Unix seconds or None), next_at (Unix seconds or None), attempts (int).
        """
        now = monotonic_s()
        return peer_rows(self._site, self._mdns, now, wall_s() - now)

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def members(request: web.Request) -> web.Response:
            if not re.fullmatch("[0-9]{1,9}", most := request.query.get("rows_max", str(10**8))):
                raise UsageError("rows_max: expected a number")
            return answer(self.summary(SiteFilter.of_query(request.query), int(most)))

        async def peers(_: web.Request) -> web.Response:
            return answer({"peers": self.peers()})

        return [
            PageRoute("viewer", web.get("/1/members", open_to_members(members))),
            LoginRoute("admin", web.get("/1/peers", peers)),
        ]


def _state(brief: Json) -> str:
    return "unreachable" if brief["unreachable"] else str(brief["status"])


def _serving(served: Iterable[Served], models: Mapping[bytes, str]) -> list[str]:
    """The models that a site serves; ``models`` has the ``name:version`` of each key."""
    return [models.get(entry.key, entry.key.hex()) for entry in served if not entry.is_refused]
