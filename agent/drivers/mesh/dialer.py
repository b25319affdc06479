"""Connects this site with members, for calls, requests and blobs alike, in the ways that ``ConnectionPlanner`` orders.

Every way ends in a bare socket, on which the two sites then run their own TLS. ``agent.drivers.mesh.relay_server``
answers the requests that are made here.
"""

import asyncio
import contextlib
import errno
import logging
import socket
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from functools import partial
from itertools import count
from typing import Any, Final

from agent.drivers.mesh.home_relay_connections import HomeRelayConnections
from agent.drivers.network import tcp_connect, tls
from agent.drivers.network.connection_pool import Dialed, Target
from agent.drivers.network.http_proxy import Proxy
from agent.drivers.network.tcp_connect import HEAD_START_S, Connected, first_success
from agent.drivers.network.tls_detach import Declined, request_detach
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.system.link_timeouts import link_timeout
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, link_limit_s
from agent.logic.membership.member import Member
from agent.logic.membership.member_addresses import can_relay, has_one_port, ip_of, is_hidden, is_off_limits
from agent.logic.site.mesh.connection_planning import DIRECT, ConnectionPath, ConnectionPlanner
from agent.wire.home_relay_messages import CallBack
from agent.wire.membership_records import Address

FROM_PATH: Final = "/relay/2/from/{caller}"
TO_PATH: Final = "/relay/2/to/{site}"
ASK_PATH: Final = "/relay/2/ask/{site}/{number}/{caller}"
COME_PATH: Final = "/relay/2/come/{number}"
PUNCH_PATH: Final = "/relay/2/punch/{site}"

DIRECT_TIMEOUT_S: Final = 3.0
DETOUR_TIMEOUT_S: Final = 6.0
"""A relayed connection takes seven round trips."""
PUNCH_TIMEOUT_S: Final = 1.5
"""Long enough for one repeated SYN, since the first one is usually dropped."""
PATIENT_HEAD_START_S: Final = 1.1
"""Head start of the direct attempt to a member that should be callable: long enough to repeat a lost SYN."""
DETOUR_ROUND_TRIPS: Final = 7
CALLS_BACK_MAX: Final = 256
"""Connections being made for callers at a time: all that two busy sites open at once."""

_log = logging.getLogger("atoll.mesh")


class _ProcessEnded(Exception):
    """A port that was open refuses now, so no relay can help."""


class Dialer:
    """Makes the connections of one site."""

    def __init__(
        self,
        keys: SiteKeys,
        verify: tls.Verify,
        planner: ConnectionPlanner,
        homes: HomeRelayConnections,
        proxy: Proxy | None = None,
    ) -> None:
        """The other collaborators are set later, because they need this dialer."""
        self._me, self._verify, self._context = keys.site, verify, tls.client_context(keys)
        self._planner, self._homes, self._proxy = planner, homes, proxy
        self._numbers = count(1)
        self._coming: dict[int, tuple[SiteId, asyncio.Future[socket.socket]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self.adopt: Callable[[socket.socket, SiteId | None], None] = lambda sock, _: sock.close()
        """Serves a caller's connection as if it had been accepted; the second argument is its relay."""
        self.on_direct: Callable[[SiteId, Address], None] = lambda *_: None
        """Called with the IP address at which a member was reached."""
        self.through_older: Callable[[SiteId, Target], Awaitable[socket.socket]] | None = None
        """Connects through a relay, if it or the target is an older site."""
        homes.on_call_back = self._call_back_wanted

    def recertified(self, keys: SiteKeys) -> None:
        """Use the renewed certificate."""
        self._context = tls.client_context(keys)

    def link_s(self, site: SiteId) -> float:
        """Return the round trip to a member for which time limits must allow."""
        return self._planner.link_s(site)

    def member(self, site: SiteId) -> Member | None:
        """Return what is known of a member."""
        return self._planner.members.get(site)

    async def close(self) -> None:
        """Give up the connections that are being made in the background."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # --- as the caller ---------------------------------------------------------------------------
    async def dial(self, target: Target, address: Address) -> Dialed:
        """See ``connection_pool.Dial``. An address that is not the one in the target's record is called as it is."""
        planner, site = self._planner, target.site
        member = None if site is None else planner.members.get(site)
        where = None if member is None else member.record.endpoint
        if (
            site is None
            or where is None
            or address not in (Address(where.host, where.mesh_port), Address(where.host, where.data_port))
        ):
            async with link_timeout(DIRECT_TIMEOUT_S, planner.own().link_ms / 1000, DIRECT_ROUND_TRIPS):
                made = await tcp_connect.connect((address,), self._proxy)
            return Dialed(made.socket, made.name)
        if target.is_test:
            port = None if address.port == where.mesh_port else address.port
            async with link_timeout(DIRECT_TIMEOUT_S, self.link_s(site), DIRECT_ROUND_TRIPS):
                made = await self.connect_directly(site, port, is_for_another=True, is_test=True)
            return Dialed(made.socket, made.name)
        if not target.may_be_indirect:
            return await self._by(DIRECT, target, self._me)
        is_guest = site in self._homes.guests
        ways = planner.ways(site, monotonic_s(), is_guest=is_guest, may_detour=target.may_detour)
        dialed = await self._by_any(ways, target, self._me)
        if dialed.relay is not None and planner.may_try_unrelayed(site, monotonic_s()):
            self._spawn(self._try_unrelayed(site, dialed.relay))
        return dialed

    async def dial_for(self, caller: SiteId, site: SiteId) -> socket.socket:
        """Connect to a member as the relay of ``caller``; raises ``OSError``."""
        is_guest = site in self._homes.guests
        ways = self._planner.ways(site, monotonic_s(), is_guest=is_guest, may_detour=False, may_relay=False)
        return (await self._by_any(ways, Target(site), caller)).socket

    async def _by_any(self, ways: Sequence[ConnectionPath], target: Target, caller: SiteId) -> Dialed:
        site, planner = target.site, self._planner
        assert site is not None, "a member"
        has_homes = bool(planner.members[site].record.homes)
        was_open = planner.way_in_use(site) == DIRECT and not has_homes
        is_remembered = target.may_detour or has_homes
        """Whether the planner is told the result.

        Otherwise a failure here would erase a detour that other calls need.
        """
        errors: list[OSError] = []
        """The errors of the ways that should have worked."""

        async def attempt(way: ConnectionPath) -> Dialed:
            try:
                dialed = await self._by(way, target, caller)
            except OSError as error:
                errors.extend([error] * ((way != DIRECT) == has_homes))
                if was_open and isinstance(error, ConnectionRefusedError):
                    raise _ProcessEnded from error
                raise
            if is_remembered:
                planner.worked(site, way, monotonic_s())
            return dialed

        with contextlib.suppress(OSError, _ProcessEnded):
            if ways:
                return await first_success([(partial(attempt, way), self._head_start_s(way, site)) for way in ways])
        if is_remembered:
            planner.failed(site)
        if why := planner.obstacle(site):
            raise OSError(why)
        raise errors[0] if errors else OSError("it cannot be called, and no relay reaches it")

    def _head_start_s(self, way: ConnectionPath, site: SiteId) -> float:
        members = self._planner.members
        if way.kind == "direct":
            patient_s = link_limit_s(PATIENT_HEAD_START_S, self.link_s(site), 1)
            return HEAD_START_S if members[site].record.homes else patient_s
        slowest_s = max(
            members[site_id].rtt_s or self.link_s(site_id) for site_id in (site, way.via or site) if site_id in members
        )
        punch_s = PUNCH_TIMEOUT_S if way.kind == "punched" else 0.0
        return HEAD_START_S + DETOUR_ROUND_TRIPS * slowest_s + punch_s

    async def _by(self, way: ConnectionPath, target: Target, caller: SiteId) -> Dialed:
        site, via = target.site, way.via
        assert site is not None, "a member"
        if via is None:
            async with link_timeout(DIRECT_TIMEOUT_S, self.link_s(site), DIRECT_ROUND_TRIPS):
                return await self._directly(site, target, caller)
        try:
            async with link_timeout(DETOUR_TIMEOUT_S, max(self.link_s(site), self.link_s(via))):
                if way.kind == "reversed":
                    return Dialed(await self._reversed(site, via, caller))
                if way.kind == "punched":
                    return Dialed(await self._punched(site, via))
                return Dialed(await self._relayed(target, via), relay=None if via == self._me else via)
        except OSError as error:
            through = "" if via == self._me else f" through {self._planner.name(via)}"
            why = error.strerror or str(error) or "no response in time"
            raise OSError(f"no {way.kind} connection{through}: {why}") from None

    async def _directly(self, site: SiteId, target: Target, caller: SiteId) -> Dialed:
        record = self._planner.record(site)
        if record is None:
            raise OSError("it is no member any more")
        is_older = not has_one_port(record)
        port = record.endpoint.data_port if target.is_data and is_older else None
        made = await self.connect_directly(site, port, is_for_another=caller != self._me)
        # A hidden site's private address may belong to another site in this network.
        if caller != self._me or (record.homes and target.may_be_indirect):
            await self._detach(made, site, FROM_PATH.format(caller=caller.hex()))
            made = made._replace(name="")
        if made.address is not None and port is None:
            self.on_direct(site, made.address)
        return Dialed(made.socket, made.name)

    async def connect_directly(
        self,
        site: SiteId,
        port: int | None = None,
        *,
        is_for_another: bool = False,
        is_test: bool = False,
        shares_port: bool = False,
    ) -> Connected:
        """Connect to an address of a member, at its mesh port or ``port``; raises ``OSError``.

        ``is_for_another``: a member has asked for it, so local addresses are off limits.
        ``is_test``: see ``ConnectionPlanner.addresses``.
        """
        known = self._planner.addresses(site, is_test=is_test)
        addresses = [Address(address.host, port or address.port) for address in known]
        if not addresses:
            raise OSError(errno.EHOSTUNREACH, "it has no address that means anything here")
        is_forbidden = partial(is_off_limits, own_host=self._planner.own().endpoint.host)
        return await tcp_connect.connect(
            addresses, self._proxy, is_forbidden if is_for_another else lambda _: False, shares_port=shares_port
        )

    async def _detach(self, made: Connected, site: SiteId, path: str) -> str:
        return await request_detach(made, self._context, self._verify, site, path)

    async def _reversed(self, site: SiteId, home: SiteId, caller: SiteId) -> socket.socket:
        if home == self._me:
            return await self.call_back(site, caller)
        with self._expecting(site) as (number, coming):
            made = await self.connect_directly(home)
            await self._detach(made, home, ASK_PATH.format(site=site.hex(), number=number, caller=caller.hex()))
            made.close()
            return await coming

    async def call_back(self, guest: SiteId, caller: SiteId, punch: Address | None = None) -> socket.socket:
        """Have a guest of this site connect to it; see ``CallBack``. The caller limits the time."""
        with self._expecting(guest) as (number, coming):
            self._homes.call_back(guest, CallBack(number, self._me, caller, punch))
            return await coming

    @contextlib.contextmanager
    def _expecting(self, site: SiteId) -> Iterator[tuple[int, "asyncio.Future[socket.socket]"]]:
        number = next(self._numbers)
        coming: asyncio.Future[socket.socket] = asyncio.get_running_loop().create_future()
        self._coming[number] = site, coming
        try:
            yield number, coming
        except BaseException:
            if not coming.cancel() and not coming.cancelled():
                coming.result().close()
            raise
        finally:
            del self._coming[number]

    def is_expected(self, site: SiteId, number: int) -> bool:
        """Whether a caller waits for the member's connection with this number."""
        found = self._coming.get(number)
        return found is not None and found[0] == site and not found[1].done()

    def came(self, site: SiteId, number: int, connection: socket.socket) -> None:
        """Give a member's connection to the caller that waits for it, or close it."""
        if self.is_expected(site, number):
            self._coming[number][1].set_result(connection)
        else:
            connection.close()

    async def _relayed(self, target: Target, relay: SiteId) -> socket.socket:
        assert target.site is not None, "a member"
        its, relays = map(self._planner.record, (target.site, relay))
        if its is None or relays is None:
            raise OSError("it is no member any more")
        if relay == self._me or not (has_one_port(its) and can_relay(relays)):
            assert self.through_older is not None, "set before the first call"
            return await self.through_older(relay, target)
        made = await self.connect_directly(relay)
        await self._detach(made, relay, TO_PATH.format(site=target.site.hex()))
        return made.socket

    async def _try_unrelayed(self, site: SiteId, relay: SiteId) -> None:
        """Try again to connect without a relay.

        A relay also wins if the member had no homes yet or was slow, and the relayed connection would otherwise stay
        for good.
        """
        if is_hidden(self._planner.own()):
            way = ConnectionPath("punched", relay)
        else:
            way = ConnectionPath("reversed", self._me if site in self._homes.guests else relay)
        with contextlib.suppress(OSError):
            (await self._by(way, Target(site), self._me)).close()
            self._planner.worked(site, way, monotonic_s())

    # --- hole punching ---------------------------------------------------------------------------
    async def _punched(self, site: SiteId, home: SiteId) -> socket.socket:
        made = await self.connect_directly(home, shares_port=True)
        with made.socket:
            _require_no_proxy(made)
            note = await self._detach(made, home, PUNCH_PATH.format(site=site.hex()))
            host, _, port = note.partition(" ")
            if not (port.isdecimal() and 0 < int(port) < 1 << 16):
                raise Declined("it names no port")
            return await self._punch(made, site, Address(host, int(port)))

    async def _punch(self, made: Connected, site: SiteId, other: Address) -> socket.socket:
        """Connect to the other site from the local port of ``made``, for which the router has a mapping."""
        if ip_of(other.host) is None or is_off_limits(other.host, self._planner.own().endpoint.host):
            raise Declined("it names no address of another machine")
        async with asyncio.timeout(link_limit_s(PUNCH_TIMEOUT_S, self.link_s(site), 2)):
            return (await tcp_connect.connect_to(other, made.socket.getsockname()[1])).socket

    # --- as the called site ----------------------------------------------------------------------
    def _call_back_wanted(self, _: SiteId, message: CallBack) -> None:
        is_relayed = message.to != message.caller and message.punch is None
        if is_relayed and (why := self._planner.refusal(message.to, message.caller, self._me)):
            _log.warning("a relayed connection is refused: %s", why)
        elif len(self._tasks) < CALLS_BACK_MAX:
            self._spawn(self._call_back(message, message.to if is_relayed else None))

    async def _call_back(self, message: CallBack, relay: SiteId | None) -> None:
        try:
            async with link_timeout(DETOUR_TIMEOUT_S, self.link_s(message.to)):
                made = await self.connect_directly(
                    message.to, is_for_another=True, shares_port=message.punch is not None
                )
                await self._detach(made, message.to, COME_PATH.format(number=message.number))
                if message.punch is None:
                    self.adopt(made.socket, relay)
                    return
                with made.socket:
                    _require_no_proxy(made)
                    self.adopt(await self._punch(made, message.caller, message.punch), None)
        except OSError as error:
            _log.debug("no call back to %s: %r", self._planner.name(message.to), error)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _require_no_proxy(made: Connected) -> None:
    if made.address is None:
        raise Declined("no hole can be punched through a proxy")
