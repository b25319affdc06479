"""Decides where a site listens, and which addresses and names its record and its tokens carry.

Those of the settings come first, then the machine's own. Sites of older releases know only the
record's ``endpoint``, which must be an IP address: the first of the settings, with names looked up.
"""

import socket
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from ipaddress import ip_address

from agent.config.address_detection import LOOPBACK, AnnouncedAddress, announced_host
from agent.config.field_validators import is_loopback, split_host_port
from agent.config.settings import SiteSettings
from agent.foundation.frozen_struct import Struct
from agent.foundation.private_addresses import is_private
from agent.wire.limits import ADDRESSES_MAX
from agent.wire.membership_records import Address, Endpoint

LOOK_UP_S = 3.0
"""A site starts without a name server too; names are looked up again while it runs."""
_ITSELF = frozenset({"127.0.0.1", "127.0.1.1", "::1", "0.0.0.0", "::"})  # noqa: S104 - compared
"""What ``/etc/hosts`` says of the machine's own name, and a name server of a blocked one."""


class Location(Struct):
    """Where others find a site; see ``SiteRecord``."""

    endpoint: Endpoint
    addresses: tuple[Address, ...]
    is_listening: bool = True

    @property
    def seeds(self) -> tuple[tuple[str, int], ...]:
        """Host and port of each address, the best first."""
        if not self.is_listening:
            return ()
        found = tuple((address.host, address.port) for address in self.addresses)
        return found or ((self.endpoint.host, self.endpoint.mesh_port),)


class AddressPlan(Struct):
    """What the settings mean on this machine. It holds while the site runs, as its sockets do."""

    settings: SiteSettings
    bound: str
    """The only address that the site listens at, or ``auto``."""
    configured: tuple[Address, ...]
    """What the settings announce."""

    @property
    def names(self) -> tuple[str, ...]:
        """The DNS names among ``configured``."""
        return tuple(dict.fromkeys(address.host for address in self.configured if _is_name(address.host)))

    def own(self) -> AnnouncedAddress:
        """This machine's addresses now."""
        return announced_host(self.bound, denied=self.settings.discovery.deny_interfaces)

    def only_private(self) -> str:
        """This machine's address, if it is private and the settings do not say how to reach it."""
        own = self.own()
        if self.configured or self.bound != "auto" or not self.settings.network.inbound:
            return ""
        # Beside a private IPv4 address, a global IPv6 one is of no use to most networks.
        return own.host if own.host != LOOPBACK and is_private(own.host) else ""

    def resolve(self) -> dict[str, str]:
        """The best address of each name that resolves in time."""
        lookups = {name: look_up(name) for name in self.names}
        return {name: found[0] for name, lookup in lookups.items() if (found := _in_time(lookup))}

    def locate(self, own: AnnouncedAddress, resolved: Mapping[str, str]) -> Location:
        """Combine the settings with this machine's addresses and the result of ``resolve``."""
        listen = self.settings.listen
        known = [
            Address(resolved.get(address.host, address.host), address.port)
            for address in self.configured
            if address.host in resolved or not _is_name(address.host)
        ]
        known.sort(key=lambda address: ":" in address.host)  # more sites have IPv4
        first = known[0] if known else Address(own.host, listen.mesh_port)
        endpoint = Endpoint(first.host, first.port, listen.data_port)
        machine = (Address(host, listen.mesh_port) for host in _of_each_version(own))
        addresses = tuple(dict.fromkeys((*self.configured, *machine)))[:ADDRESSES_MAX]
        inbound = self.settings.network.inbound
        return Location(endpoint, addresses if inbound and addresses != (first,) else (), inbound)


def plan_addresses(settings: SiteSettings) -> AddressPlan:
    """Read ``mesh_host`` and ``announce``; takes up to ``LOOK_UP_S`` if the former is a name."""
    listen = settings.listen
    host, port = _normal(listen.mesh_host), listen.mesh_port
    pairs = (split_host_port(entry) or (entry, port) for entry in listen.announce)
    configured = [Address(_normal(name), number) for name, number in pairs]
    bound = host if host == "auto" else _bound(host)
    if host != bound and not is_loopback(host):
        configured.append(Address(host, port))
    return AddressPlan(settings, bound, tuple(dict.fromkeys(configured)))


def look_up(name: str) -> Future[tuple[str, ...]]:
    """Find the addresses of a name that others can use too, IPv4 first; none if it does not resolve.

    A look-up cannot be cancelled, so it gets a thread for which the process does not wait.
    """
    result: Future[tuple[str, ...]] = Future()
    result.set_running_or_notify_cancel()

    def ask() -> None:
        found = []
        with suppress(OSError, UnicodeError):
            found = [str(info[4][0]) for info in socket.getaddrinfo(name, 0, type=socket.SOCK_DGRAM)]
        usable = (address for address in dict.fromkeys(found) if address not in _ITSELF)
        result.set_result(tuple(sorted(usable, key=lambda address: (":" in address, address))))

    threading.Thread(target=ask, name="look-up", daemon=True).start()
    return result


def _in_time(lookup: Future[tuple[str, ...]]) -> tuple[str, ...]:
    try:
        return lookup.result(LOOK_UP_S)
    except TimeoutError:
        return ()


def _bound(host: str) -> str:
    if not _is_name(host):
        return host if _is_own(host) else "auto"
    if is_loopback(host):
        return LOOPBACK
    # A name in a private network, such as a VPN, keeps the site within it. Any other name may get
    # another address while the site runs.
    found = _in_time(look_up(host))
    return found[0] if found and all(map(is_private, found)) and _is_own(found[0]) else "auto"


def _is_own(address: str) -> bool:
    try:
        family, kind, _, _, where = socket.getaddrinfo(address, 0, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(where)
    except OSError:
        return False
    return True


def _normal(host: str) -> str:
    """One spelling for each host, as addresses are compared as text."""
    return host.lower() if _is_name(host) else str(ip_address(host))


def _is_name(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return True
    return False


def _of_each_version(own: AnnouncedAddress) -> list[str]:
    """The best address, and the best one of the other IP version; of IPv6 only a global one."""
    if own.is_followed and own.host == LOOPBACK:
        return []
    every = (own.host, *own.others)
    v4 = [address for address in every if ":" not in address and not ip_address(address).is_link_local]
    v6 = [address for address in every if ":" in address and not is_private(address)]
    return list(dict.fromkeys((own.host, *v4[:1], *v6[:1])))
