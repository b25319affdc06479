"""Follows changes of this machine's network, and announces the site's new address.

A site starts and runs without a network. When an interface or address changes, members get a new
record, and multicast DNS announces the new address on the LAN. While there is no usable address,
the last one stays.
"""

import logging
from collections.abc import Callable, Coroutine
from dataclasses import replace
from ipaddress import ip_address
from typing import Any

from agent.config.address_detection import LOOPBACK, Announced, announced_host, usable_addresses
from agent.config.settings import SiteSettings
from agent.drivers.mdns import Mdns
from agent.drivers.network_interfaces import (
    Choice,
    Interface,
    InterfaceWatcher,
    choose_interfaces,
    read_interfaces,
)
from agent.site.site import Site
from agent.site.site_events_and_effects import NetworkChanged
from agent.wire.membership_records import Endpoint

_log = logging.getLogger("atoll.links")


class NetworkChanges:
    """Follows the network of one site."""

    def __init__(
        self,
        settings: SiteSettings,
        site: Site,
        mdns: Mdns | None,
        feed: Callable[[NetworkChanged], None],
        moved: Callable[[Endpoint], None],
        spawn: Callable[[Coroutine[Any, Any, Any]], Any],
    ) -> None:
        """``moved`` is called with the new endpoint after the site has been told."""
        self._settings, self._site, self._mdns = settings, site, mdns
        self._feed, self._moved, self._spawn = feed, moved, spawn
        self._watch = InterfaceWatcher(self.check)
        self._found: tuple[Interface, ...] = ()
        self.announced: Announced | None = None
        self.choice = Choice((), ())

    def start(self) -> None:
        """Announce the current addresses and follow changes."""
        self._read()
        if self._mdns is not None:
            self._spawn(self._mdns.start(self.choice, *self._announcement()))
        self._watch.start()

    def check(self) -> None:
        """Check for changes; cheap if there are none."""
        before, was_choice, was = self._found, self.choice, self.announced
        self._read()
        if self._found == before and self.announced == was:
            return
        endpoint = self._endpoint()
        if endpoint != self._site.swim.record.endpoint:
            _log.info("this site is at %s now", endpoint.host)
            self._feed(NetworkChanged(endpoint))
            self._moved(endpoint)
        elif self._reachable(self._found) != self._reachable(before):
            self._feed(NetworkChanged(endpoint))
        if self._mdns is not None and (self.choice != was_choice or self.announced != was):
            self._spawn(self._mdns.update(self.choice, *self._announcement()))

    def has_address(self, address: str) -> bool:
        """Whether an interface of this machine has the address."""
        return any(str(own.ip) == address for one in self._found for own in one.addresses)

    def _read(self) -> None:
        part = self._settings.discovery
        self._found = read_interfaces()
        self.announced = announced_host(
            self._settings.listen.mesh_host, denied=part.deny_interfaces, interfaces=self._found
        )
        allowed = part.interfaces
        is_local = not self.announced.is_followed and _is_loopback(
            self._site.swim.record.endpoint.host
        )
        if is_local and not allowed:
            allowed = (LOOPBACK,)
        self.choice = choose_interfaces(self._found, allowed, part.deny_interfaces)

    def _reachable(self, found: tuple[Interface, ...]) -> dict[str, tuple[str, ...]]:
        # Ignore denied interfaces: a host that keeps starting containers must not keep retrying seeds.
        return usable_addresses(found, self._settings.discovery.deny_interfaces)

    def _endpoint(self) -> Endpoint:
        now = self._site.swim.record.endpoint
        assert self.announced is not None, "read before"
        if not self.announced.is_followed or self.announced.host == LOOPBACK:
            return now
        return replace(now, host=self.announced.host)

    def _announcement(self) -> tuple[Endpoint, tuple[str, ...], int]:
        endpoint = self._endpoint()
        assert self.announced is not None, "read before"
        names = {one.name for one in self.choice.used}
        others = [
            address
            for address in self.announced.others
            if any(
                interface.name in names and any(str(one.ip) == address for one in interface.usable)
                for interface in self._found
            )
        ]
        return endpoint, (endpoint.host, *others), self._site.swim.record.sequence

    async def close(self) -> None:
        """Stop following changes."""
        self._watch.close()


def _is_loopback(host: str) -> bool:
    return ip_address(host.partition("%")[0]).is_loopback
