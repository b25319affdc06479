"""Time limits that grow when the work inside them crosses a slow link.

Code that waits for other sites seldom knows which links will be used. So whatever calls a site reports the round trip
with ``note_round_trip``, and every ``link_timeout`` around that call grows as ``link_limit_s`` says. In the same way,
whatever reads a long answer calls ``note_bytes``, and every ``progress_timeout`` around it begins anew.
"""

import contextlib
import math
import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.cpu_starvation import patient_timeout
from agent.foundation.link_limits import CALL_ROUND_TRIPS, link_limit_s

_SMOOTHED_ROUND_TRIP: Final = struct.Struct("=68xI")
"""``tcpi_rtt`` of struct tcp_info (linux/tcp.h), microseconds."""
_LAST_DATA_RECEIVED: Final = struct.Struct("=52xI")
"""``tcpi_last_data_recv`` of the same, milliseconds."""
_BYTES_ACKNOWLEDGED: Final = struct.Struct("=120xQ")
"""``tcpi_bytes_acked`` of the same."""


@dataclass(slots=True)
class SlowestLink:
    """The slowest link that the work within one time limit has used so far."""

    round_trip_s: float = 0.0
    is_over: bool = False
    on_bytes: Callable[[int], None] | None = None
    """Set if the limit follows progress."""
    progressed_at: float = -math.inf


_ENCLOSING: Final = ContextVar[tuple[SlowestLink, ...]]("enclosing_link_timeouts", default=())


@contextlib.asynccontextmanager
async def link_timeout(
    lan_limit_s: float | None,
    round_trip_s: float = 0.0,
    round_trips: float = CALL_ROUND_TRIPS,
    *,
    grown_s_max: float = math.inf,
) -> AsyncIterator[SlowestLink]:
    """As ``patient_timeout``, plus so many round trips of the slowest link that is used inside, also by new tasks.

    ``round_trip_s``: that of a link which the caller knows to be used. ``grown_s_max``: links add no time beyond it.
    """
    slowest, began = SlowestLink(), monotonic_s()

    def extra_s() -> float:
        progress_s = max(slowest.progressed_at - began, 0.0)
        room_s = max(grown_s_max - (lan_limit_s or 0.0), 0.0)
        return min(link_limit_s(0.0, slowest.round_trip_s, round_trips), room_s) + progress_s

    # A task inherits the limits of its creator, and may outlive them.
    enclosing = tuple(link for link in _ENCLOSING.get() if not link.is_over)
    _ENCLOSING.set((*enclosing, slowest))
    note_round_trip(round_trip_s)
    try:
        async with patient_timeout(lan_limit_s, extra_s=extra_s):
            yield slowest
    finally:
        slowest.is_over = True


@contextlib.asynccontextmanager
async def progress_timeout(
    silence_s: float, round_trip_s: float = 0.0, on_bytes: Callable[[int], None] = lambda _: None
) -> AsyncIterator[None]:
    """As ``link_timeout``, but counted from the last ``note_bytes`` inside it, which also calls ``on_bytes``."""
    async with link_timeout(silence_s, round_trip_s) as slowest:
        slowest.on_bytes = on_bytes
        yield


def note_bytes(count: int) -> None:
    """Tell the time limits around the caller that bytes of an answer have come."""
    for link in _ENCLOSING.get():
        if link.on_bytes is not None and not link.is_over:
            link.progressed_at = monotonic_s()
            link.on_bytes(count)


def note_round_trip(round_trip_s: float) -> None:
    """Tell the time limits around the caller that it uses a link with this round trip."""
    for link in _ENCLOSING.get():
        link.round_trip_s = max(link.round_trip_s, round_trip_s)


def kernel_round_trip_s(connection: socket.socket | None) -> float:
    """Return the round trip that TCP has measured to the other end, which may be a relay or a proxy; 0 if unknown."""
    return _read_tcp_info(connection, _SMOOTHED_ROUND_TRIP) / 1e6


def kernel_silence_s(connection: socket.socket | None) -> float:
    """Return how long ago the kernel last received data on a TCP connection; 0 if unknown."""
    return _read_tcp_info(connection, _LAST_DATA_RECEIVED) / 1000


def kernel_acknowledged_bytes(connection: socket.socket) -> int:
    """Return how much the other end of a TCP connection has received; 0 if unknown."""
    return _read_tcp_info(connection, _BYTES_ACKNOWLEDGED)


def _read_tcp_info(connection: socket.socket | None, field: struct.Struct) -> int:
    if connection is None:
        return 0
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, field.size)
    except OSError:  # closed, or no TCP socket
        return 0
    return int(field.unpack(info)[0])
