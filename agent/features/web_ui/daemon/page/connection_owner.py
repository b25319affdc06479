"""Tells whose browser a connection comes from, for sessions that only their owner may use.

All users of a machine have the address 127.0.0.1, and a browser sends its cookies to every port there. So a web server
of another user could get hold of a session's cookie. Linux tells who has opened a connection of this machine
(proc_pid_net(5)).
"""

import asyncio
import sys
from ipaddress import IPv4Address, ip_address
from pathlib import Path

TABLES = Path("/proc/self/net")
IPV4_IN_IPV6 = bytes(10) + b"\xff\xff"
"""How an address of IPv4 begins for programs that use IPv6 sockets for everything (RFC 4291, section 2.5.5.2)."""
READS_MAX = 3
"""Linux prints a table in pieces, and may leave a socket out if others close meanwhile.

That would sign its user out.
"""
_USER, _INODE = 7, 9
"""Columns of the tables."""


def browser_address(transport: asyncio.BaseTransport, tables: Path = TABLES) -> str:
    """The browser's address, and if it runs on this machine also the id of its user: ``127.0.0.1 user 1000``."""
    browser, here = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
    if not browser or not here:
        return ""  # it is gone already
    return owner_address(browser, here, tables)


def owner_address(browser: tuple[str, int], here: tuple[str, int], tables: Path = TABLES) -> str:
    """As ``browser_address``, for the two ends of a connection."""
    ends = [(_packed(host), port) for host, port, *_ in (browser, here)]
    for _ in range(READS_MAX if ip_address(browser[0]).is_loopback else 1):
        user = ""
        if all(host.startswith(IPV4_IN_IPV6) for host, _ in ends):
            user = _user(tables / "tcp", [_format_endpoint(host[-4:], port) for host, port in ends])
        if user := user or _user(tables / "tcp6", [_format_endpoint(host, port) for host, port in ends]):
            return f"{browser[0]} user {user}"
    return str(browser[0])


def _user(table: Path, ends: list[str]) -> str:
    """Who has the socket between these two ends; empty if it is not there."""
    try:
        text = table.read_text(encoding="ascii")
    except OSError:
        return ""
    at = text.find(f" {ends[0]} {ends[1]} ")
    if at < 0:
        return ""
    row = text[text.rfind("\n", 0, at) + 1 : text.find("\n", at)].split()
    # Linux shows a socket that its program has closed as one of root.
    return row[_USER] if row[_INODE] != "0" else "unknown"


def _packed(host: str) -> bytes:
    """The address in 16 bytes; one of IPv4 as programs see it that use IPv6 sockets for everything."""
    address = ip_address(host.partition("%")[0])
    return IPV4_IN_IPV6 + address.packed if isinstance(address, IPv4Address) else address.packed


def _format_endpoint(packed: bytes, port: int) -> str:
    """An end of a connection as the kernel prints it: words of 32 bits in the machine's byte order."""
    words = [packed[at : at + 4] for at in range(0, len(packed), 4)]
    return f"{''.join(f'{int.from_bytes(word, sys.byteorder):08X}' for word in words)}:{port:04X}"
