"""Chooses among the few multiplexed connections to one site, which are called *lanes*.

On a slow link or through a relay, seconds of data wait in buffers that a gateway cannot reorder. Only a further TCP
connection gets past them. So small requests with small answers have lane 0 to themselves, and a tenant that moves more
data takes the bulk lane with the least load.

Pure: time (monotonic seconds) is passed in.
"""

from collections.abc import Callable
from typing import Final

from agent.foundation.ids import SiteId

SMALL_BYTES: Final = 4 << 10
"""The largest body in lane 0."""
SMALL_TOTAL_BYTES: Final = 32 << 10
"""The bodies of one tenant's open requests in lane 0. They take 0.16 s on a link of 200 kB/s."""
SMALL_ANSWER_BYTES: Final = 16 << 10
"""Answers come one by one, as their model finishes them."""
BULK_LANES: Final = range(1, 5)
"""With the lane of small requests, they take a third of the connections that two sites may have."""
LARGE_FOR_S: Final = 600.0
"""After a large answer, further ones are expected of its model for so long."""
KNOWN_MAX: Final = 4096
"""Paths with large answers that are remembered. A forgotten one is learned again."""

Destination = tuple[SiteId, str, int, str]
"""Site, host, port, and the jurisdiction for which requests were routed."""


class ConnectionLanes:
    """What one gateway knows of its open requests and of the answers of models."""

    def __init__(self, incoming_bytes: Callable[[Destination, int], int]) -> None:
        """``incoming_bytes`` returns what is missing of the answers that have begun to arrive in a site's lane."""
        self._incoming_bytes = incoming_bytes
        self._open_bytes: dict[tuple[Destination, int], dict[str, int]] = {}
        """By site and lane, the bodies of each tenant's open requests."""
        self._large_until: dict[str, float] = {}

    def enter(self, site: Destination, tenant: str, path: str, body_bytes: int, now: float) -> int:
        """Return the lane of a request. ``leave`` must follow when the request ends."""
        lane, tenants = 0, self._open_bytes.get((site, 0))
        if (
            body_bytes > SMALL_BYTES
            or self._large_until.get(path, now) > now
            or (tenants and tenants.get(tenant, 0) >= SMALL_TOTAL_BYTES)
            or (tenants and self._incoming_bytes(site, 0) > SMALL_ANSWER_BYTES)
        ):
            lane = self._choose_bulk_lane(site, tenant)
        tenants = self._open_bytes.setdefault((site, lane), {})
        tenants[tenant] = tenants.get(tenant, 0) + body_bytes + 1  # an empty body counts too
        return lane

    def leave(self, site: Destination, lane: int, tenant: str, body_bytes: int) -> None:
        """Note that a request has ended."""
        tenants = self._open_bytes[site, lane]
        tenants[tenant] -= body_bytes + 1
        if not tenants[tenant]:
            del tenants[tenant]
            if not tenants:
                del self._open_bytes[site, lane]

    def note_answer(self, path: str, answer_bytes: int, now: float) -> None:
        """Take the size of an answer, or of a piece of one."""
        if answer_bytes > SMALL_ANSWER_BYTES:
            if path not in self._large_until and len(self._large_until) >= KNOWN_MAX:
                self._large_until.clear()
            self._large_until[path] = now + LARGE_FOR_S

    def _choose_bulk_lane(self, site: Destination, tenant: str) -> int:
        """A tenant keeps its lane while it has requests in it, so that its burst does not fill all lanes."""
        loads = {}
        for lane in BULK_LANES:
            tenants = self._open_bytes.get((site, lane), {})
            if tenant in tenants:
                return lane
            loads[lane] = sum(tenants.values()) + self._incoming_bytes(site, lane)
        return min(loads, key=loads.__getitem__)
