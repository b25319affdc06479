"""Keeps the machine that places replicas unloaded until a model follows demand."""

from typing import TYPE_CHECKING

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import Woke
from agent.logic.site.models.scaling_machine import ScalingHost, ScalingMachine
from agent.wire.catalog_documents import Deployment
from agent.wire.placement_messages import DemandCounted, PlacementCall

if TYPE_CHECKING:
    from agent.features.demand.logic.demand_placement import SitePlacement


class DormantPlacement(ScalingMachine):
    """Gives way to ``SitePlacement`` as soon as that has anything to do."""

    def __init__(self, host: ScalingHost, now: float) -> None:
        super().__init__(host, now)
        self._host = host
        self._started_at = now
        self._throttled_because = ""

    def wake(self, now: float) -> "SitePlacement":
        """Put the machine into the site, as if it had been there from the start."""
        from agent.features.demand.logic.demand_placement import SitePlacement  # noqa: PLC0415 - see the docstring

        placement = SitePlacement(self._host, self._started_at)
        self._host.replace_machine(placement)
        placement.set_throttled(self._throttled_because)
        placement.count_memory({})
        placement.read_catalog(now)
        return placement

    def read_catalog(self, now: float) -> None:
        """Only a deployment with ``replicas_max`` follows demand."""
        if any(deployment.replicas_max for deployment in self._host.rollouts.deployed.of_kind(Deployment)):
            self.wake(now)

    def set_throttled(self, reason: str) -> None:
        """Remember it for the machine."""
        self._throttled_because = reason

    def step(self, event: DemandCounted | Woke, now: float) -> None:
        """The gateway counts only the requests for models that follow demand."""
        self.wake(now).step(event, now)

    def answer(self, call: int, sender: SiteId, message: PlacementCall, now: float) -> None:
        """The other site may have a deployment sooner than this one."""
        self.wake(now).answer(call, sender, message, now)
