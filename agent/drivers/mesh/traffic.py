"""Counts the bytes that this site exchanges with others, because some links are paid by volume.

The kernel reports each TCP connection that ends and, when asked, all open ones with what they have carried (inet_diag,
include/uapi/linux/inet_diag.h, tcp.h). So one process counts for all processes of the site, without touching their
connections. Gossip is counted where it is sent.

Ports do not tell which connections lead to other sites: all programs share 443 and a proxy's port, and hole punching
uses any port. But only those connections have the segment size ``SEGMENT_BYTES``, which the kernel reports too.
Another site on this machine has it as well, so a connection counts only if one of this site's processes has it open, or
has recorded it (``own_links``).
"""

import contextlib
import ctypes
import os
import socket
import struct
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from agent.drivers.network import own_links
from agent.drivers.network.tcp_connect import SEGMENT_BYTES

NETLINK_SOCK_DIAG: Final = 4
ENDED_GROUPS: Final = 0b101
"""The bits of SKNLGRP_INET_TCP_DESTROY and SKNLGRP_INET6_TCP_DESTROY."""
_SOCK_DIAG_BY_FAMILY, _DUMP, _DONE, _INFO = 20, 0x301, 3, 2
_HEADER, _SOCKET_BYTES, _ATTRIBUTE = struct.Struct("=IHHII"), 72, struct.Struct("=HH")
_ESTABLISHED = 1 << 1
_SEGMENT_AT: Final = 84
_TCP_INFO = struct.Struct("=5xB78xI40xQII56xQ")
"""Fields of struct tcp_info: options, advmss, bytes_received, segs_out, segs_in, bytes_sent (with repetitions)."""
_HAS_TIMESTAMPS, _TIMESTAMPS_BYTES = 1, 12
_IPV4_BYTES, _IPV6_BYTES, _TCP_BYTES, _UDP_BYTES = 20, 40, 20, 8
_IPV4_MAPPED = bytes(10) + b"\xff\xff"
BUFFER_BYTES: Final = 1 << 20
"""Room for some hundred connections that end between two readings; what does not fit is not counted."""
_COOKIE_AT, _INODE_AT = _HEADER.size + 44, _HEADER.size + 68
REMEMBERED_MAX: Final = 16_384
"""Connections whose owner is remembered; the kernel's report of an end may get lost."""
SO_ATTACH_FILTER: Final = 26
_SET_A, _SET_X, _LOAD, _A_TO_X, _LOAD_BYTE_AFTER_X, _IF_GREATER, _RETURN = 0x00, 0x01, 0x20, 0x07, 0x50, 0x25, 0x06
"""Instructions of a socket filter, whose registers are A and X (linux/filter.h)."""
_FIND_ATTRIBUTE = 0xFFFF_F00C
"""SKF_AD_NLATTR: loading it gives the position of the attribute X, searched from position A."""


class TrafficBytes(NamedTuple):
    """Bytes of whole IP packets, as carriers bill them."""

    sent: int
    received: int


NOTHING = TrafficBytes(0, 0)


def udp_packet_bytes(payload: bytes, host: str) -> int:
    """Return the size of the IP packet that carries a datagram to or from this address."""
    return len(payload) + _UDP_BYTES + (_IPV4_BYTES if "." in host else _IPV6_BYTES)


def _total(parts: Iterable[TrafficBytes]) -> TrafficBytes:
    sent, received = zip(*parts, strict=True)
    return TrafficBytes(sum(sent), sum(received))


class _OwnSockets(NamedTuple):
    """The sockets of this site's processes."""

    descriptors: set[str]
    """What their descriptors lead to, such as ``socket:[7]``."""
    cookies: set[bytes]
    """Of their latest connections to sites, including those that have ended."""


class MeshTraffic:
    """Traffic with other sites since the start."""

    def __init__(
        self, gossip: Callable[[], TrafficBytes], gateway_pid: Callable[[], int | None] = lambda: None
    ) -> None:
        """``gossip`` returns what was sent and received by UDP. Only this process and the gateway talk to sites."""
        self._gossip, self._gateway_pid = gossip, gateway_pid
        self._is_own: dict[bytes, bool] = {}
        """By the cookie of an open connection."""
        self._ended = self._latest = NOTHING
        self._events: socket.socket | None = None
        with contextlib.suppress(OSError):  # a kernel without inet_diag: only gossip is counted
            self._events = _diagnostics(ENDED_GROUPS)
            self._events.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
            _attach_filter(self._events)

    def read(self) -> TrafficBytes:
        """Return the totals so far."""
        if self._events is None:
            return self._gossip()
        # Reading ends when no message is left. After ENOBUFS some were lost, and the rest is read next time.
        with contextlib.suppress(OSError):
            while True:
                self._ended = _total([self._ended, *self._count_bytes(_receive(self._events), is_open=False)])
        with contextlib.suppress(OSError):  # no descriptor is left
            found = _total([self._ended, self._gossip(), *self._count_bytes(self._open(), is_open=True)])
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

    def _find_own_sockets(self) -> _OwnSockets | None:
        """Return None if they are hidden."""
        own = _OwnSockets(set(), set())
        try:
            for pid in filter(None, (os.getpid(), self._gateway_pid())):
                for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                    with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                        target = os.readlink(descriptor)  # noqa: PTH115 - not a path
                        own.descriptors.add(target)
                        if target == own_links.DESCRIPTOR_TARGET:
                            own.cookies.update(own_links.read_cookies(descriptor))
        except OSError:
            return None
        return own

    def _count_bytes(self, messages: Iterator[bytes], *, is_open: bool) -> Iterator[TrafficBytes]:
        own_sockets = cache(self._find_own_sockets)
        for message in list(messages):  # all of them first, so that none is newer than the descriptors
            here, there = message[_HEADER.size + 8 :][:16], message[_HEADER.size + 24 :][:16]
            if here == there or len(info := _attribute(message, _INFO)) < _TCP_INFO.size:
                continue
            options, segment_bytes, received, packets_out, packets_in, sent = _TCP_INFO.unpack_from(info)
            option_bytes = _TIMESTAMPS_BYTES if options & _HAS_TIMESTAMPS else 0
            if segment_bytes + option_bytes > SEGMENT_BYTES:  # a narrow link may make ours smaller
                continue
            # Only an open connection has an owner, which may be another site on this machine.
            cookie, (inode,) = message[_COOKIE_AT : _COOKIE_AT + 8], struct.unpack_from("=I", message, _INODE_AT)
            if is_open and inode and not self._is_own.get(cookie) and (own := own_sockets()) is not None:
                if len(self._is_own) >= REMEMBERED_MAX:
                    self._is_own.clear()
                self._is_own[cookie] = f"socket:[{inode}]" in own.descriptors
            if (is_own := self._is_own.get(cookie)) is None:  # it was never seen with an owner
                own = own_sockets()
                is_own = segment_bytes + option_bytes == SEGMENT_BYTES if own is None else cookie in own.cookies
            if is_own:
                is_ipv6 = message[_HEADER.size] == socket.AF_INET6 and not there.startswith(_IPV4_MAPPED)
                headers = (_IPV6_BYTES if is_ipv6 else _IPV4_BYTES) + _TCP_BYTES + option_bytes
                yield TrafficBytes(sent + packets_out * headers, received + packets_in * headers)
            if not is_open:
                self._is_own.pop(cookie, None)


def _diagnostics(groups: int) -> socket.socket:
    found = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG)
    try:
        found.bind((0, groups))
        found.setblocking(False)
    except BaseException:
        found.close()
        raise
    return found


def _attach_filter(events: socket.socket) -> None:
    """Have the kernel drop messages about larger segments: connections of applications would fill the buffer."""
    high_byte_at = _ATTRIBUTE.size + _SEGMENT_AT + (1 if sys.byteorder == "little" else 2)
    code = [  # operation, instructions to skip if true and if false, number
        (_SET_A, 0, 0, _HEADER.size + _SOCKET_BYTES),
        (_SET_X, 0, 0, _INFO),
        (_LOAD, 0, 0, _FIND_ATTRIBUTE),
        (_A_TO_X, 0, 0, 0),
        (_LOAD_BYTE_AFTER_X, 0, 0, high_byte_at),
        (_IF_GREATER, 0, 1, SEGMENT_BYTES >> 8),
        (_RETURN, 0, 0, 0),
        (_RETURN, 0, 0, 0xFFFF_FFFF),  # the whole message
    ]
    program = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *instruction) for instruction in code))
    given = struct.pack("HP", len(code), ctypes.addressof(program))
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
