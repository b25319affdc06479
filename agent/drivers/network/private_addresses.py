"""Tells addresses of this machine and of private networks from others.

Source: RFC 1918 and RFC 4193.
"""

from functools import lru_cache
from ipaddress import IPv6Address, ip_address, ip_network
from typing import Final

_NEAR: Final = tuple(
    ip_network(network)
    for network in ("127.0.0.0/8", "::1/128", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")
)
"""Private networks. Link-local addresses are left out, because clouds serve credentials there."""


@lru_cache
def is_near(address: str) -> bool:
    """Whether an IP address is of this machine or of a private network."""
    found = ip_address(address)
    if isinstance(found, IPv6Address) and found.ipv4_mapped is not None:
        found = found.ipv4_mapped
    return any(found in network for network in _NEAR)
