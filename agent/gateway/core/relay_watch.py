"""Notices within two seconds that a relay has frozen, and moves its requests to another one.

The kernel of a frozen machine or process keeps its connections open. So when a request hears nothing through a relay,
the control process probes the relay; a long computation at the other site is no reason to give up.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from agent.drivers.network.connection_pool import SitePool
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import link_limit_s
from agent.wire.gateway_control_messages import RemoteSite

LOOK_S: Final = 0.2
SILENT_S: Final = 0.5
"""Silence after which the relay is probed, and after which a suspect relay is left."""
PROBE_AGAIN_S: Final = 1.0


class RelayWatch:
    """Watches the relayed connections of some pools."""

    def __init__(self, pools: Sequence[SitePool], doubt: Callable[[SiteId], None]) -> None:
        """``doubt`` has a member probed."""
        self._pools, self._doubt = pools, doubt
        self._sites: Mapping[SiteId, RemoteSite] = {}
        self._probed_at: dict[SiteId, float] = {}
        self._timer: asyncio.TimerHandle | None = None

    def follow(self, sites: Mapping[SiteId, RemoteSite]) -> None:
        """Take the current list of members."""
        self._sites = sites
        for pool in self._pools:
            pool.close_relayed(self._has_failed)
            pool.retire_relayed(lambda site: site in self._sites and self._sites[site].is_unrelayed)

    def request_relayed(self) -> None:
        """A request is being sent through a relay."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look)

    def close(self) -> None:
        """Stop watching."""
        if self._timer is not None:
            self._timer.cancel()

    def _look(self) -> None:
        self._timer, now = None, asyncio.get_running_loop().time()
        self._probed_at = {site: at for site, at in self._probed_at.items() if now < at + PROBE_AGAIN_S}
        for pool in self._pools:
            pool.close_relayed(self._has_failed)
            if (silent := pool.silent_relays(SILENT_S)) is None:
                continue
            self.request_relayed()
            for relay in silent - self._probed_at.keys():
                self._probed_at[relay] = now
                self._doubt(relay)

    def _has_failed(self, relay: SiteId, site: SiteId, silence_s: float) -> bool:
        """Whether the relay is dead, or suspect while the site has a better home."""
        if relay not in self._sites:
            return True
        if self._is_alive(relay) or site not in self._sites:
            return False
        if silence_s < link_limit_s(SILENT_S, self._sites[site].link_s, 1):
            return False
        return any(map(self._is_alive, self._sites[site].homes))

    def _is_alive(self, site: SiteId) -> bool:
        return site in self._sites and self._sites[site].status == "alive"
