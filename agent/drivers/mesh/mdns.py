"""Multicast DNS: announce this site and browse for others (RFC 6762, RFC 6763).

Announcements are hints, not failure detection: that of a killed site lives for up to 75 minutes, and anyone on
the LAN can announce anything. Records are removed from the library's cache as soon as they were processed, so a
flood cannot fill it (the library would keep 10,000 records and list them in each query). ``mdns_packet_filter`` limits
how many packets are read at all.

Names are not probed before they are announced (RFC 6762, section 8.1): they are derived from the site's key,
and probing takes over a second. Other hosts that use this site's name are reported.
"""

import asyncio
import contextlib
import ipaddress
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice
from random import Random

from zeroconf import (  # type: ignore[attr-defined]  # public, though missing in __all__
    DNSOutgoing,
    DNSPointer,
    DNSQuestion,
    DNSRecord,
    IPVersion,
    RecordUpdate,
    RecordUpdateListener,
    Zeroconf,
    current_time_millis,
)
from zeroconf import Error as ZeroconfError
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from agent.drivers.mesh.mdns_packet_filter import FilteredProtocol, PacketFilter
from agent.drivers.network.interfaces import Choice, choose_interfaces, read_interfaces
from agent.drivers.network.virtual_interfaces import BRIDGES
from agent.foundation.backoff import Backoff
from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.wire.mdns_advert import Advert, read_advert
from agent.wire.membership_records import Endpoint

SERVICE = "_atoll._udp.local."
RESOLVE_TIMEOUT_MS = 3000
RESOLVING_MAX, RESOLVING_PER_SENDER_MAX = 32, 4
"""Concurrent look-ups for announcements without an address."""
RECORDS_MAX = 256
"""Records read from one packet; a regular one has six."""
ADDRESSES_MAX = 8
"""Addresses in one announcement: one of each IP version on each of a few networks."""
FORMER_ADDRESSES_MAX = 32
"""Addresses that are still recognized as this host's; only the last few matter."""
ADDRESS_LIFE_MS = 120_000
"""Lifetime of address records (RFC 6762, section 10), which are part of each answer."""
KNOWN_MAX = 32
"""Known answers in a query, whose sites need not answer; more would need a second packet."""
ASK_FIRST_S = (0.02, 0.12)
"""Random delay of the first query (RFC 6762, section 5.2), since hosts may start together."""
ASK_AGAIN = Backoff(first_s=1.0, max_s=3600.0)
"""Queries are repeated after 1, 2, 4 ... seconds (same section) ..."""
ASK_FLOODED_S = 1.5
"""... and at this interval while packets are dropped, so that each answer gets a chance."""
START_AGAIN_S = 30.0
"""Interval of new attempts when multicast failed at the start."""

_QUERY_FLAGS, _CLASS_IN = 0x0000, 1
_A, _PTR, _TXT, _AAAA, _SRV = 1, 12, 16, 28, 33

_log = logging.getLogger("atoll.mdns")


class DiscoveredAddress(Struct):
    """One announced address of a site."""

    endpoint: Endpoint
    site: SiteId
    sequence: int
    """Sequence of its record; it grows when the site restarts or moves."""
    sender: str
    """The host that sent it."""


Found = Callable[[DiscoveredAddress], None]
_Announcement = tuple[Choice, Endpoint, tuple[str, ...], int]


@dataclass(slots=True)
class AnnouncementCounts:
    """Counts of announcements since the start, by result."""

    taken: int = 0
    strangers: int = 0
    """From other clusters."""
    malformed: int = 0
    unresolved: int = 0
    """Without an address, and the look-up failed."""
    conflicts: int = 0
    """From other hosts that used this site's name."""


def multicast_addresses(choice: Choice) -> list[str]:
    """Return one address per IP version of each selected interface, as the library needs them."""
    found = []
    for interface in choice.used:
        v4 = [str(address.ip) for address in interface.usable if address.ip.version == 4]  # noqa: PLR2004 - IPv4
        v6 = [address.ip for address in interface.usable if address.ip.version == 6 and not address.ip.is_loopback]  # noqa: PLR2004 - IPv6
        # Senders use link-local addresses (RFC 6762, section 20).
        v6.sort(key=lambda ip: not ip.is_link_local)
        found += [*v4[:1], *(str(ip) for ip in v6[:1])]
    return found


class _Listener(RecordUpdateListener):
    """Processes announcements as they arrive, without keeping them."""

    def __init__(
        self, cluster: str, me: Advert | None, gate: PacketFilter, counts: AnnouncementCounts, found: Found
    ) -> None:
        self._cluster, self._gate, self._counts, self._found = cluster, gate, counts, found
        self._own = set() if me is None else {f"{me.instance}.{SERVICE}", _server(me)}
        self._zeroconf: Zeroconf | None = None
        self._fresh: list[DNSRecord] = []
        self._names: set[str] = set()
        self._resolving: dict[str, tuple[asyncio.Task[None], str]] = {}
        self.local: tuple[str, ...] = ()
        """This host's present and former addresses."""
        self.conflict = ""
        """The last host that used this site's name."""
        self._pointers: dict[str, DNSPointer] = {}
        """Pointers in the current packet."""
        self._known: dict[str, DNSPointer] = {}

    def async_update_records(self, zc: Zeroconf, now: float, records: list[RecordUpdate]) -> None:
        """Part of ``RecordUpdateListener``: the records of one packet, before they are in the cache."""
        self._zeroconf = zc
        for update in islice(records, RECORDS_MAX):
            record = update.new
            if record.key in self._own or (isinstance(record, DNSPointer) and record.alias.lower() in self._own):
                self._check_conflict(record)
                continue
            self._fresh.append(record)
            if record.is_expired(now):
                if isinstance(record, DNSPointer):
                    self._known.pop(record.alias.lower(), None)
                continue  # a goodbye: membership detects that itself
            if record.type == _PTR and record.key == SERVICE:
                assert isinstance(record, DNSPointer)
                self._names.add(record.alias)
                self._pointers[record.alias.lower()] = record
            elif record.type in (_SRV, _TXT) and record.key.endswith(f".{SERVICE}"):
                self._names.add(record.name)
            elif record.type in (_A, _AAAA):
                self._names |= {cached.name for cached in zc.cache.entries_with_server(record.name)}
        self._fresh += (update.new for update in records[RECORDS_MAX:])

    def async_update_records_complete(self) -> None:
        """Part of ``RecordUpdateListener``: the packet is in the cache."""
        zeroconf, names, fresh = self._zeroconf, self._names, self._fresh
        if zeroconf is None:
            return
        pointers = self._pointers
        self._names, self._fresh, self._pointers = set(), [], {}
        for name in names:
            if name.lower().endswith(f".{SERVICE}") and name.lower() not in self._resolving:
                self._look_up(zeroconf, name, pointers.get(name.lower()))
        for record in fresh:
            with contextlib.suppress(KeyError):  # duplicate or expired at once
                zeroconf.cache.async_remove_records((record,))

    def _check_conflict(self, record: DNSRecord) -> None:
        if record.type in (_SRV, _TXT) and self._gate.sender not in self.local:
            self._counts.conflicts += 1
            if self.conflict != self._gate.sender:
                self.conflict = self._gate.sender
                _log.warning("%s announces something under this site's name", self.conflict)

    def known(self, now: float) -> list[DNSPointer]:
        """Return the known answers for a query (RFC 6762, section 7.1).

        These are answers with more than half of their lifetime left. The lifetime of the address records
        counts, which are not kept: so a site with a changed address is heard again soon.
        """
        for name, pointer in list(self._known.items()):
            if pointer.is_stale(now) or now - pointer.created >= ADDRESS_LIFE_MS / 2:
                del self._known[name]
        return list(self._known.values())

    def _look_up(self, zeroconf: Zeroconf, name: str, pointer: DNSPointer | None) -> None:
        info = AsyncServiceInfo(SERVICE, name)
        sender = self._gate.sender
        if info.load_from_cache(zeroconf):
            has_room = name.lower() in self._known or len(self._known) < KNOWN_MAX
            if self._take(info, sender) and pointer is not None and has_room:
                self._known[name.lower()] = pointer
            return
        same = sum(1 for _, other in self._resolving.values() if other == sender)
        if len(self._resolving) >= RESOLVING_MAX or same >= RESOLVING_PER_SENDER_MAX:
            self._counts.unresolved += 1
            return
        task = asyncio.ensure_future(self._resolve(zeroconf, info, sender))
        self._resolving[name.lower()] = (task, sender)
        task.add_done_callback(lambda _: self._resolving.pop(name.lower(), None))

    async def _resolve(self, zeroconf: Zeroconf, info: AsyncServiceInfo, sender: str) -> None:
        if await info.async_request(zeroconf, RESOLVE_TIMEOUT_MS):
            self._take(info, sender)
        else:
            self._counts.unresolved += 1

    def _take(self, info: AsyncServiceInfo, sender: str) -> bool:
        """Report an announcement; True if it is a site of this cluster with an address."""
        try:
            advert = read_advert(info.text or b"", info.name.lower().removesuffix(f".{SERVICE}"))
            addresses = _usable(info.parsed_scoped_addresses(IPVersion.All))
        except (Malformed, ValueError):
            self._counts.malformed += 1
            return False
        if advert.cluster != self._cluster:
            self._counts.strangers += 1
            return False
        if not info.port or not addresses:
            self._counts.unresolved += 1
            return False
        self._counts.taken += 1
        for address in addresses:
            endpoint = Endpoint(address, info.port, advert.data_port)
            self._found(DiscoveredAddress(endpoint, advert.site, advert.sequence, sender))
        return True

    def stop(self) -> None:
        for task, _ in list(self._resolving.values()):
            task.cancel()


class Mdns:
    """Announces this site and reports other sites of the cluster."""

    def __init__(self, site: SiteId, cluster: bytes, found: Found, rng: Random) -> None:
        """``found(sighting)`` is called in the loop's thread, also for repeated announcements."""
        self._site, self._cluster, self._rng = site, cluster.hex()[:16], rng
        self._zeroconf: AsyncZeroconf | None = None
        self._info: AsyncServiceInfo | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._starting: asyncio.Task[None] | None = None
        self._changing = asyncio.Lock()
        self._bound_to: list[str] = []
        self._excess = 0
        self.gate, self.counts = PacketFilter(), AnnouncementCounts()
        me = Advert(self._cluster, site, 0, 1)
        self._listener = _Listener(self._cluster, me, self.gate, self.counts, found)
        self.choice = Choice((), ())
        self.announced: tuple[str, ...] = ()
        self.failure = "not started"
        """Why multicast DNS does not work here; empty if it does. Shown by ``atoll peers --why``."""

    @property
    def outcome(self) -> str:
        """The state as text."""
        if self.failure:
            return self.failure
        where = ", ".join(interface.name for interface in self.choice.used) or "no interface"
        return f"{'announced' if self.announced else 'browsing'} on {where}"

    @property
    def conflict(self) -> str:
        """Another host that announces this site's name; empty if there is none."""
        return self._listener.conflict

    async def start(self, choice: Choice, endpoint: Endpoint, addresses: Sequence[str], sequence: int) -> None:
        """Start browsing and announcing; errors are stored in ``failure``, not raised.

        Args:
            choice: the interfaces to use.
            endpoint: of this site; only the ports are used.
            addresses: to announce, best first; always none for a site that only browses.
            sequence: of this site's record.
        """
        async with self._changing:
            await self._start(choice, endpoint, addresses, sequence)

    async def _start(self, choice: Choice, endpoint: Endpoint, addresses: Sequence[str], sequence: int) -> None:
        self.choice, self.announced = choice, tuple(addresses[:ADDRESSES_MAX])
        try:
            self._bound_to = multicast_addresses(choice)
            self._zeroconf = AsyncZeroconf(interfaces=list(self._bound_to), ip_version=_versions())
            zeroconf = self._zeroconf.zeroconf
            await zeroconf.async_wait_for_start()
            self._sockets_changed()
            zeroconf.async_add_listener(self._listener, None)
            if self.announced:
                self._info = self._announcement(endpoint, sequence)
                await self._zeroconf.async_register_service(self._info, cooperating_responders=True)
        except (OSError, RuntimeError, ZeroconfError) as error:
            self._failed(error, (choice, endpoint, tuple(addresses), sequence))
            return
        self.failure = ""
        _log.info("%s: %s", self.outcome, ", ".join(self.announced))
        self._ask_series()

    def _failed(self, error: Exception, again: _Announcement) -> None:
        self.failure = f"multicast DNS does not work here: {error}"
        _log.warning("%s; seeds and known peers are still tried", self.failure)
        self._cancel_timer()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(START_AGAIN_S, self._start_again, again)

    def _start_again(self, again: _Announcement) -> None:
        self._starting = asyncio.ensure_future(self.update(*again))

    async def update(self, choice: Choice, endpoint: Endpoint, addresses: Sequence[str], sequence: int) -> None:
        """Update the announcement after a change of interfaces or addresses, and query again."""
        async with self._changing:
            if self._zeroconf is None or self.failure:
                self._cancel_timer()
                await self._close()
                await self._start(choice, endpoint, addresses, sequence)
                return
            zeroconf = self._zeroconf.zeroconf
            before, self.choice = self._bound_to, choice
            self._bound_to = multicast_addresses(choice)
            announced, self.announced = self.announced, tuple(addresses[:ADDRESSES_MAX])
            if self._bound_to == before and announced == self.announced:
                return
            self._note_own_addresses()  # the library sends from new sockets before it returns
            try:
                if self.announced:
                    self._info = self._announcement(endpoint, sequence)
                    await self._zeroconf.async_update_service(self._info)
                if self._bound_to != before:
                    await zeroconf.async_update_interfaces(list(self._bound_to), _versions())
            except (OSError, RuntimeError, ZeroconfError) as error:
                self._failed(error, (choice, endpoint, tuple(addresses), sequence))
                return
            self._sockets_changed()
            self._ask_series()

    def _sockets_changed(self) -> None:
        assert self._zeroconf is not None
        _filter_packets(self._zeroconf.zeroconf, self.gate)
        self._note_own_addresses()

    def _note_own_addresses(self) -> None:
        """Keep former addresses too: packets from them are still on their way when a link goes down."""
        now = [str(address.ip) for interface in self.choice.used for address in interface.addresses]
        newest = dict.fromkeys(("127.0.0.1", *self._bound_to, *self.announced, *now, *self._listener.local))
        self._listener.local = tuple(newest)[: len(now) + FORMER_ADDRESSES_MAX]

    def _announcement(self, endpoint: Endpoint, sequence: int) -> AsyncServiceInfo:
        advert = Advert(self._cluster, self._site, sequence, endpoint.data_port)
        return AsyncServiceInfo(
            SERVICE,
            f"{advert.instance}.{SERVICE}",
            port=endpoint.mesh_port,
            parsed_addresses=list(self.announced),
            server=_server(advert),
            properties=advert.pack(),
        )

    # --- asking ----------------------------------------------------------------------------------
    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _ask_series(self) -> None:
        self._cancel_timer()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._rng.uniform(*ASK_FIRST_S), self._ask, ASK_AGAIN.first_s)

    def _ask(self, again_s: float) -> None:
        loop = asyncio.get_running_loop()
        is_flooded = self.gate.excess > self._excess
        self._excess = self.gate.excess
        if is_flooded and again_s > ASK_AGAIN.first_s:
            again_s = ASK_FLOODED_S
        self._timer = loop.call_later(again_s, self._ask, ASK_AGAIN.next_s(again_s))
        if self._zeroconf is not None:
            _query(self._zeroconf.zeroconf, self._listener, is_first=again_s == ASK_AGAIN.first_s)

    async def stop(self) -> None:
        """Withdraw the announcement, so that others forget it at once; takes about 0.3 s.

        The library's call only schedules the goodbyes; the returned task sends them.
        """
        self._cancel_timer()
        if self._starting is not None:
            self._starting.cancel()
        self._listener.stop()
        if self._zeroconf is not None and self._info is not None:
            with contextlib.suppress(OSError, asyncio.TimeoutError, ZeroconfError, KeyError):
                await (await self._zeroconf.async_unregister_service(self._info))
        await self._close()

    async def _close(self) -> None:
        if self._zeroconf is not None:
            zeroconf, self._zeroconf, self._info = self._zeroconf, None, None
            with contextlib.suppress(OSError, asyncio.TimeoutError, ZeroconfError):
                await zeroconf.async_close()


async def browse_once(
    cluster: bytes, interfaces: Sequence[str] = (), for_s: float = 2.0, denied: Sequence[str] = BRIDGES
) -> list[tuple[Endpoint, SiteId]]:
    """Return the sites of ``cluster`` that answer within ``for_s`` seconds, without announcing anything.

    Args:
        cluster: the cluster's id.
        interfaces: names, patterns or addresses; empty: all but loopback and ``denied``.
        for_s: time to listen, seconds.
        denied: interfaces to exclude.

    Raises:
        OSError: multicast does not work here.
    """
    sightings: dict[tuple[Endpoint, SiteId], None] = {}

    def found(sighting: DiscoveredAddress) -> None:
        if len(sightings) < RECORDS_MAX:
            sightings[sighting.endpoint, sighting.site] = None

    gate = PacketFilter()
    listener = _Listener(cluster.hex()[:16], None, gate, AnnouncementCounts(), found)
    on = multicast_addresses(choose_interfaces(read_interfaces(), interfaces, denied))
    try:
        zeroconf = AsyncZeroconf(interfaces=on, ip_version=_versions())
    except (RuntimeError, ZeroconfError) as error:
        raise OSError(f"multicast DNS does not work here: {error}") from None
    try:
        await zeroconf.zeroconf.async_wait_for_start()
        _filter_packets(zeroconf.zeroconf, gate)
        zeroconf.zeroconf.async_add_listener(listener, None)
        end = asyncio.get_running_loop().time() + for_s
        while (left_s := end - asyncio.get_running_loop().time()) > 0:
            # Ask for multicast answers: the kernel delivers a unicast answer to only one of the
            # host's mDNS programs.
            _query(zeroconf.zeroconf, listener, is_first=False)
            await asyncio.sleep(min(left_s, ASK_AGAIN.first_s))
    finally:
        listener.stop()
        await zeroconf.async_close()
    return list(sightings)


def _filter_packets(zeroconf: Zeroconf, gate: PacketFilter) -> None:
    """Insert the packet filter in front of each socket that lacks it."""
    for reader in zeroconf.engine.readers:
        inner = reader.transport.get_protocol()
        if not isinstance(inner, FilteredProtocol):
            reader.transport.set_protocol(FilteredProtocol(inner, gate))


def _query(zeroconf: Zeroconf, listener: _Listener, *, is_first: bool) -> None:
    """Send a query; the first one allows unicast answers (RFC 6762, section 5.4)."""
    question = DNSQuestion(SERVICE, _PTR, _CLASS_IN)
    question.unicast = is_first
    out = DNSOutgoing(_QUERY_FLAGS)
    out.add_question(question)
    now = current_time_millis()
    for pointer in listener.known(now):
        out.add_answer_at_time(pointer, now)  # with the remaining lifetime
    zeroconf.async_send(out)


def _server(advert: Advert) -> str:
    return f"atoll-{advert.instance}.local."


def _versions() -> IPVersion:
    """Return both IP versions, unless the kernel has no IPv6."""
    try:
        with open("/proc/net/if_inet6", encoding="ascii") as file:  # noqa: PTH123 - a probe
            return IPVersion.All if file.readline() else IPVersion.V4Only
    except OSError:
        return IPVersion.V4Only


def _usable(addresses: Sequence[str]) -> list[str]:
    """Return the usable addresses, at most ``ADDRESSES_MAX``, IPv4 first.

    An IPv6 link-local address is useless to other sites without its interface.
    """
    found = []
    for text in addresses:
        ip = ipaddress.ip_address(text.partition("%")[0])
        is_scoped = ip.version == 6 and ip.is_link_local  # noqa: PLR2004 - IPv6
        if not (is_scoped or ip.is_multicast or ip.is_unspecified):
            found.append(ip)
    found.sort(key=lambda ip: ip.version)
    return [str(ip) for ip in found[:ADDRESSES_MAX]]
