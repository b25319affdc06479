"""Lists and selects this machine's network interfaces, and reports changes.

An interface counts as up if its link is up (``IFF_UP`` and ``IFF_RUNNING``): a pulled cable leaves its
addresses in place. An IPv6 address is usable once the kernel has verified that it is unique on its link (RFC
4862, section 5.4), see ``/proc/net/if_inet6``.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

import ifaddr
import psutil

from agent.drivers.network.virtual_interfaces import BRIDGES
from agent.foundation.frozen_struct import Struct

SETTLE_S = 0.05
"""Delay that combines the dozen kernel messages of one change."""
SPACING_S = 0.25
"""Shortest time between two callbacks: a host may start containers all day."""
POLL_S = 3.0
"""Polling interval without netlink; reading the interfaces takes half a millisecond."""

_RTMGRP = 0x1 | 0x10 | 0x40 | 0x100 | 0x400
"""Links, IPv4 and IPv6 addresses and routes (rtnetlink(7))."""
_MESSAGES_PER_TURN = 64
_TENTATIVE, _DUPLICATE, _DEPRECATED, _TEMPORARY = 0x40, 0x08, 0x20, 0x01
"""Flags of an IPv6 address (linux/if_addr.h)."""

_log = logging.getLogger("atoll.interfaces")


class Address(Struct):
    """One address of an interface."""

    ip: IPv4Address | IPv6Address
    """Without a zone."""
    why_not: str = ""
    """Why it cannot be used now; empty if it can."""
    is_temporary: bool = False
    """A privacy address (RFC 8981), which changes daily, so others are preferred."""

    @property
    def rank(self) -> tuple[bool, int, bool]:
        """Order of preference, lowest first: routable before link-local, IPv4 before IPv6, permanent first."""
        return (self.ip.is_link_local, self.ip.version, self.is_temporary)


class Interface(Struct):
    """A network interface."""

    name: str
    index: int
    is_up: bool
    addresses: tuple[Address, ...]

    @property
    def is_loopback(self) -> bool:
        """Whether it is the loopback interface."""
        return any(address.ip.is_loopback for address in self.addresses)

    @property
    def usable(self) -> tuple[Address, ...]:
        """Addresses that others on the link can connect to, best first."""
        if not self.is_up:
            return ()
        found = [address for address in self.addresses if not address.why_not]
        return tuple(sorted(found, key=lambda address: address.rank))


class Choice(Struct):
    """The selected interfaces, and the reason for each other one."""

    used: tuple[Interface, ...]
    left_out: tuple[tuple[str, str], ...]
    """Pairs of name and reason."""


def read_interfaces(proc: Path = Path("/proc")) -> tuple[Interface, ...]:
    """Read all interfaces, in the kernel's order."""
    flags = _ipv6_flags(proc)
    stats = psutil.net_if_stats()
    found = []
    for adapter in ifaddr.get_adapters(include_unconfigured=True):
        name = str(adapter.name)
        addresses = []
        for address in adapter.ips:
            text = address.ip if isinstance(address.ip, str) else address.ip[0]
            with contextlib.suppress(ValueError):
                ip = ip_address(text.partition("%")[0])
                addresses.append(_address(ip, flags.get((name, ip), 0)))
        is_up = name in stats and stats[name].isup
        found.append(Interface(name, adapter.index or 0, is_up, tuple(addresses)))
    return tuple(found)


def _address(ip: IPv4Address | IPv6Address, flags: int) -> Address:
    why_not = ""
    if flags & _DUPLICATE:
        why_not = "another host on the link has it"
    elif flags & _TENTATIVE:
        why_not = "the kernel is still checking that no other host has it"
    elif flags & _DEPRECATED:
        why_not = "it is being withdrawn (deprecated)"
    return Address(ip, why_not, bool(flags & _TEMPORARY))


def _ipv6_flags(proc: Path) -> dict[tuple[str, IPv4Address | IPv6Address], int]:
    try:
        lines = (proc / "net/if_inet6").read_text("ascii", "replace").splitlines()
    except OSError:
        return {}
    found: dict[tuple[str, IPv4Address | IPv6Address], int] = {}
    for line in lines:  # address index prefix scope flags name
        columns = line.split()
        with contextlib.suppress(ValueError, IndexError):
            ip = IPv6Address(bytes.fromhex(columns[0]))
            found[columns[5], ip] = int(columns[4], 16)
    return found


def choose_interfaces(
    found: Sequence[Interface], allowed: Sequence[str] = (), denied: Sequence[str] = BRIDGES
) -> Choice:
    """Select the interfaces to use.

    Args:
        found: all interfaces.
        allowed: names, patterns of names (``eth*``) or addresses; empty: all but loopback.
        denied: the same; takes precedence over ``allowed``.
    """
    used, left_out = [], []
    for interface in found:
        denial = next((entry for entry in denied if _matches(entry, interface)), None)
        if denial is not None:
            left_out.append((interface.name, f"denied by {denial!r}"))
        elif allowed and not any(_matches(entry, interface) for entry in allowed):
            left_out.append((interface.name, "not among the interfaces that are allowed"))
        elif not allowed and interface.is_loopback:
            left_out.append((interface.name, "loopback leads to no other host"))
        elif not interface.is_up:
            left_out.append((interface.name, "its link is down"))
        elif not interface.usable:
            why = next((address.why_not for address in interface.addresses), "it has no address")
            left_out.append((interface.name, why))
        else:
            used.append(interface)
    absent = [entry for entry in allowed if not any(_matches(entry, interface) for interface in found)]
    left_out += [(entry, "no interface has this name or address") for entry in absent]
    return Choice(tuple(used), tuple(left_out))


def _matches(entry: str, interface: Interface) -> bool:
    try:
        ip = ip_address(entry.partition("%")[0])
    except ValueError:
        return fnmatchcase(interface.name, entry)
    if ip.is_loopback and interface.is_loopback:
        return True  # all of 127/8 works, though one address is listed
    return any(address.ip == ip for address in interface.addresses)


class InterfaceWatcher:
    """Calls back after a change of interfaces, addresses or routes. Uses no CPU while idle."""

    def __init__(self, changed: Callable[[], None]) -> None:
        """``changed`` runs in the loop's thread, at most every ``SPACING_S``."""
        self._changed = changed
        self._socket: socket.socket | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._called_at = float("-inf")

    def start(self) -> None:
        """Listen to netlink; poll every ``POLL_S`` if it is not available."""
        try:
            found = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
            found.setblocking(False)
            found.bind((0, _RTMGRP))
        except (OSError, AttributeError) as error:
            _log.info("netlink is not available (%s): interfaces are polled", error)
            self._poll_later()
            return
        self._socket = found
        asyncio.get_running_loop().add_reader(found.fileno(), self._readable)

    def _readable(self) -> None:
        assert self._socket is not None
        for _ in range(_MESSAGES_PER_TURN):
            try:
                self._socket.recv(1 << 16)
            except BlockingIOError:
                break
            except OSError:  # ENOBUFS: messages were lost, so there was a change
                continue
        if self._timer is None:
            loop = asyncio.get_running_loop()
            at = max(loop.time() + SETTLE_S, self._called_at + SPACING_S)
            self._timer = loop.call_at(at, self._call_back)

    def _call_back(self) -> None:
        self._timer = None
        self._called_at = asyncio.get_running_loop().time()
        self._changed()

    def _poll_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(POLL_S, self._poll)

    def _poll(self) -> None:
        self._poll_later()
        self._changed()

    def close(self) -> None:
        """Stop listening."""
        if self._timer is not None:
            self._timer.cancel()
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())
            self._socket.close()
            self._socket = None
