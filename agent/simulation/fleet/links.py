"""The network between simulated hosts: distances, loss and cuts."""

import math
from random import Random
from typing import Final

from agent.foundation.ids import SiteId
from agent.simulation.fleet.host import Host
from agent.simulation.fleet.scenario import FleetScenario
from agent.simulation.nat import RETRANSMIT_S
from agent.simulation.network import Network

FARTHEST: Final = math.sqrt(2)


class Links:
    """All hosts, and the time."""

    def __init__(self, plan: FleetScenario, rng: Random) -> None:
        """Start without hosts."""
        self.plan, self.rng = plan, rng
        self.clock = Network[SiteId](rng, lambda *_: None)
        self.hosts: dict[SiteId, Host] = {}
        self.at_address: dict[str, Host] = {}
        """By public address: the host's own, or its router's."""

    def passes(self, one: Host, other: Host) -> bool:
        """Whether both have power, and no cut separates them."""
        return one.side == other.side and one.process is not None and other.process is not None

    def one_way_s(self, one: Host, other: Host) -> float:
        """Draw the delay of a packet."""
        near_s, far_s = self.plan.rtt_s
        rtt_s = near_s + (far_s - near_s) * math.dist(one.place, other.place) / FARTHEST
        rtt_s += self.plan.router_rtt_s * ((one.router is not None) + (other.router is not None))
        return rtt_s * (0.475 + 0.05 * self.rng.random())

    def stream_s(self, one: Host, other: Host, crossings: int = 1) -> float:
        """Draw the time that TCP takes to cross the link so often; it repeats what is lost."""
        one_way_s = self.one_way_s(one, other)
        takes_s = crossings * one_way_s
        for _ in range(crossings):
            if self.rng.random() < self.plan.loss:
                takes_s += RETRANSMIT_S + 2 * one_way_s
        return takes_s
