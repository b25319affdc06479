"""Guesses which other sites have an adapter in their engine's memory, without any gossip.

Thousands of adapters may come and go there in a minute. So a site only says with each answer how long it takes to load
one of that base model, and the sender assumes that an adapter is still loaded where it has lately been answered. That
also makes it true: requests return to the site, and the adapters spread over the sites.

Pure: time (monotonic seconds) is passed in.
"""

from typing import Final, TypeVar

from agent.foundation.ids import SiteId

LOADED_S: Final = 300.0
"""For so long after its last answer, an adapter is taken to be loaded, and a reported load time to hold."""
ADAPTERS_MAX: Final = 8192
BASES_MAX: Final = 256
SITES_MAX: Final = 8
"""Adapters, base versions, and sites for each of them; the one heard of longest ago is dropped."""

K = TypeVar("K")
V = TypeVar("V")


class LoadedAdapters:
    """What one sender has learned."""

    def __init__(self) -> None:
        self._answered_at: dict[bytes, dict[SiteId, float]] = {}
        self._reports: dict[bytes, dict[SiteId, tuple[int, float]]] = {}
        """By base version: the load time that a site has reported, and when."""

    def answered(self, adapter: bytes, site: SiteId, now_s: float) -> None:
        """Note that a site has answered with an adapter."""
        sites = self._answered_at.get(adapter, {})
        _put_last(sites, site, now_s, SITES_MAX)
        _put_last(self._answered_at, adapter, sites, ADAPTERS_MAX)

    def reported(self, base: bytes, site: SiteId, load_us: int, now_s: float) -> None:
        """Note how long a site takes to load an adapter of a base version; 0: it has all of them in memory."""
        sites = self._reports.get(base, {})
        _put_last(sites, site, (load_us, now_s), SITES_MAX)
        _put_last(self._reports, base, sites, BASES_MAX)

    def find(self, adapter: bytes, base: bytes, now_s: float) -> tuple[set[SiteId], int]:
        """Return the sites that probably have an adapter loaded, and the time to load it at any other."""
        since = now_s - LOADED_S
        times_us = {site: load_us for site, (load_us, at) in self._reports.get(base, {}).items() if at > since}
        loaded = {site for site, at in self._answered_at.get(adapter, {}).items() if at > since}
        loaded.update(site for site, load_us in times_us.items() if not load_us)
        return loaded, max(times_us.values(), default=0)


def _put_last(table: dict[K, V], key: K, value: V, size_max: int) -> None:
    table.pop(key, None)
    table[key] = value
    if len(table) > size_max:
        del table[next(iter(table))]
