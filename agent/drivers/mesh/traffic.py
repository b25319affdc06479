"""Counts the bytes that this site exchanges with others, because some links are paid by volume.

The kernel reports each TCP connection that ends and, when asked, all open ones with what they have carried (inet_diag,
include/uapi/linux/inet_diag.h, tcp.h). So one process counts for all processes of the site, without touching their
connections. Gossip is counted where it is sent.
"""

import contextlib
import ctypes
import os
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

WEB_PORTS: Final = frozenset({80, 443, 8080, 8443})
NETLINK_SOCK_DIAG: Final = 4
ENDED_GROUPS: Final = 0b101
"""The bits of SKNLGRP_INET_TCP_DESTROY and SKNLGRP_INET6_TCP_DESTROY."""
_SOCK_DIAG_BY_FAMILY, _DUMP, _DONE, _INFO = 20, 0x301, 3, 2
_HEADER, _SOCKET_BYTES, _ATTRIBUTE = struct.Struct("=IHHII"), 72, struct.Struct("=HH")
_ESTABLISHED = 1 << 1
_ACKED_AT: Final = 120
_COUNTS = struct.Struct("=QQII")
"""Fields of struct tcp_info: bytes acknowledged and received, segments sent and received."""
TCP_HEADER_BYTES, UDP_HEADER_BYTES = 52, 28
"""Sizes with IPv4 and TCP's usual timestamps."""
BUFFER_BYTES: Final = 1 << 20
"""Room for some hundred connections that end between two readings; what does not fit is not counted."""
_COOKIE_AT, _USER_AT = _HEADER.size + 44, _HEADER.size + 64
REMEMBERED_MAX: Final = 16_384
"""Connections and addresses whose user is remembered; the kernel's report of an end may get lost."""
SO_ATTACH_FILTER: Final = 26
_LOAD, _IF_EQUAL, _RETURN = 0x28, 0x15, 0x06
"""Instructions of a socket filter (linux/filter.h): load two bytes, jump if they are a number, end."""


class TrafficBytes(NamedTuple):
    """Bytes, with the headers of all packets."""

    sent: int
    received: int


NOTHING = TrafficBytes(0, 0)


def _total(parts: Iterable[TrafficBytes]) -> TrafficBytes:
    sent, received = zip(*parts, strict=True)
    return TrafficBytes(sum(sent), sum(received))


class MeshTraffic:
    """Traffic with other sites since the start."""

    def __init__(
        self, ports: frozenset[int], gossip: Callable[[], TrafficBytes], shared: frozenset[int] = frozenset()
    ) -> None:
        """Connections from or to one of ``ports`` count; ``gossip`` returns what was sent and received by UDP.

        ``shared``: ports that other programs call too, such as 443 or a proxy's. Only this user's calls to them count.
        """
        self._ports, self._gossip, self._shared = ports, gossip, shared
        self._is_own: dict[bytes, bool] = {}
        """By the cookie of a connection to a shared port, and by its remote address."""
        self._ended = self._latest = NOTHING
        self._events: socket.socket | None = None
        with contextlib.suppress(OSError):  # a kernel without inet_diag: only gossip is counted
            self._events = _diagnostics(ENDED_GROUPS)
            self._events.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
            _attach_filter(self._events, ports | shared)

    def read(self) -> TrafficBytes:
        """Return the totals so far; takes a fraction of a millisecond."""
        if self._events is None:
            return self._gossip()
        # Reading ends when no message is left. After ENOBUFS some were lost, and the rest is read next time.
        with contextlib.suppress(OSError):
            while True:
                self._ended = _total([self._ended, *self._counted(_receive(self._events), is_open=False)])
        with contextlib.suppress(OSError):  # no descriptor is left
            found = _total([self._ended, self._gossip(), *self._counted(self._open(), is_open=True)])
            # The kernel reports a closed connection a moment late, so never let the totals fall.
            self._latest = TrafficBytes(*map(max, found, self._latest))
        return self._latest

    async def close(self) -> None:
        """Stop counting."""
        if self._events is not None:
            self._events.close()

    def _open(self) -> Iterator[bytes]:
        """Messages about all open connections."""
        with _diagnostics(0) as asked:
            asked.setblocking(True)
            asked.settimeout(1.0)
            for family in (socket.AF_INET, socket.AF_INET6):
                request = struct.pack("=BBBxI48x", family, socket.IPPROTO_TCP, 1 << (_INFO - 1), _ESTABLISHED)
                size = _HEADER.size + len(request)
                asked.send(_HEADER.pack(size, _SOCK_DIAG_BY_FAMILY, _DUMP, 0, 0) + request)
                is_done = False
                while not is_done:
                    for message in _receive(asked):
                        is_done = _HEADER.unpack_from(message)[1] != _SOCK_DIAG_BY_FAMILY
                        if not is_done:
                            yield message

    def _is_own_call(self, message: bytes, address: bytes, *, is_open: bool) -> bool:
        """The kernel names the user only of an open connection, so a short one is judged by its address."""
        cookie = message[_COOKIE_AT : _COOKIE_AT + 8]
        if not is_open:
            return self._is_own.pop(cookie, address in self._is_own)
        if len(self._is_own) >= REMEMBERED_MAX:
            self._is_own.clear()
        self._is_own[cookie] = struct.unpack_from("=I", message, _USER_AT)[0] == os.geteuid()
        if self._is_own[cookie]:
            self._is_own[address] = True
        return self._is_own[cookie]

    def _counted(self, messages: Iterator[bytes], *, is_open: bool) -> Iterator[TrafficBytes]:
        for message in messages:
            ports = struct.unpack_from("!HH", message, _HEADER.size + 4)
            here, there = message[_HEADER.size + 8 :][:16], message[_HEADER.size + 24 :][:16]
            if ports[1] in self._shared:
                is_between_sites = self._is_own_call(message, there, is_open=is_open)
            else:
                is_between_sites = not self._ports.isdisjoint(ports)
            if here == there or not is_between_sites:
                continue
            info = _attribute(message, _INFO)
            if len(info) < _ACKED_AT + _COUNTS.size:
                continue
            acked, received, packets_out, packets_in = _COUNTS.unpack_from(info, _ACKED_AT)
            yield TrafficBytes(acked + packets_out * TCP_HEADER_BYTES, received + packets_in * TCP_HEADER_BYTES)


def _diagnostics(groups: int) -> socket.socket:
    found = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG)
    try:
        found.bind((0, groups))
        found.setblocking(False)
    except BaseException:
        found.close()
        raise
    return found


def _attach_filter(events: socket.socket, ports: frozenset[int]) -> None:
    """Have the kernel drop messages about other ports: connections of applications would fill the buffer."""
    count = 2 * (1 + len(ports)) + 2
    code = list[bytes]()

    def add(operation: int, number: int) -> None:
        to_last = count - 2 - len(code) if operation == _IF_EQUAL else 0
        code.append(struct.pack("=HBBI", operation, to_last, 0, number))

    for at in (_HEADER.size + 4, _HEADER.size + 6):  # the port here, and the other one
        add(_LOAD, at)
        for port in ports:
            add(_IF_EQUAL, port)
    add(_RETURN, 0)
    add(_RETURN, 0xFFFF_FFFF)  # the whole message
    program = ctypes.create_string_buffer(b"".join(code))
    given = struct.pack("HP", count, ctypes.addressof(program))
    events.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, given)


def _receive(source: socket.socket) -> Iterator[bytes]:
    """The messages of one datagram."""
    data = source.recv(1 << 16)
    while len(data) >= _HEADER.size:
        size = _HEADER.unpack_from(data)[0]
        if size < _HEADER.size:
            return
        yield data[:size]
        data = data[(size + 3) & ~3 :]


def _attribute(message: bytes, kind: int) -> bytes:
    at = _HEADER.size + _SOCKET_BYTES
    while at + _ATTRIBUTE.size <= len(message):
        size, found = _ATTRIBUTE.unpack_from(message, at)
        if found == kind:
            return message[at + _ATTRIBUTE.size : at + size]
        if size < _ATTRIBUTE.size:
            break
        at += (size + 3) & ~3
    return b""
