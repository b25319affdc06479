"""One simulated site: the real machine, and the ``Environment`` that it reads."""

from collections.abc import Collection, Iterable, Mapping

from agent.features.demand.logic.environment import CopyStage, Label, Neighbor, ScalingSpec
from agent.features.demand.logic.machine import DemandPlacement
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.catalog.replica_placement import TIERS
from agent.simulation.placement.gossip import Gossip
from agent.simulation.placement.topology import SiteSpec


class SimulatedSite:
    """Knows its own copies at once, and those of others by gossip. A copy that is given up loses its files."""

    def __init__(self, spec: SiteSpec, terms: Mapping[str, ScalingSpec], gossip: Gossip) -> None:
        self.spec = spec
        self.me = spec.site
        self.terms = terms
        self.room_bytes = spec.room_bytes
        self.is_metered = spec.is_metered
        self.is_alive = True
        self.ready: set[str] = set()
        self.arriving: dict[str, float] = {}
        """When each of these models will be ready."""
        self.pinned: set[str] = set()
        self.excluded: set[str] = set()
        self.coordinated_models: list[str] = []
        self.link_free_at = 0.0
        self.timer_at = NEVER
        self._gossip = gossip
        self.machine = DemandPlacement(self, 0.0)

    def why_excluded(self, model: str) -> str:
        """Why this site may not have a copy."""
        return "the deployment does not select it" if model in self.excluded else ""

    def why_unable(self, model: str) -> str:
        """Downloads and loads never fail here."""
        return self.why_excluded(model)

    def why_pinned(self, model: str) -> str:
        """Why it must keep its copy."""
        return "it is pinned" if model in self.pinned else ""

    def required(self) -> Mapping[str, str]:
        """The pinned models."""
        return {model: self.why_pinned(model) for model in sorted(self.pinned)}

    def stage(self, model: str) -> CopyStage:
        """How far a copy is."""
        return "ready" if model in self.ready else "arriving"

    def why_doubtful(self, model: str) -> str:
        """A simulated site knows all of its obstacles in advance."""
        return self.why_unable(model)

    def has_files(self, model: str) -> bool:
        """Whether the model needs no download."""
        return model in self.ready

    def holders(self, model: str) -> Collection[SiteId]:
        """The sites with a ready copy."""
        holders = self._gossip.holders[model]
        is_up_to_date = (self.me in holders) == (model in self.ready)
        return holders if is_up_to_date else holders ^ {self.me}

    def keeps_minimum(self, model: str) -> bool:
        """Whether fewer than ``replicas_min`` holders rank before this one."""
        replicas_min = self.terms[model].replicas_min
        if not replicas_min or model not in self.ready:
            return False
        ranked = self._gossip.ranked_holders(model)
        ranks = self._gossip.ranks(model)
        return len(ranked) < replicas_min or ranks[self.me] <= ranks[ranked[replicas_min - 1]]

    def nearest_copy(self, model: str, label: Label) -> Neighbor | None:
        """The nearest other holder."""
        return self._gossip.nearest_copy(self.me, model, label)

    def neighbors(self, model: str, label: Label) -> Iterable[Neighbor]:  # noqa: ARG002 - the same for all models
        """A few nearby sites of each tier."""
        return self._gossip.neighbors(self.me, label)

    def hosts(self, model: str, label: Label) -> Iterable[SiteId]:
        """All living sites within the label."""
        return [site for site in self._gossip.ranks(model) if self.allows(label, site)]

    def is_higher_tier(self, site: SiteId) -> bool:
        """Whether a site is of a higher tier than this one."""
        return TIERS.index(self._gossip.topology.specs[site].tier) > TIERS.index(self.spec.tier)

    def allows(self, label: Label, site: SiteId) -> bool:
        """Whether a site may answer such requests."""
        return not label or self._gossip.topology.allows(label, site)

    def coordinator(self, model: str) -> SiteId:
        """One of the largest living sites."""
        return next(iter(self._gossip.ranks(model)))

    def coordinated(self) -> Collection[str]:
        """The models whose coordinator is this site."""
        return self.coordinated_models

    def name_of(self, site: SiteId) -> str:
        """A site's name."""
        return self._gossip.topology.specs[site].name
