"""Answers other sites' dialers (``agent.drivers.mesh.dialer``): as a home, as a relay, and as their target.

A relay joins two sockets that carry the TLS session of two other sites, so it can neither read nor change their data.
The gateway copies the bytes.
"""

import contextlib
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from aiohttp import web

from agent.drivers.mesh.dialer import ASK_PATH, COME_PATH, DETOUR_TIMEOUT_S, FROM_PATH, PUNCH_PATH, TO_PATH, Dialer
from agent.drivers.mesh.home_relay_connections import HOME_PATH, HomeRelayConnections
from agent.drivers.mesh.server import MemberHandler
from agent.drivers.network.tls_detach import accept_detach
from agent.drivers.system.link_timeouts import link_timeout
from agent.foundation.errors import Busy, Malformed, NotFound, Refused
from agent.foundation.ids import ID_BYTES, SiteId
from agent.logic.membership.member import REACHABLE
from agent.logic.membership.member_addresses import has_one_port
from agent.logic.site.mesh.connection_planning import ConnectionPlanner
from agent.wire.home_relay_messages import CallBack
from agent.wire.membership_records import Address, Feature

NUMBER_DIGITS_MAX: Final = 15
CALLER_SHARE: Final = 4
"""One caller may have a quarter of a relay's connections."""

Copy = Callable[[SiteId, SiteId, socket.socket, socket.socket], Awaitable[None]]
"""Copies between the sockets of a caller and its target until they end, and closes them."""


class RelaySlots:
    """Decides whether this site relays one more connection."""

    def __init__(self, planner: ConnectionPlanner, connections_max: int) -> None:
        self._planner, self._connections_max = planner, connections_max
        self.in_use = Counter[SiteId]()
        """Relayed connections by caller."""

    def require_enabled(self) -> None:
        """Raise ``Refused`` unless this site relays at all."""
        if not self._planner.own().features & Feature.RELAY:
            raise Refused("it does not relay: its [relay] is not enabled, or its link is metered")

    @contextlib.contextmanager
    def take(self, caller: SiteId, site: SiteId) -> Iterator[None]:
        """Hold a place for a connection; raises as ``MemberHandler``."""
        self.require_enabled()
        member = self._planner.members.get(site)
        if site == caller:
            raise Malformed("name another site")
        if member is None or member.state not in REACHABLE:
            raise OSError("that is not a live member, as far as this relay knows")
        if why := self._planner.refusal(self._planner.own().site, caller, site):
            raise Refused(why)
        most = self._connections_max
        if self.in_use.total() >= most or self.in_use[caller] >= most // CALLER_SHARE:
            raise Busy(
                f"it relays at most {most} connections, and {most // CALLER_SHARE} for one site",
                mend="send fewer concurrent requests, or add a site that others can call",
            )
        self.in_use[caller] += 1
        try:
            yield
        finally:
            self.in_use[caller] -= 1
            if not self.in_use[caller]:
                del self.in_use[caller]


class RelayServer:
    """The routes under ``/relay/2``."""

    def __init__(
        self, planner: ConnectionPlanner, dialer: Dialer, homes: HomeRelayConnections, places: RelaySlots, copy: Copy
    ) -> None:
        self._planner, self._dialer, self._homes = planner, dialer, homes
        self._places, self._copy = places, copy

    def handlers(self) -> dict[str, MemberHandler]:
        """The handlers of members' GET requests, by path."""
        return {
            HOME_PATH: self._home,
            TO_PATH: self._to,
            ASK_PATH: self._ask,
            PUNCH_PATH: self._punch,
            COME_PATH: self._come,
            FROM_PATH: self._from,
        }

    async def _home(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        self._places.require_enabled()
        return await self._homes.serve_guest(request, sender)

    async def _to(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        site = site_in(request, "site")
        with self._places.take(sender, site):
            if not has_one_port(self._planner.members[site].record):
                raise Malformed("that site is of an older release: use /relay/1")
            with await self._dialer.dial_for(sender, site) as far:
                await self._copy(sender, site, await accept_detach(request), far)
        return web.Response()

    async def _ask(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        guest, message = (self._guest(request), CallBack(number_in(request), sender, site_in(request, "caller")))
        self._homes.call_back(guest, message)
        (await accept_detach(request)).close()
        return web.Response()

    async def _punch(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        guest, transport = self._guest(request), request.transport
        if transport is None:
            raise ConnectionResetError
        caller = _address(transport.get_extra_info("peername"))
        async with link_timeout(DETOUR_TIMEOUT_S, self._planner.link_s(guest)):
            with await self._dialer.call_back(guest, sender, caller) as far:
                called = _address(far.getpeername())
                (await accept_detach(request, f"{called.host} {called.port}")).close()
        return web.Response()

    async def _come(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        number = number_in(request)
        if not self._dialer.is_expected(sender, number):
            raise NotFound("no caller waits for this connection")
        self._dialer.came(sender, number, await accept_detach(request))
        return web.Response()

    async def _from(self, request: web.Request, sender: SiteId) -> web.StreamResponse:
        caller, me = site_in(request, "caller"), self._planner.own().site
        if caller != sender and (why := self._planner.refusal(sender, caller, me)):
            raise Refused(why)
        self._dialer.adopt(await accept_detach(request), None if caller == sender else sender)
        return web.Response()

    def _guest(self, request: web.Request) -> SiteId:
        site = site_in(request, "site")
        if site not in self._homes.guests:
            raise NotFound("that site is no relay client here")
        return site


def site_in(request: web.Request, name: str) -> SiteId:
    """The site id in a part of the path; ``Malformed`` if there is none."""
    with contextlib.suppress(ValueError):
        if len(found := bytes.fromhex(request.match_info[name])) == ID_BYTES:
            return SiteId(found)
    raise Malformed("a site is named by its id in hex")


def number_in(request: web.Request) -> int:
    """The number of a connection in the path; ``NotFound`` if there is none."""
    text = request.match_info["number"]
    if not (text.isascii() and text.isdecimal() and len(text) <= NUMBER_DIGITS_MAX):
        raise NotFound("no caller waits for this connection")
    return int(text)


def _address(socket_name: tuple[str, int]) -> Address:
    return Address(socket_name[0].removeprefix("::ffff:"), socket_name[1])
