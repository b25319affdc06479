"""Where the user lets the client send its token and data. Any member can announce any address."""

from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from agent.foundation.errors import UsageError
from agent.foundation.public_urls import host_of_public_url

SEEDS_MAX = 16
"""URLs that a user may give; each measurement contacts all of them."""


class TrustedHosts:
    """The arguments ``url`` and ``nearest_of`` of a client."""

    def __init__(self, url: str | None, nearest_of: object) -> None:
        """Raise ``UsageError`` for an entry that is no URL, host, ``*.DOMAIN``, network or ``*``."""
        if url is None:
            raise UsageError("nearest_of needs a site to begin with", mend="give url= too")
        self._needs_tls = url.startswith("https://")
        self._names: list[str] = []
        self._networks: list[IPv4Network | IPv6Network] = []
        self.seeds: list[str] = []
        """The URLs that the user has given, ``url`` first."""
        self._add_seed(url)
        entries = nearest_of if isinstance(nearest_of, Iterable) and not isinstance(nearest_of, str) else [nearest_of]
        for entry in entries:
            if isinstance(entry, str) and "://" in entry:
                self._add_seed(entry)
            else:
                self._add_hosts(entry)

    def allows(self, url: str) -> bool:
        """Whether the client may contact a URL that a site has listed."""
        host = host_of_public_url(url)
        if host is None or (self._needs_tls and not url.startswith("https://")):
            return False
        if url in self.seeds or "*" in self._names:
            return True
        try:
            address = ip_address(host)
        except ValueError:
            return any(host.endswith(name[1:]) if name.startswith("*.") else host == name for name in self._names)
        return any(address in network for network in self._networks)

    def _add_seed(self, url: str) -> None:
        if host_of_public_url(url) is None:
            raise UsageError(
                "a URL is not the address of a site",
                why="it needs a scheme and a host, and can have no user or path",
                mend="write one like https://berlin.ai.example.org",
            )
        if self._needs_tls and not url.startswith("https://"):
            raise UsageError(f"{url} would get the token unencrypted", why="url has TLS", mend="use https:// for all")
        if len(self.seeds) >= SEEDS_MAX:
            raise UsageError(f"there are more than {SEEDS_MAX} URLs", mend="name further sites by their hosts only")
        self.seeds.append(url.rstrip("/"))

    def _add_hosts(self, entry: object) -> None:
        text = entry.lower() if isinstance(entry, str) else ""
        try:
            self._networks.append(ip_network(text, strict=False))
        except ValueError:
            name = text.removeprefix("*.")
            if text != "*" and host_of_public_url(f"https://{name}") != name:
                raise UsageError(
                    f"nearest_of has {entry!r}, which names no hosts",
                    mend='give a URL, a host, a domain like "*.ai.example.org", or a network like "203.0.113.0/24"',
                ) from None
            self._names.append(text)
