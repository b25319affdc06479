"""Tells addresses that mean something only within one network from those of the internet."""

from functools import lru_cache
from ipaddress import ip_address, ip_network

_PRIVATE = tuple(
    ip_network(text)
    for text in (
        "10.0.0.0/8",
        "172.16.0.0/12",
        "192.168.0.0/16",  # RFC 1918
        "100.64.0.0/10",  # carriers' NAT, RFC 6598
        "192.0.0.0/29",  # mobile networks without IPv4, RFC 7335
        "169.254.0.0/16",
        "fe80::/10",
        "fc00::/7",
        "127.0.0.0/8",
        "::1/128",
    )
)


@lru_cache(1 << 14)  # asked for each gossip packet; room for the largest cluster
def is_private(host: str) -> bool:
    """Whether the same address may be another machine in another network; false for a name.

    Unlike ``ipaddress``, this counts carriers' NAT, and not the ranges for documentation.
    """
    try:
        address = ip_address(host.partition("%")[0])
    except ValueError:
        return False
    address = getattr(address, "ipv4_mapped", None) or address
    return any(address in network for network in _PRIVATE)
