"""Chooses the way of each gossip packet: by UDP, on a home connection, or forwarded by a home.

An answer goes back the way its question came, so it passes NAT. Other packets go by UDP where that is known to work,
and else through a home; a ping then tries UDP as well now and then. A repeated ping takes every way, so that the
silence of one home is no evidence against its guests.
"""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from agent.foundation.ids import SiteId
from agent.foundation.private_addresses import is_private
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.member import REACHABLE, Member
from agent.logic.membership.member_addresses import addresses_of, has_one_port, ip_of, is_hidden
from agent.logic.membership.settings import SMALL_SITES
from agent.wire.gossip import Ack, GossipMessage, Nack, Ping
from agent.wire.membership_records import Address, Endpoint, SiteRecord

MAPPING_S: Final = 20.0
"""A packet's source address is used for this long; many routers forget an idle UDP mapping after 30 s."""
TRY_UDP_S: Final = 10.0
"""Pause between tries of UDP to one member that is reached through a home."""
BLOCKED_AFTER_PINGS, BLOCKED_AFTER_S = 3, 1.0
"""UDP counts as blocked after this many pings in a row without any ack, and this long after the first of them."""
BROKEN_AFTER_S: Final = 4.0
"""As ``BLOCKED_AFTER_S``, once UDP has worked: a few pings in a row may all go to members that have just died."""
LAGGED_PATIENCE_S_MAX: Final = 30.0
"""Upper limit of both times while the process is short of CPU, because homes would add to its load."""
SILENT_KEPT: Final = 16
"""Unanswered pings whose targets are remembered: enough for the seconds that a call to a target takes."""


class Hop(NamedTuple):
    """The next site of a packet: its receiver, or a site that forwards it."""

    site: SiteId
    address: Address | None
    """For UDP; None: on the home connection with that site."""


@dataclass(slots=True)
class _Path:
    """What is known of the ways to one member, while neither site changes its endpoint."""

    endpoint: Endpoint
    last: Hop | None = None
    """The way by which its last packet came."""
    last_at: float = -NEVER
    source: Address | None = None
    """Where its last datagram came from."""
    source_at: float = -NEVER
    connected: Address | None = None
    """IP address of the last direct TCP connection to it."""
    ping: int = -1
    """Number of the last ping to it."""
    tried_at: float = -NEVER


class GossipPaths:
    """The ways from one site to each member."""

    def __init__(
        self,
        own: Callable[[], SiteRecord],
        members: Mapping[SiteId, Member],
        ack_delay_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """``own`` returns this site's record; ``members`` is a live view; ``ack_delay_s``: see ``Swim``."""
        self._ack_delay_s = ack_delay_s
        self._own, self._members = own, members
        self.me, self._here = own().site, own().endpoint
        self._paths: dict[SiteId, _Path] = {}
        self.links: set[SiteId] = set()
        """Homes and guests of this site, while their connection is open."""
        self.versions: frozenset[int] = frozenset()
        """IP versions for which this site has a UDP socket."""
        self._unanswered, self._unanswered_at = 0, NEVER
        self._patience_s = BLOCKED_AFTER_S
        self._silent: deque[tuple[float, Member]] = deque(maxlen=SILENT_KEPT)
        """When each was pinged, and what was known of it then."""
        self._is_confirmed = False

    def is_udp_blocked(self, now: float) -> bool:
        """Whether nobody answers this site's datagrams."""
        if not self.versions:
            return True
        if self._unanswered < BLOCKED_AFTER_PINGS or now < self._unanswered_at + self._patience_s + self._ack_delay_s():
            return False
        # After a partition or a power cut, hundreds of sites get no ack for a while, and all would take homes.
        self._is_confirmed = (
            self._is_confirmed
            or len(self._members) < SMALL_SITES
            or any(self._answers_calls_only(member) for at, member in self._silent if now >= at + BLOCKED_AFTER_S)
        )
        return self._is_confirmed

    def _answers_calls_only(self, pinged: Member) -> bool:
        """Whether a member that left a ping unanswered was running then, and has answered a call since."""
        member = self._members.get(pinged.site)
        return (
            member is not None
            and member.is_relayed
            and not pinged.is_relayed
            and member.record.boot_epoch == pinged.record.boot_epoch
        )

    def lagged(self, lag_s: float) -> None:
        """Note that this process has stalled for this many seconds, in which it could not read answers."""
        self._patience_s = min(self._patience_s + lag_s, LAGGED_PATIENCE_S_MAX)

    def is_udp_missing(self, site: SiteId) -> bool:
        """Whether a member that is not hidden is heard only through a home, although UDP was tried."""
        path = self._path(site)
        if path is None or is_hidden(self._members[site].record):
            return False
        is_tried = bool(self._direct(site, path.tried_at))
        return is_tried and path.source_at + MAPPING_S < path.tried_at <= path.last_at

    def lacks_ipv4(self) -> bool:
        """Whether this site has IPv6 only and a member IPv4 only, so that only a home can pass their packets."""
        return _versions(self._own()) == {6} and any(
            member.state in REACHABLE and _versions(member.record) == {4} for member in self._members.values()
        )

    def last_hop(self, site: SiteId) -> Hop | None:
        """The way by which the member's last packet came."""
        path = self._paths.get(site)
        return None if path is None else path.last

    def source(self, site: SiteId) -> Address | None:
        """Where the member's last datagram came from."""
        path = self._path(site)
        return None if path is None else path.source

    def heard(self, sender: SiteId, hop: Hop, message: GossipMessage, now: float) -> None:
        """Note the way of a packet that was decrypted and is no replay."""
        if (path := self._path(sender)) is None:
            return
        path.last, path.last_at = hop, now
        if hop.site == sender and hop.address is not None:
            path.source, path.source_at = hop.address, now
            if isinstance(message, Ack):
                self._unanswered, self._unanswered_at = 0, NEVER
                self._patience_s, self._is_confirmed = BROKEN_AFTER_S, False
                self._silent.clear()

    def connected(self, site: SiteId, address: Address) -> None:
        """Note where a member was called: it may announce only a name, or an address behind NAT."""
        if (path := self._path(site)) is not None:
            path.connected = address

    def is_its_port(self, site: SiteId, address: Address, now: float) -> bool:
        """Whether "port unreachable" from this address is about the member, and not about another machine."""
        path, member = self._path(site), self._members.get(site)
        if path is None or member is None:
            return True
        if site in self.links:  # the end of its process would have closed that connection
            return False
        if is_hidden(member.record) or member.record.homes:
            return path.last == Hop(site, address) and now < path.last_at + MAPPING_S
        ip = ip_of(address.host)
        is_ambiguous = is_private(address.host) and not (ip is not None and ip.is_loopback)
        return not is_ambiguous or address in (path.source, path.connected)

    def hops(self, target: SiteId, endpoint: Endpoint, message: GossipMessage, now: float) -> list[Hop]:
        """Where to send a message of this site; ``endpoint`` is used if the target is no member."""
        path = self._path(target)
        if path is None:
            return [Hop(target, Address(endpoint.host, endpoint.mesh_port))]
        last = path.last if now < path.last_at + MAPPING_S else None
        if last is not None and isinstance(message, Ack | Nack) and self._is_open(last):
            return [last]
        direct, detours = self._direct(target, now), self._detours(target, now)
        if not isinstance(message, Ping):
            return direct[:1] if not detours or self._has_udp(target, now) else detours[:1]
        is_repeated, path.ping = message.number == path.ping, message.number
        if is_repeated:
            hops = [*direct, *(detours or self._doubtful_homes(target, now))]
        elif not detours or self._has_udp(target, now):
            hops = direct[:1]
        elif now >= path.tried_at + TRY_UDP_S:
            hops, path.tried_at = [*direct[:1], detours[0]], now
        else:
            return detours[:1]
        member = self._members[target]
        if direct and member.state in REACHABLE and not is_hidden(member.record):
            self._unanswered += 1
            self._silent.append((now, member))
            self._unanswered_at = min(self._unanswered_at, now)
        return hops

    def forward_to(self, sender: SiteId, target: SiteId, now: float) -> Hop | None:
        """Where to forward a packet that ``sender`` has passed to this site; None unless one of them is a guest."""
        if target in self.links:
            return Hop(target, None)
        member = self._members.get(target)
        if sender not in self.links or member is None or not has_one_port(member.record):
            return None
        homes = [home for home in self._its_homes(member.record, now) if home.site != sender]
        if self._has_udp(target, now) or not homes:
            return next(iter(self._direct(target, now)), None)
        guest = self._members.get(sender)
        its = () if guest is None else guest.record.homes
        if its[1:] == (self.me,):
            homes.reverse()
        # The two homes of a guest choose different ones, so that its two ways share no site.
        return min(homes, key=lambda hop: (not self._is_alive(hop.site), hop.site in its))

    def _path(self, site: SiteId) -> _Path | None:
        if (here := self._own().endpoint) is not self._here:
            if here != self._here:  # in another network, the same addresses may be other machines
                self._paths.clear()
            self._here = here
        member = self._members.get(site)
        if member is None:
            self._paths.pop(site, None)
            return None
        path, endpoint = self._paths.get(site), member.record.endpoint
        if path is None or (path.endpoint is not endpoint and path.endpoint != endpoint):
            path = self._paths[site] = _Path(endpoint)
        return path

    def _is_open(self, hop: Hop) -> bool:
        return hop.address is not None or hop.site in self.links

    def _has_udp(self, site: SiteId, now: float) -> bool:
        """Whether datagrams to a member are expected to arrive."""
        path = self._path(site)
        if path is None or not self._direct(site, now) or self.is_udp_blocked(now):
            return False
        if now < path.source_at + MAPPING_S:
            return True
        is_detoured = now < path.last_at + MAPPING_S
        return not (is_detoured or site in self.links or self._members[site].record.homes)

    def _direct(self, site: SiteId, now: float) -> list[Hop]:
        """The UDP addresses of a member, the likeliest first."""
        path = self._path(site)
        if path is None:
            return []
        record, own = self._members[site].record, self._own()
        listed = addresses_of(record)
        if record.addresses and listed:  # the endpoint has the IP address of an announced name
            listed = (Address(record.endpoint.host, record.endpoint.mesh_port), *listed)
        announced = [
            address
            for address in listed
            if address not in addresses_of(own)
            and not (is_hidden(record) and is_private(address.host) and not is_private(own.endpoint.host))
        ]
        source = path.source if now < path.source_at + MAPPING_S else None
        return [
            Hop(site, address)
            for address in dict.fromkeys((source, path.connected, *announced))
            if address is not None and (ip := ip_of(address.host)) and ip.version in self.versions
        ]

    def _its_homes(self, record: SiteRecord, now: float) -> list[Hop]:
        hops = []
        for home in record.homes:
            if home in self.links:
                hops.append(Hop(home, None))
            elif self._has_udp(home, now):
                hops.append(self._direct(home, now)[0])
        return self._living_first(hops)

    def _doubtful_homes(self, site: SiteId, now: float) -> list[Hop]:
        """Return UDP hops to the member's homes, even if those homes have homes of their own.

        A site keeps its homes for a while when UDP works again, so UDP may still reach it.
        """
        homes = self._members[site].record.homes
        return [hop for home in homes for hop in self._direct(home, now)[:1]]

    def _detours(self, site: SiteId, now: float) -> list[Hop]:
        """The ways to a member other than UDP, the best first."""
        record, own = self._members[site].record, self._own()
        if not (self.links or record.homes) or not has_one_port(record):
            return []
        mine = [Hop(home, None) for home in own.homes if home in self.links]
        hops = self._living_first(list(dict.fromkeys((*self._its_homes(record, now), *mine))))
        if site in self.links:
            return [Hop(site, None), *(hop for hop in hops if hop.site != site)]
        if (self.me[-1] ^ site[-1]) & 1:  # half of all pairs use the other home
            count = len(record.homes) or len(hops)
            hops[:count] = reversed(hops[:count])
        last = self._paths[site].last
        return sorted(hops, key=lambda hop: (not self._is_alive(hop.site), hop != last))

    def _living_first(self, hops: list[Hop]) -> list[Hop]:
        return sorted(hops, key=lambda hop: not self._is_alive(hop.site))

    def _is_alive(self, site: SiteId) -> bool:
        member = self._members.get(site)
        return member is not None and member.state == "alive"


def _versions(record: SiteRecord) -> set[int]:
    """The IP versions of a site's own addresses."""
    hosts = (record.endpoint.host, *(address.host for address in record.addresses))
    return {ip.version for host in hosts if (ip := ip_of(host)) is not None}
