"""Follows changes of this machine's network, and announces the site's new address.

A site starts and runs without a network. When an interface or address changes, members get a new
record, and multicast DNS announces the new address on the LAN. While there is no usable address,
the last one stays. Announced names are looked up again and again for the record's ``endpoint``.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any

from agent.config.address_detection import LOOPBACK, AnnouncedAddress, announced_host, usable_addresses
from agent.config.announced_addresses import AddressPlan, Location, look_up
from agent.drivers.network.interfaces import Choice, Interface, InterfaceWatcher, choose_interfaces, read_interfaces
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import NetworkChanged
from agent.wire.membership_records import Endpoint

if TYPE_CHECKING:
    from agent.drivers.mesh.mdns import Mdns

LOOK_UP_AGAIN_S = 30.0
"""Pause between look-ups of announced names. Only sites of older releases need them; others resolve names."""

_log = logging.getLogger("atoll.links")


class NetworkChanges:
    """Follows the network of one site."""

    def __init__(
        self,
        plan: AddressPlan,
        resolved: Mapping[str, str],
        site: Site,
        mdns: "Mdns | None",
        feed: Callable[[NetworkChanged], None],
        moved: Callable[[Location], None],
        spawn: Callable[[Coroutine[Any, Any, Any]], Any],
    ) -> None:
        """``resolved``: from ``plan.resolve``. ``moved`` is called after the site has been told."""
        self._plan, self._resolved = plan, dict(resolved)
        self._settings, self._site, self._mdns = plan.settings, site, mdns
        self._feed, self._moved, self._spawn = feed, moved, spawn
        self._watch = InterfaceWatcher(self.check)
        self._found: tuple[Interface, ...] = ()
        self._own: AnnouncedAddress | None = None
        """The last addresses that this machine had."""
        record = site.swim.record
        self._location = Location(record.endpoint, record.addresses, plan.settings.network.inbound)
        self.choice = Choice((), ())

    def start(self) -> None:
        """Announce the current addresses and follow changes."""
        self._read()
        self._relocate()
        if self._mdns is not None:
            self._spawn(self._mdns.start(self.choice, *self._announcement()))
        self._watch.start()
        for name in self._plan.names:
            self._spawn(self._follow(name))

    def check(self) -> None:
        """Check for changes; cheap if there are none."""
        before, was_choice, was = self._found, self.choice, self._own
        self._read()
        if self._found == before and self._own == was:
            return
        if not self._relocate() and self._reachable(self._found) != self._reachable(before):
            self._feed(NetworkChanged(self._location.endpoint, self._location.addresses))
        if self._mdns is not None and (self.choice != was_choice or self._own != was):
            self._spawn(self._mdns.update(self.choice, *self._announcement()))

    def _relocate(self) -> bool:
        """Tell the site if its addresses have changed; return whether they have."""
        assert self._own is not None, "read before"
        location = self._plan.locate(self._own, self._resolved)
        if location == self._location:
            return False
        self._location = location
        hosts = dict.fromkeys((location.endpoint.host, *(address.host for address in location.addresses)))
        _log.info("this site is at %s now", ", ".join(hosts))
        self._feed(NetworkChanged(location.endpoint, location.addresses))
        self._moved(location)
        return True

    async def _follow(self, name: str) -> None:
        while True:
            found = await asyncio.wrap_future(look_up(name))
            if found and self._resolved.get(name) not in found:
                self._resolved[name] = found[0]
                self._relocate()
            await asyncio.sleep(LOOK_UP_AGAIN_S)

    def has_address(self, address: str) -> bool:
        """Whether an interface of this machine has the address."""
        return any(str(own.ip) == address for interface in self._found for own in interface.addresses)

    def _read(self) -> None:
        part = self._settings.discovery
        self._found = read_interfaces()
        own = announced_host(self._plan.bound, denied=part.deny_interfaces, interfaces=self._found)
        if self._own is None or own.host != LOOPBACK:
            self._own = own
        allowed = part.interfaces
        is_local = not own.is_followed and _is_loopback(own.host)
        if is_local and not allowed:
            allowed = (LOOPBACK,)
        self.choice = choose_interfaces(self._found, allowed, part.deny_interfaces)

    def _reachable(self, found: tuple[Interface, ...]) -> dict[str, tuple[str, ...]]:
        # Ignore denied interfaces: a host that keeps starting containers must not keep retrying seeds.
        return usable_addresses(found, self._settings.discovery.deny_interfaces)

    def _announcement(self) -> tuple[Endpoint, tuple[str, ...], int]:
        """What multicast DNS says: the machine's own addresses and ports, if it listens there."""
        assert self._own is not None, "read before"
        listen = self._settings.listen
        endpoint = Endpoint(self._own.host, listen.mesh_port, listen.data_port)
        names = {interface.name for interface in self.choice.used}
        others = [
            address
            for address in self._own.others
            if any(
                interface.name in names and any(str(own.ip) == address for own in interface.usable)
                for interface in self._found
            )
        ]
        hosts = (endpoint.host, *others) if self._settings.network.inbound else ()
        return endpoint, hosts, self._site.swim.record.sequence

    async def close(self) -> None:
        """Stop following changes."""
        self._watch.close()


def _is_loopback(host: str) -> bool:
    return ip_address(host.partition("%")[0]).is_loopback
