"""The sites of a simulated fleet, and the round trips between them."""

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from agent.features.demand.logic.environment import Label, Neighbor
from agent.foundation.ids import SiteId
from agent.logic.catalog.replica_placement import TIERS

RTT_S_PER_KM: Final = 15e-6
"""Light in a fibre that is half as long again as the straight line."""
FORWARD_S: Final = 0.002
"""What a forwarded request costs beyond the round trip."""


@dataclass(frozen=True)
class SiteSpec:
    """A site's hardware and place."""

    name: str
    tier: str
    room_bytes: int
    position_km: tuple[float, float] = (0.0, 0.0)
    """Where its region joins the backbone. Traffic between two towers passes there too."""
    uplink_rtt_s: float = 0.0
    download_bytes_per_s: float = 125e6
    run_s: float = 0.0
    """How long any model takes for a request."""
    jurisdiction: str = "EU"
    is_metered: bool = False

    @cached_property
    def site(self) -> SiteId:
        """Its identity."""
        return SiteId(hashlib.sha256(self.name.encode()).digest())

    def rtt_s(self, other: "SiteSpec") -> float:
        """Return the round trip to another site."""
        return self.uplink_rtt_s + RTT_S_PER_KM * math.dist(self.position_km, other.position_km) + other.uplink_rtt_s


class Topology:
    """What never changes in a run."""

    def __init__(self, specs: Sequence[SiteSpec]) -> None:
        self.specs = {spec.site: spec for spec in specs}
        self.neighbors = {spec.site: _sort_by_distance(spec, specs) for spec in specs}
        """For each site, all others, the nearest first."""

    def allows(self, label: Label, site: SiteId) -> bool:
        """Whether a site may answer requests with this label."""
        return not label or self.specs[site].jurisdiction in label


def _sort_by_distance(origin: SiteSpec, specs: Sequence[SiteSpec]) -> dict[SiteId, Neighbor]:
    neighbors = sorted(
        Neighbor(origin.rtt_s(spec), spec.site, TIERS.index(spec.tier) > TIERS.index(origin.tier))
        for spec in specs
        if spec is not origin
    )
    return {neighbor.site: neighbor for neighbor in neighbors}
