"""What a member's record says about how it can be reached.

A *hidden* site accepts no connections from outside, usually because it is behind NAT. It keeps connections to two
*homes* instead, which carry its gossip and set up its calls.
"""

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from agent.foundation.private_addresses import is_private
from agent.logic.membership.member import REACHABLE, Member
from agent.wire.capability_levels import Capability, supports
from agent.wire.limits import MEMBERS_MAX
from agent.wire.membership_records import Address, Endpoint, Feature, InboundBlock, SiteRecord

_PORTS: Final = int(InboundBlock.MESH | InboundBlock.DATA | InboundBlock.BY_CHOICE)
_MESH: Final = int(InboundBlock.MESH)
_BY_CHOICE: Final = int(InboundBlock.BY_CHOICE)
_RELAY: Final = int(Feature.RELAY)
"""Plain numbers, because arithmetic with flags is slow and these are tested for each packet."""


@lru_cache(MEMBERS_MAX)
def ip_of(host: str) -> IPv4Address | IPv6Address | None:
    """The IP address that ``host`` spells; None for a name."""
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def is_off_limits(host: str, own_host: str) -> bool:
    """Whether a site at ``own_host`` must not connect to this IP address at a member's request.

    Services at loopback and link-local addresses trust whoever can reach them. A cluster that itself runs on such
    addresses is exempt.
    """
    address, own = ip_of(host), ip_of(own_host)
    if address is None:
        return False
    if address.is_loopback:
        return own is None or not own.is_loopback
    if address.is_link_local:
        return own is None or not own.is_link_local
    return address.is_unspecified or address.is_multicast


def addresses_of(record: SiteRecord) -> tuple[Address, ...]:
    """Where the site says that its mesh port is, the best first."""
    if record.closed & _BY_CHOICE:
        return ()
    return record.addresses or (Address(record.endpoint.host, record.endpoint.mesh_port),)


def has_one_port(record: SiteRecord) -> bool:
    """Whether the site has ``Capability.ONE_PORT``; one without it is called *older* here."""
    return supports(record, Capability.ONE_PORT)


def has_digests(record: SiteRecord) -> bool:
    """Whether the site has ``Capability.DIGESTS``."""
    return supports(record, Capability.DIGESTS)


def is_hidden(record: SiteRecord) -> bool:
    """Whether others cannot connect to the site's mesh port."""
    return bool(record.closed & _MESH)


def callable_endpoints(record: SiteRecord) -> list[Endpoint]:
    """Where a site may be called.

    A hidden site's private address is left out, because in this network it may belong to another machine. A site in the
    same network has that address from its token, its seeds or multicast DNS.
    """
    if record.closed & InboundBlock.BY_CHOICE:
        return []
    last = record.endpoint
    every = [*(Endpoint(address.host, address.port, last.data_port) for address in record.addresses), last]
    return [endpoint for endpoint in every if not (is_hidden(record) and is_private(endpoint.host))]


def can_relay(record: SiteRecord) -> bool:
    """Whether the site can be a home, and relay for sites that are not older."""
    is_callable = record.closed in (0, InboundBlock.DATA)
    return bool(record.features & _RELAY) and is_callable and not record.is_metered


def is_reachable(record: SiteRecord) -> bool:
    """Whether sites that are not older can call the site, directly or through its homes."""
    if not record.closed:
        return True
    if record.closed & ~_PORTS or not has_one_port(record):
        return False
    return bool(record.homes) or not is_hidden(record)


def has_older(members: Iterable[Member]) -> bool:
    """Whether a living member knows neither homes nor one port."""
    return any(member.state in REACHABLE and not has_one_port(member.record) for member in members)
