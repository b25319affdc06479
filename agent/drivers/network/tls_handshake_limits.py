"""Limits the TLS handshakes of a listener, so that unknown clients cannot use up memory or CPU.

Asyncio allocates its TLS state (about 300 KB) when a connection is accepted, and has no limit for handshakes:
two thousand silent connections take 600 MB. Here a connection stays a bare socket until its first bytes arrive,
then waits in a queue; only a few handshakes run at once.

There are two classes. Connections from addresses of known members come first and have their own places, so
strangers cannot delay them; a TCP source address cannot be forged without seeing the answers. Strangers
(joining sites, sites with a new address, floods) share the rest at a limited rate. Within each class the
busiest network is dropped first. A connection without a client certificate is closed after ``STRANGER_S``.
Time limits grow while this process is short of CPU.

The mesh port serves two processes. A client that wants the gateway says so in its ClientHello, which is read here
without taking it from the socket; the bare socket then goes to the gateway.
"""

import asyncio
import contextlib
import ipaddress
import logging
import socket
import ssl
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol
from weakref import WeakKeyDictionary

from agent.drivers.network.own_links import record_link
from agent.drivers.network.tcp_connect import fit_to_link, set_link_options
from agent.drivers.network.tls import DATA_ALPN
from agent.drivers.system.cpu_starvation import Slowdown
from agent.drivers.system.link_timeouts import kernel_round_trip_s
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, link_limit_s
from agent.foundation.token_bucket import TokenBucket

if TYPE_CHECKING:
    from aiohttp.web import RequestHandler

HANDSHAKE_TIMEOUT_S = 5.0
"""Time limit of a handshake, and of the silence before it."""
MEMBER_HANDSHAKE_TIMEOUT_S = 30.0
"""Time limit of a handshake that a member has begun.

The limit is long because a member that is short of CPU would only try again, which costs both sites.
"""
WAITING_MAX = 256
"""Connections of one class before their handshake (about 1 KB each)."""
MEMBER_HANDSHAKES_MAX = 64
STRANGER_HANDSHAKES_MAX = 16
"""Concurrent handshakes; each takes about 1 ms of the loop's time and 300 KB."""
STRANGER_HANDSHAKES_PER_S, STRANGER_HANDSHAKES_AT_ONCE = 50.0, 100.0
"""Limits strangers to 5 % of a core. 100 sites can join at once, more of them in turn."""
STRANGERS_MAX = 64
"""Open connections without a client certificate; joining takes two requests."""
STRANGER_S = 20.0
"""Lifetime of such a connection; a join takes about one second, a few over a slow link."""
ACCEPTS_PER_TURN = 32
"""Connections accepted in one turn of the loop."""
OUT_OF_FILES_PAUSE_S = 0.1
"""Pause when the process has no file descriptors left; one silent stranger is closed each time."""
ADDRESSES_CACHED_S = 1.0
"""Cache time of the members' addresses."""
BACKLOG = 512
HELLO_BYTES_MAX = 8192
"""A ClientHello has 2 KB with post-quantum keys."""
_RECORD_HEAD_BYTES, _HANDSHAKE = 5, 22
_DATA_MARK = bytes((len(DATA_ALPN),)) + DATA_ALPN.encode()

_log = logging.getLogger("atoll.mesh")

Factory = Callable[[], asyncio.Protocol]
MemberAddresses = Callable[[], Collection[str]]


class Divert(Protocol):
    """Takes a connection that is meant for the gateway."""

    def __call__(self, connection: socket.socket, relay: SiteId | None, *, is_member: bool) -> None:
        """The callee closes the socket."""


@dataclass(slots=True, eq=False)
class _Pending:
    connection: socket.socket
    network: str
    relay: SiteId | None = None
    is_for_gateway: bool = False
    awaited_bytes: int = 0
    is_ready: bool = False
    """True after its first bytes."""
    is_handed_over: bool = False
    """True when asyncio's transport owns the socket."""
    timer: asyncio.TimerHandle | None = None


@dataclass(slots=True)
class _ConnectionClass:
    """Connections of one class: waiting ones, and running handshakes."""

    handshakes_max: int
    timeout_s: float
    waiting: "OrderedDict[_Pending, None]" = field(default_factory=OrderedDict)
    turns: "OrderedDict[str, deque[_Pending]]" = field(default_factory=OrderedDict)
    """Connections ready for a handshake, one queue per network; the first network is next."""
    handshakes: "OrderedDict[asyncio.Task[None], _Pending]" = field(default_factory=OrderedDict)


class HandshakeLimiter:
    """A listening socket; ``factory`` creates a protocol for each accepted connection."""

    def __init__(
        self,
        factory: Factory,
        context: ssl.SSLContext,
        member_addresses: MemberAddresses = tuple,
        *,
        is_for_all: bool = False,
        is_rated: bool = False,
        waiting_max: int = 0,
    ) -> None:
        """``member_addresses`` lists the addresses of known members.

        ``is_for_all``: no certificates are required, and all connections count as members'. ``is_rated``: all count as
        strangers' instead, so the rate of their handshakes is limited. ``waiting_max``: replaces ``WAITING_MAX``.
        """
        self._is_for_all, self._is_rated, self._waiting_max = is_for_all, is_rated, waiting_max
        self._factory, self._context, self._member_addresses = factory, context, member_addresses
        self._known: frozenset[str] = frozenset()
        self._known_until = float("-inf")
        self._listening: socket.socket | None = None
        self._members = _ConnectionClass(
            MEMBER_HANDSHAKES_MAX, HANDSHAKE_TIMEOUT_S if is_for_all else MEMBER_HANDSHAKE_TIMEOUT_S
        )
        self._strangers = _ConnectionClass(STRANGER_HANDSHAKES_MAX, HANDSHAKE_TIMEOUT_S)
        self._anonymous: OrderedDict[asyncio.Transport, asyncio.TimerHandle] = OrderedDict()
        self._stranger_rate = TokenBucket(STRANGER_HANDSHAKES_AT_ONCE, STRANGER_HANDSHAKES_PER_S)
        self._retry: asyncio.TimerHandle | None = None
        self._slowdown = Slowdown()
        self._is_closed = False
        self._relays: WeakKeyDictionary[asyncio.BaseProtocol, SiteId] = WeakKeyDictionary()
        self.divert: Divert | None = None
        self.turned_away = 0
        """Connections closed before or during the handshake, or after their time limit."""

    @property
    def port(self) -> int:
        """The bound port; 0 if there is none."""
        return 0 if self._listening is None else int(self._listening.getsockname()[1])

    def relay_of(self, protocol: asyncio.BaseProtocol) -> SiteId | None:
        """The relay of an adopted connection."""
        return self._relays.get(protocol)

    def close_relayed(self, connections: Iterable["RequestHandler"]) -> None:
        """Abort those of a server's connections that have a relay."""
        for connection in connections:
            if connection in self._relays and connection.transport is not None:
                connection.transport.abort()

    def adopt(self, connection: socket.socket, relay: SiteId | None = None, *, is_member: bool = True) -> None:
        """Serve a connection that was not accepted here, such as one that this site has made for a caller."""
        host = ""
        with contextlib.suppress(OSError):  # then the handshake fails
            if connection.family != socket.AF_UNIX:
                host = connection.getpeername()[0].removeprefix("::ffff:")
        if self._is_closed:
            connection.close()
        else:
            self._queue(_Pending(connection, host and _network(host), relay), is_member=is_member)

    def open(self, host: str, port: int, listening: socket.socket | None = None, *, is_paused: bool = False) -> None:
        """Start to listen.

        ``listening``: the socket, if it is open already. With it, or if ``is_paused``, connections wait for ``start``.

        Raises:
            OSError: the address cannot be bound.
        """
        self._listening = listening or self._bind(host, port)
        self._listening.setblocking(False)
        if listening is None and not is_paused:
            self.start()

    def start(self) -> None:
        """Accept connections."""
        assert self._listening is not None, "open"
        asyncio.get_running_loop().add_reader(self._listening.fileno(), self._accept)

    def _bind(self, host: str, port: int) -> socket.socket:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listening = socket.socket(family, socket.SOCK_STREAM)
        try:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                is_one_family = host != "::"  # the wildcard also accepts IPv4
                listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, is_one_family)
            if not self._is_for_all:
                set_link_options(listening)
            listening.bind((host, port))
            listening.listen(BACKLOG)
        except OSError:
            listening.close()
            raise
        return listening

    def leave_connections(self) -> None:
        """Accept no more connections; those that are accepted still get their handshake."""
        if self._listening is not None:
            asyncio.get_running_loop().remove_reader(self._listening.fileno())
            self._listening.close()
            self._listening = None

    async def close(self) -> None:
        """Stop listening, and close connections without a finished handshake."""
        self._is_closed = True
        self.leave_connections()
        if self._retry is not None:
            self._retry.cancel()
        for group in (self._members, self._strangers):
            for pending in list(group.waiting):
                self._drop(group, pending)
            for task in list(group.handshakes):
                task.cancel()
            await asyncio.gather(*group.handshakes, return_exceptions=True)
        for transport in list(self._anonymous):
            self._forget(transport)
            if not transport.is_closing():  # CPython 3.11.2 fails on a closed TLS transport
                transport.abort()

    # --- accepting -------------------------------------------------------------------------------
    def _accept(self) -> None:
        assert self._listening is not None, "readable only while open"
        for _ in range(ACCEPTS_PER_TURN):
            try:
                connection, address = self._listening.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                self._out_of_files(error)
                return
            connection.setblocking(False)
            if not self._is_for_all:
                record_link(connection)
                fit_to_link(connection)
            self._receive(connection, str(address[0]).removeprefix("::ffff:"))

    def _out_of_files(self, error: OSError) -> None:
        """Leave the connection in the kernel's queue, free a descriptor and try again soon."""
        assert self._listening is not None, "readable only while open"
        _log.warning("connections cannot be accepted: %s", error)
        if self._strangers.waiting:
            self._drop(self._strangers, next(iter(self._strangers.waiting)))
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._listening.fileno())
        loop.call_later(OUT_OF_FILES_PAUSE_S, self._resume)

    def _resume(self) -> None:
        if self._listening is not None:
            self.start()

    def _receive(self, connection: socket.socket, host: str) -> None:
        is_known = not self._is_rated and (self._is_for_all or host in self._known_addresses())
        self._queue(_Pending(connection, _network(host)), is_member=is_known)

    def _queue(self, pending: _Pending, *, is_member: bool) -> None:
        loop = asyncio.get_running_loop()
        group = self._members if is_member else self._strangers
        group.waiting[pending] = None
        timeout_s = self._limit_s(HANDSHAKE_TIMEOUT_S, pending)
        pending.timer = loop.call_later(timeout_s, self._drop, group, pending)
        loop.add_reader(pending.connection.fileno(), self._ready, group, pending)
        if len(group.waiting) > (self._waiting_max or WAITING_MAX):
            self._drop(group, _oldest_of_busiest(group))

    def _limit_s(self, lan_limit_s: float, pending: _Pending) -> float:
        round_trip_s = kernel_round_trip_s(pending.connection)
        return link_limit_s(lan_limit_s * self._slowdown.factor(), round_trip_s, DIRECT_ROUND_TRIPS)

    def _known_addresses(self) -> frozenset[str]:
        now = asyncio.get_running_loop().time()
        if now >= self._known_until:
            self._known = frozenset(self._member_addresses())
            self._known_until = now + ADDRESSES_CACHED_S
        return self._known

    def _ready(self, group: _ConnectionClass, pending: _Pending) -> None:
        """Queue a connection whose first bytes (or end) have arrived."""
        if self.divert is not None and not _has_whole_hello(pending):
            return
        asyncio.get_running_loop().remove_reader(pending.connection.fileno())
        pending.is_ready = True
        group.turns.setdefault(pending.network, deque()).append(pending)
        self._admit()

    def _drop(self, group: _ConnectionClass, pending: _Pending) -> None:
        self._take_out(group, pending)
        if pending.is_ready:
            queue = group.turns[pending.network]
            queue.remove(pending)
            if not queue:
                del group.turns[pending.network]
        pending.connection.close()
        self.turned_away += 1

    def _take_out(self, group: _ConnectionClass, pending: _Pending) -> None:
        del group.waiting[pending]
        if pending.timer is not None:
            pending.timer.cancel()
        if not pending.is_ready:
            asyncio.get_running_loop().remove_reader(pending.connection.fileno())

    # --- handshakes ------------------------------------------------------------------------------
    def _admit(self) -> None:
        """Start handshakes: first members', then strangers' within their limits."""
        if self._is_closed:
            return
        while self._members.turns and self._has_place(self._members):
            self._begin(self._members)
        while self._strangers.turns and self._has_place(self._strangers):
            loop = asyncio.get_running_loop()
            if not self._stranger_rate.take(loop.time()):
                if self._retry is None:
                    self._retry = loop.call_later(self._stranger_rate.wait_s, self._try_again)
                return
            self._begin(self._strangers)

    def _try_again(self) -> None:
        self._retry = None
        self._admit()

    def _has_place(self, group: _ConnectionClass) -> bool:
        """Whether one more handshake may start; a network with several is interrupted for one with fewer."""
        if len(group.handshakes) < group.handshakes_max:
            return True
        held = [handshake.network for handshake in group.handshakes.values()]
        next_network = next(iter(group.turns))
        busiest = max(held, key=held.count)
        if held.count(busiest) <= held.count(next_network) + 1:
            return False
        slowest = next(task for task, handshake in group.handshakes.items() if handshake.network == busiest)
        # Cancelling would close a transport that its peer may have closed just now, and asyncio then breaks it.
        with contextlib.suppress(OSError):
            group.handshakes.pop(slowest).connection.shutdown(socket.SHUT_RDWR)
        return True

    def _begin(self, group: _ConnectionClass) -> None:
        network, queue = next(iter(group.turns.items()))
        pending = queue.popleft()
        if queue:
            group.turns.move_to_end(network)
        else:
            del group.turns[network]
        self._take_out(group, pending)
        if pending.is_for_gateway and self.divert is not None:
            self.divert(pending.connection, pending.relay, is_member=group is self._members)
            return
        task = asyncio.get_running_loop().create_task(self._handshake(pending, group.timeout_s))
        group.handshakes[task] = pending

        def ended(task: asyncio.Task[None]) -> None:
            group.handshakes.pop(task, None)
            if not pending.is_handed_over:  # cancelled before it started
                pending.connection.close()
            if not task.cancelled() and (error := task.exception()) is not None:
                raise error  # a defect: handled by the loop's exception handler
            self._admit()

        task.add_done_callback(ended)

    async def _handshake(self, pending: _Pending, timeout_s: float) -> None:
        loop = asyncio.get_running_loop()
        pending.is_handed_over = True

        def factory() -> asyncio.Protocol:
            protocol = self._factory()
            if pending.relay is not None:
                self._relays[protocol] = pending.relay
            return protocol

        try:
            transport, _ = await loop.connect_accepted_socket(
                factory, pending.connection, ssl=self._context, ssl_handshake_timeout=self._limit_s(timeout_s, pending)
            )
        except OSError:  # TLS errors and time-outs are also OSErrors
            self.turned_away += 1
            return
        except asyncio.CancelledError:
            self.turned_away += 1
            raise
        if self._is_for_all or transport.get_extra_info("peercert"):
            return
        timer = loop.call_later(self._limit_s(STRANGER_S, pending), self._end, transport)
        self._anonymous[transport] = timer
        if len(self._anonymous) > STRANGERS_MAX:
            ended = next((anonymous for anonymous in self._anonymous if anonymous.is_closing()), None)
            self._end(next(iter(self._anonymous)) if ended is None else ended)

    def _end(self, transport: asyncio.Transport) -> None:
        self._forget(transport)
        if not transport.is_closing():
            transport.abort()
            self.turned_away += 1

    def _forget(self, transport: asyncio.Transport) -> None:
        self._anonymous.pop(transport).cancel()


def _has_whole_hello(pending: _Pending) -> bool:
    """Look at the first TLS record; if it is incomplete, have the kernel report the socket only when it is whole."""
    connection = pending.connection
    try:
        data = connection.recv(HELLO_BYTES_MAX, socket.MSG_PEEK)
        size = min(_RECORD_HEAD_BYTES + int.from_bytes(data[3:5]), HELLO_BYTES_MAX)
        # Reported with less than was awaited: the connection has ended, or is no TCP socket.
        is_waiting = data[:1] == bytes((_HANDSHAKE,)) and pending.awaited_bytes <= len(data) < size
        if is_waiting or pending.awaited_bytes:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size if is_waiting else 1)
    except BlockingIOError:
        return False
    except OSError:
        return True  # the handshake fails
    pending.awaited_bytes, pending.is_for_gateway = size, _DATA_MARK in data
    return not is_waiting


def _network(host: str) -> str:
    """Return the network to which a connection counts: an IPv4 address, or the /64 of an IPv6 address."""
    address = ipaddress.ip_address(host.partition("%")[0])
    if isinstance(address, ipaddress.IPv6Address):
        return str(ipaddress.IPv6Network((address, 64), strict=False))
    return host


def _oldest_of_busiest(group: _ConnectionClass) -> _Pending:
    busiest, _ = Counter(pending.network for pending in group.waiting).most_common(1)[0]
    return next(pending for pending in group.waiting if pending.network == busiest)
