"""Opens TCP connections to other sites: by name or address, in either IP version, directly or through a proxy."""

import asyncio
import contextlib
import errno
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol, TypeVar

from agent.drivers.network.http_proxy import Proxy
from agent.drivers.network.own_links import record_link
from agent.drivers.system.cpu_starvation import patient_timeout
from agent.drivers.system.link_timeouts import kernel_round_trip_s, note_round_trip
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, link_limit_s
from agent.logic.membership.member_addresses import ip_of
from agent.wire.membership_records import Address

KEEPALIVE_AFTER_S: Final = 3
"""Idle time in seconds after which TCP keepalive probes start."""
IDLE_KEEPALIVE_AFTER_S: Final = 15
"""Idle time before a keepalive probe while no call waits. Some routers forget a silent connection after 30 s."""
SILENT_MS_MAX: Final = 6_000
"""Time after which unacknowledged data closes the connection; gossip also declares a member dead after it."""
SEGMENT_BYTES: Final = 1216
"""Fits the smallest MTU of IPv6, 1,280 bytes. Some tunnels have it but do not report it, so larger packets
would be lost, and every handshake with them. No usual link gives exactly this size, so the traffic count recognizes
connections between sites by it."""
HEAD_START_S: Final = 0.25
"""Time until the next address is tried as well (RFC 8305, section 5)."""
RESOLVED_MAX: Final = 8
"""Addresses of one name that are tried."""


class Closable(Protocol):
    """A result that must be closed if it comes too late."""

    def close(self) -> None:
        """Close it."""


T = TypeVar("T", bound=Closable)
Attempt = tuple[Callable[[], Awaitable[T]], float]
"""A function that makes a connection, and the seconds after which the next attempt starts in parallel."""


class Connected(NamedTuple):
    """A TCP connection."""

    socket: socket.socket
    name: str = ""
    """The DNS name that led to it; firewalls that filter by name expect it in the TLS handshake."""
    address: Address | None = None
    """Where it leads; None through a proxy."""

    def close(self) -> None:
        """Close the socket."""
        self.socket.close()


def set_link_options(connection: socket.socket) -> None:
    """Set TCP options so that connections do not hang on a link that loses all or large packets.

    A broken connection ends within seconds instead of a quarter of an hour. A busy or stopped process is not
    affected, because its kernel answers. Connections accepted by a listening socket inherit the options.
    The connection also counts as this site's traffic from now on.
    """
    record_link(connection)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, KEEPALIVE_AFTER_S),
        (socket.TCP_KEEPINTVL, 1),
        (socket.TCP_KEEPCNT, 3),
        (socket.TCP_USER_TIMEOUT, SILENT_MS_MAX),
        (socket.TCP_MAXSEG, SEGMENT_BYTES),
        (socket.TCP_NODELAY, 1),
    ):
        connection.setsockopt(socket.IPPROTO_TCP, option, value)


def fit_to_link(connection: socket.socket) -> None:
    """Give TCP the time to repeat lost packets on a new connection over a slow link."""
    silent_s = link_limit_s(SILENT_MS_MAX / 1000, kernel_round_trip_s(connection), DIRECT_ROUND_TRIPS)
    with contextlib.suppress(OSError):  # closed, or no TCP socket
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(1000 * silent_s))


def link_socket(found: tuple[int, int, int, str, object]) -> socket.socket:
    """Return a socket with the link options, for a result of ``getaddrinfo``; a ``socket_factory`` of aiohttp."""
    made = socket.socket(*found[:3])
    set_link_options(made)
    return made


def connect_blocking(address: tuple[str, int], timeout_s: float) -> socket.socket:
    """As ``socket.create_connection``, with the link options: the segment size must be set before connecting."""
    failure = OSError(f"{address[0]} has no address")
    for found in socket.getaddrinfo(*address, type=socket.SOCK_STREAM):
        try:
            with contextlib.ExitStack() as on_failure:
                made = on_failure.enter_context(link_socket(found))
                made.settimeout(timeout_s)
                # The user may have chosen a long time-out for a bad line; the kernel must not give up sooner.
                made.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
                made.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)
                made.connect(found[4])
                on_failure.pop_all()
                return made
        except OSError as error:
            failure = error
    raise failure


def set_keepalive(transport: asyncio.BaseTransport | None, after_s: int | None) -> None:
    """Change after how many idle seconds a connection is probed; None: never.

    Probes from both ends every three seconds cost a third as much as all gossip of an idle site.
    """
    connection = None if transport is None else transport.get_extra_info("socket")
    if connection is None:
        return
    with contextlib.suppress(OSError):  # closed, or no TCP socket
        if after_s is None:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)
        else:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, after_s)


async def first_success(attempts: Sequence[Attempt[T]]) -> T:
    """Return the result of the first attempt that succeeds; each starts when the previous one fails or is late.

    Raises:
        OSError: all have failed; the error of the first one.
    """
    if len(attempts) == 1:
        return await attempts[0][0]()
    tasks: list[asyncio.Future[T]] = []
    won: asyncio.Future[T] | None = None
    try:
        for number, (start, head_start_s) in enumerate(attempts, 1):
            tasks.append(asyncio.ensure_future(start()))
            is_last = number == len(attempts)
            while running := [pending for pending in tasks if not pending.done()]:
                with contextlib.suppress(TimeoutError):
                    async with patient_timeout(None if is_last else head_start_s):
                        await asyncio.wait(running, return_when="FIRST_COMPLETED")
                for task in [pending for pending in running if pending.done()]:
                    if not isinstance(task.exception(), OSError):
                        won = task
                        return task.result()
                if not is_last:
                    break
        return tasks[0].result()
    finally:
        for task in tasks:
            if task is not won:
                task.cancel()
                task.add_done_callback(_close_result)


def _close_result(task: "asyncio.Future[T]") -> None:
    if not task.cancelled() and task.exception() is None:
        task.result().close()


async def connect(
    addresses: Sequence[Address],
    proxy: Proxy | None = None,
    is_forbidden: Callable[[str], bool] = lambda _: False,
    *,
    shares_port: bool = False,
) -> Connected:
    """Connect to the first of the addresses that answers; names are resolved now.

    Args:
        addresses: at least one.
        proxy: used for the addresses that it is meant for.
        is_forbidden: tells the IP addresses to which no connection may be made.
        shares_port: another socket may be bound to the same local port afterwards.

    Raises:
        OSError: none answers.
    """

    async def attempt(address: Address) -> Connected:
        name = "" if ip_of(address.host) else address.host
        if proxy is None or not proxy.is_for(address.host):
            made = await _by_name(address, is_forbidden, shares_port=shares_port)
            return made._replace(name=name)
        _require_allowed(address.host, is_forbidden)
        made = await _by_name(Address(proxy.host, proxy.port), lambda _: False, shares_port=False)
        try:
            await proxy.tunnel(made.socket, address.host, address.port)
        except BaseException:
            made.close()
            raise
        return Connected(made.socket, name)

    return await first_success([(partial(attempt, address), HEAD_START_S) for address in addresses])


async def _by_name(address: Address, is_forbidden: Callable[[str], bool], *, shares_port: bool) -> Connected:
    hosts = [address.host]
    if ip_of(address.host) is None:
        try:
            found = await asyncio.get_running_loop().getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
        except ValueError as error:  # a record may hold any text
            raise socket.gaierror(socket.EAI_NONAME, f"not a host name: {error}") from None
        hosts = list(dict.fromkeys(str(info[4][0]) for info in found))[:RESOLVED_MAX]

    async def attempt(host: str) -> Connected:
        _require_allowed(host, is_forbidden)
        return await connect_to(Address(host, address.port), 0 if shares_port else None)

    return await first_success([(partial(attempt, host), HEAD_START_S) for host in hosts])


def _require_allowed(host: str, is_forbidden: Callable[[str], bool]) -> None:
    if is_forbidden(host):
        raise OSError(errno.EPERM, f"{host} is a local address, to which no site connects for another")


async def connect_to(address: Address, shared_port: int | None = None) -> Connected:
    """Connect to an IP address; with ``shared_port`` from that local port (0: any), which others may use too."""
    made = socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET)
    try:
        made.setblocking(False)
        set_link_options(made)
        if shared_port is not None:
            made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            made.bind(("", shared_port))
        await asyncio.get_running_loop().sock_connect(made, (address.host, address.port))
    except BaseException:
        made.close()
        raise
    fit_to_link(made)
    note_round_trip(kernel_round_trip_s(made))
    return Connected(made, address=address)
