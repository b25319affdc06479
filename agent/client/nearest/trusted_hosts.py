"""Where the user lets the client send its token and data. Any member can announce any address."""

from collections.abc import Iterable, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from urllib.parse import urlsplit

from agent.client.progress import warn
from agent.config.field_validators import is_plain_beyond_loopback
from agent.foundation.errors import UsageError
from agent.foundation.public_urls import host_of_public_url

SEEDS_MAX = 16
"""URLs that a user may give; each measurement contacts all of them."""


class TrustedHosts:
    """The arguments ``url`` and ``nearest_of`` of a client."""

    def __init__(self, url: str | None, nearest_of: object, *, allows_plain_http: bool = True) -> None:
        """Raise ``UsageError`` for an entry that is no URL, host, ``*.DOMAIN``, network or ``*``.

        ``allows_plain_http``: also to other machines, unless ``url`` has TLS.
        """
        if url is None:
            raise UsageError("nearest_of needs a site to begin with", mend="give url= too")
        self._needs_tls = url.startswith("https://")
        self._allows_plain_http = allows_plain_http
        self._has_warned = False
        self._names: list[tuple[str, int | None]] = []
        """Hosts and patterns, each with its port if only that one is allowed."""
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
        return url == self.seeds[0] or self._matches(url)

    def warn_if_none_matches(self, source: str, listed: Sequence[str]) -> None:
        """Warn once. A misspelt ``nearest_of`` would otherwise go unnoticed until ``url`` is down."""
        if self._has_warned or any(map(self._matches, listed)) or source != self.seeds[0]:
            return
        self._has_warned = True
        others = [url for url in listed if url != source]
        why = "it lists no other site with a public_url that this request may use"
        if others:
            why = f"they have other addresses or lack TLS, such as {others[0]!r:.100}"
        warn(f"atoll: nearest_of matches none of the sites that {source} lists, so none can take over: {why}")

    def _matches(self, url: str) -> bool:
        host = host_of_public_url(url)
        if host is None or (self._needs_tls and not url.startswith("https://")):
            return False
        if is_plain_beyond_loopback(url) and not self._allows_plain_http:
            return False
        port = urlsplit(url).port or (443 if url.startswith("https://") else 80)
        names = [name for name, only_port in self._names if only_port in (None, port)]
        if url in self.seeds[1:] or "*" in names or host in names:
            return True
        try:
            address = ip_address(host)
        except ValueError:
            return any(host.endswith(name[1:]) for name in names if name.startswith("*."))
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
        if is_plain_beyond_loopback(url) and not self._allows_plain_http:
            mend = "use https://; or give plain_http=True, if you trust the network"
            raise UsageError(f"{url} would get the token unencrypted", mend=mend)
        if len(self.seeds) >= SEEDS_MAX:
            raise UsageError(f"there are more than {SEEDS_MAX} URLs", mend="name further sites by their hosts only")
        self.seeds.append(url.rstrip("/"))

    def _add_hosts(self, entry: object) -> None:
        text = entry.lower() if isinstance(entry, str) else ""
        try:
            self._networks.append(ip_network(text, strict=False))
        except ValueError:
            self._add_name(text, entry)

    def _add_name(self, text: str, entry: object) -> None:
        if text == "*":
            self._names.append((text, None))
            return
        url = f"{'https' if self._needs_tls else 'http'}://{text.removeprefix('*.')}"
        host = host_of_public_url(url)
        if host is None:
            raise UsageError(
                f"nearest_of has {entry!r}, which names no hosts",
                mend='give a URL, a host, a domain like "*.ai.example.org", or a network like "203.0.113.0/24"',
            ) from None
        port, is_domain = urlsplit(url).port, text.startswith("*.")
        self._names.append((f"*.{host}" if is_domain else host, port))
        if port and not is_domain:
            self._add_seed(url)
