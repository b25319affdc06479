"""Sends and receives encrypted gossip packets, by UDP and on home connections, and forwards those of guests.

Invalid datagrams are counted and dropped, never answered. To keep a flood from blocking the loop, a limited
number is read in each turn (asyncio's own transport reads one per turn, which is slow), junk is recognized by
its first bytes, and each member may send at most ``_PACKETS_PER_S``.

An ICMP "port unreachable" shows that a process has ended while its host is up. For an unconnected socket Linux
reports it only with ``IP_RECVERR``, through the socket's error queue (ip(7)).
"""

import asyncio
import contextlib
import errno
import fcntl
import ipaddress
import logging
import socket
import struct
import sys
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Protocol

from agent.drivers.mesh.traffic import udp_packet_bytes
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import AtollError, ConfigError, Malformed
from agent.foundation.ids import SiteId, short
from agent.foundation.token_bucket import SenderBuckets
from agent.logic.identity.gossip_encryption import FORWARD_BYTES, FORWARDED, FORWARDS_MAX, SHORT_ID_BYTES, Forwarded
from agent.logic.membership.gossip_paths import GossipPaths, Hop
from agent.logic.membership.member_addresses import ip_of
from agent.wire.gossip import GOSSIP, GossipMessage
from agent.wire.limits import PACKET_BYTES_MAX
from agent.wire.membership_records import Address, Endpoint

_IP_RECVERR, _IPV6_RECVERR = 11, 25
_SIOCGSTAMPNS = 0x8907
_TIMESPEC = struct.Struct("ll")
_WAITED_S_MAX = 60.0
"""A packet that seems to have waited longer shows that the clock was set."""
_ERRNO_BYTES = 4
_V4, _V6 = 4, 6
_BROADCAST = ipaddress.IPv4Address("255.255.255.255")
_ADDRESSES_MAX = 4096
"""Addresses remembered to find the site of a refused port; the oldest are dropped."""
_SITES_PER_ADDRESS = 4
"""Members remembered for one address. A refused port counts as evidence against each of them."""
_ERRORS_PER_TURN = 64
"""Queued errors read in one turn of the loop."""
_DATAGRAMS_PER_TURN = 32
"""Datagrams read in one turn of the loop: 0.3 ms for junk, 5 ms for valid ones."""
BEHIND_S = 0.5
"""If the socket has not been empty for this long, answers wait in it for about as long, or are dropped."""
_PACKETS_PER_S, _PACKETS_AT_ONCE = 200.0, 400.0
"""Limit of packets from one member: ten times what the busiest pair sends. Verifying the signatures of one
takes up to 1 ms. Only decrypted packets count, so a member's limit cannot be used up by others."""
_BUCKETS_MAX = 1024
"""Members with a packet counter; the least recently active is dropped."""
RECEIVE_BUFFER_BYTES = 1 << 20
"""About 900 full packets: a burst in a large cluster while the loop is busy for 50 ms."""

_log = logging.getLogger("atoll.gossip")


class Seal(Protocol):
    """The part of ``agent.logic.identity.gossip_encryption.Sealer`` that is used here."""

    def seal(self, target: SiteId, body: bytes) -> bytes:
        """Encrypt a packet for ``target``."""
        ...

    def open(self, packet: bytes) -> tuple[SiteId, bytes]:
        """Decrypt a packet into sender and body; ``Malformed`` if it is invalid."""
        ...

    def wrap(self, next_site: SiteId, target: SiteId, count: int, packet: bytes) -> bytes:
        """Have ``next_site`` forward a packet."""
        ...

    def unwrap(self, data: bytes) -> Forwarded:
        """The inverse of ``wrap``; ``Malformed`` if it is invalid."""
        ...


class GossipSocket:
    """UDP at one address or all addresses of this host, with one socket for each IP version."""

    def __init__(
        self,
        seal: Seal,
        paths: GossipPaths,
        heard: Callable[[SiteId, GossipMessage, float], None],
        send_failed: Callable[[SiteId], None],
        port_refused: Callable[[SiteId], None],
    ) -> None:
        """The callbacks run in the loop's thread. ``heard`` also gets the seconds that a packet waited to be read."""
        self._seal, self._paths, self._heard = seal, paths, heard
        self.to_link: Callable[[SiteId, bytes], None] = lambda *_: None
        """Sends a packet on the connection with a home or a guest."""
        self.on_behind: Callable[[float], None] = lambda _: None
        """Called with the seconds for which datagrams have come faster than they were read."""
        self._behind_since: dict[socket.socket, float] = {}
        self._forward_buckets = SenderBuckets(_PACKETS_AT_ONCE, _PACKETS_PER_S, _BUCKETS_MAX)
        self._send_failed, self._port_refused = send_failed, port_refused
        self._targets: OrderedDict[tuple[str, int], list[SiteId]] = OrderedDict()
        self._buckets = SenderBuckets(_PACKETS_AT_ONCE, _PACKETS_PER_S, _BUCKETS_MAX)
        self._sockets: dict[int, socket.socket] = {}
        """By IP version. With one dual-stack socket the error queue would report mapped addresses."""
        self.dropped = 0
        """Invalid datagrams."""
        self.limited = 0
        """Packets dropped because a member sent too many."""
        self.sent = self.received = 0
        self.sent_bytes = self.received_bytes = 0

    async def open(self, hosts: str | Sequence[str], port: int, *, is_paused: bool = False) -> None:
        """Bind to one address, or to one of each IP version, and start receiving.

        ``is_paused``: packets wait in the kernel until ``resume``.

        Raises:
            ConfigError: an address cannot be bound; then none is.
        """
        try:
            for host in (hosts,) if isinstance(hosts, str) else hosts:
                self._bind(host, port)
        except ConfigError:
            self.close()
            raise
        if not is_paused:
            self.resume()

    def resume(self) -> None:
        """Receive packets, beginning with those that have waited."""
        for bound in self._sockets.values():
            asyncio.get_running_loop().add_reader(bound.fileno(), self._readable, bound)

    def _bind(self, host: str, port: int) -> None:
        is_v6 = ":" in host
        family = socket.AF_INET6 if is_v6 else socket.AF_INET
        bound = socket.socket(family, socket.SOCK_DGRAM)
        try:
            bound.setblocking(False)
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
            if is_v6:
                bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                bound.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVERR, 1)
            else:
                bound.setsockopt(socket.IPPROTO_IP, _IP_RECVERR, 1)
            bound.bind((host, port))
        except OSError as error:
            bound.close()
            raise ConfigError(
                f"cannot listen for gossip at {host} UDP port {port}",
                why=error.strerror or str(error),
                mend="stop what holds the port (ss -lunp), or choose another [listen] mesh_port",
            ) from None
        version = _V6 if is_v6 else _V4
        assert version not in self._sockets, "one address of each family"
        _waited_s(bound)  # the kernel notes arrivals only after the first question
        self._sockets[version] = bound
        self._paths.versions = frozenset(self._sockets)

    def _readable(self, bound: socket.socket) -> None:
        """Read datagrams, but at most ``_DATAGRAMS_PER_TURN``."""
        receive, since = bound.recvfrom, self._behind_since.pop(bound, None)
        for number in range(_DATAGRAMS_PER_TURN):
            try:
                data, source = receive(FORWARD_BYTES + PACKET_BYTES_MAX + 1)  # one more, to detect longer ones
            except BlockingIOError:
                if number == 0:  # the error queue has woken us
                    self._drain_errors(bound)
                return
            except OSError:  # reports an error of an earlier packet
                self._drain_errors(bound)
                continue
            self.received_bytes += udp_packet_bytes(data, source[0])
            self._take(data, Address(*source[:2]), lambda: _waited_s(bound))
            if not self._sockets:  # closed by a callback
                return
        self._fell_behind(bound, since)

    def _fell_behind(self, bound: socket.socket, since: float | None) -> None:
        now = monotonic_s()
        if since is not None and now - since >= BEHIND_S:
            self.on_behind(now - since)
            return
        with contextlib.suppress(OSError):  # also if the last one was just read
            bound.recv(1, socket.MSG_PEEK)
            self._behind_since[bound] = now if since is None else since

    def take_from_link(self, site: SiteId, data: bytes, waited_s: float) -> None:
        """Take a packet that has come on the connection with a home or a guest, ``waited_s`` ago."""
        self._take(data, site, lambda: waited_s)

    def _take(self, data: bytes, source: Address | SiteId, read_waited_s: Callable[[], float]) -> None:
        """Decrypt, decode and deliver a packet, or forward it; drop invalid ones."""
        self.received += 1
        now, by = monotonic_s(), None
        try:
            if data and data[0] >= FORWARDED:
                forwarded = self._seal.unwrap(data)
                if forwarded.target != self._paths.me:
                    self._forward(forwarded, now)
                    return
                data, by = forwarded.packet, forwarded.by
            sender, body = self._seal.open(data)
            if not self._buckets.take(sender, now):
                self.limited += 1
                return
            message = GOSSIP.unpack(body, PACKET_BYTES_MAX)
        except Malformed:
            self.dropped += 1
            return
        hop = Hop(by or sender, source) if isinstance(source, Address) else Hop(source, None)
        self._paths.heard(sender, hop, message, now)
        self._heard(sender, message, read_waited_s())

    def _forward(self, forwarded: Forwarded, now: float) -> None:
        hop = self._paths.forward_to(forwarded.by, forwarded.target, now)
        origin = forwarded.packet[1 : 1 + SHORT_ID_BYTES]
        if hop is None or forwarded.count >= FORWARDS_MAX:
            self.dropped += 1
        elif not self._forward_buckets.take((forwarded.by, origin), now):
            self.limited += 1
        else:
            self._send_to(hop, forwarded.target, forwarded.packet, forwarded.count + 1)

    def send(self, target: SiteId, endpoint: Endpoint, message: GossipMessage) -> None:
        """Encrypt and send a message; a local failure is reported by ``send_failed``."""
        body = GOSSIP.pack(message)
        for hop in self._paths.hops(target, endpoint, message, monotonic_s()):
            try:
                packet = self._seal.seal(target, body)  # anew, or the second one would be a replay
            except AtollError as error:
                _log.debug("no packet for %s: %s", short(target), error)
                return
            assert len(packet) <= PACKET_BYTES_MAX
            self._send_to(hop, target, packet, 1)

    def _send_to(self, hop: Hop, target: SiteId, packet: bytes, count: int) -> None:
        """``count``: the sites that have had the packet, including this one."""
        is_direct = hop.site == target and count == 1
        try:
            data = packet if is_direct else self._seal.wrap(hop.site, target, count, packet)
        except AtollError as error:
            _log.debug("no packet for %s: %s", short(hop.site), error)
            return
        if hop.address is None:
            self.sent += 1
            self.to_link(hop.site, data)
            return
        address = ip_of(hop.address.host)
        bound = None if address is None else self._sockets.get(address.version)
        if address is None or bound is None or not _is_usable(address):
            # An unusable address in a member's record is not this site's fault: it counts as loss.
            _log.debug("no packet for %s at %s", short(target), hop.address.host)
            return
        where = (str(address), hop.address.port)
        self._remember(where, hop.site)
        if not self._send(bound, data, where) and not self._paths.links:
            self._send_failed(target)

    def _remember(self, where: tuple[str, int], target: SiteId) -> None:
        sites = self._targets.setdefault(where, [])
        if target in sites:
            sites.remove(target)
        sites.append(target)
        del sites[:-_SITES_PER_ADDRESS]
        self._targets.move_to_end(where)
        if len(self._targets) > _ADDRESSES_MAX:
            self._targets.popitem(last=False)

    def _send(self, bound: socket.socket, packet: bytes, where: tuple[str, int]) -> bool:
        """Return False if this machine refuses to send."""
        self.sent += 1
        try:
            self._sendto(bound, packet, where)
            self.sent_bytes += udp_packet_bytes(packet, where[0])
        except BlockingIOError:
            pass  # the kernel's buffer is full: counts as packet loss
        except OSError as error:
            _log.debug("cannot send a packet to %s: %s", where, error)
            # EINVAL: the address cannot be used from here, such as fe80::1.
            return error.errno == errno.EINVAL
        return True

    def _sendto(self, bound: socket.socket, packet: bytes, where: tuple[str, int]) -> None:
        try:
            bound.sendto(packet, where)
        except BlockingIOError:
            raise
        except OSError:
            # This may be the error of an earlier packet, perhaps to another member: send again.
            self._drain_errors(bound)
            bound.sendto(packet, where)

    def _drain_errors(self, bound: socket.socket) -> None:
        """Report members whose port refused a packet; other errors such as "host unreachable" are inconclusive."""
        for _ in range(_ERRORS_PER_TURN):
            if not self._sockets:  # closed by a callback
                return
            try:
                _, ancillary, _, address = bound.recvmsg(0, 512, socket.MSG_ERRQUEUE)
            except OSError:
                return
            if address and any(_is_refusal(level, data) for level, _, data in ancillary):
                for site in tuple(self._targets.get((address[0], address[1]), ())):
                    if self._paths.is_its_port(site, Address(*address[:2]), monotonic_s()):
                        self._port_refused(site)

    def close(self) -> None:
        """Stop receiving; queued packets are still sent."""
        for bound in self._sockets.values():
            asyncio.get_running_loop().remove_reader(bound.fileno())
            bound.close()
        self._sockets = {}


def _is_usable(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    """Whether the address is valid as a destination."""
    return not (address.is_multicast or address.is_unspecified or address == _BROADCAST)


def _waited_s(bound: socket.socket) -> float:
    """Return how long ago the kernel received the datagram that was read last (socket(7)); 0 if unknown."""
    try:
        seconds, nanoseconds = _TIMESPEC.unpack(fcntl.ioctl(bound, _SIOCGSTAMPNS, bytes(_TIMESPEC.size)))
    except OSError:
        return 0.0
    waited_s = wall_s() - float(seconds + nanoseconds / 1e9)
    return waited_s if 0.0 < waited_s < _WAITED_S_MAX else 0.0


def _is_refusal(level: int, data: bytes) -> bool:
    """Whether a ``sock_extended_err`` (errno first, native byte order) reports a closed port."""
    is_error = level in (socket.IPPROTO_IP, socket.IPPROTO_IPV6) and len(data) >= _ERRNO_BYTES
    return is_error and int.from_bytes(data[:_ERRNO_BYTES], sys.byteorder) == errno.ECONNREFUSED
