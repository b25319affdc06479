"""What placement reads of its site and the fleet. A real site and the simulator each provide it."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple, Protocol

from agent.foundation.ids import SiteId

Label = tuple[str, ...]
"""The jurisdictions in which requests may be answered; empty: anywhere."""
CopyStage = Literal["arriving", "paused", "ready", "blocked"]
"""``paused``: the download waits for the hours for transfers. ``blocked``: it cannot be fetched or loaded."""


@dataclass(frozen=True, slots=True)
class ScalingSpec:
    """A deployment that follows demand, and the size of its model."""

    replicas_min: int
    replicas_max: int
    idle_s: float
    file_bytes: int
    memory_bytes: int


class Neighbor(NamedTuple):
    """Another site, as seen from this one."""

    rtt_s: float
    site: SiteId
    is_higher_tier: bool = False


class Environment(Protocol):
    """Reading changes nothing."""

    me: SiteId
    terms: Mapping[str, ScalingSpec]
    """All models that follow demand, by name."""

    # --- this site ---
    @property
    def room_bytes(self) -> int:
        """Memory for these models together."""

    @property
    def is_metered(self) -> bool:
        """Whether this site pays for its traffic."""

    def why_excluded(self, model: str) -> str:
        """Why this site may not have a copy; empty if it may."""

    def why_unable(self, model: str) -> str:
        """Why it cannot take a copy now, memory aside, or why its copy is not arriving; empty if all is well."""

    def why_doubtful(self, model: str) -> str:
        """Why a copy that it takes now would hardly answer a waiting request; empty if it would."""

    def why_pinned(self, model: str) -> str:
        """Why it must keep its copy; empty if it need not."""

    def required(self) -> Mapping[str, str]:
        """The models that it must have whatever the demand, each with the reason."""

    def stage(self, model: str) -> CopyStage:
        """How far a copy is that this site has taken."""

    def has_files(self, model: str) -> bool:
        """Whether taking the model needs no download."""

    # --- the fleet ---
    def holders(self, model: str) -> Collection[SiteId]:
        """The sites whose copies count, this one included: they are selected, alive, not drained and ready."""

    def keeps_minimum(self, model: str) -> bool:
        """Whether this site's copy is one of the ``replicas_min``. All holders rank themselves alike."""

    def nearest_copy(self, model: str, label: Label) -> Neighbor | None:
        """The nearest other site that may answer such requests."""

    def neighbors(self, model: str, label: Label) -> Iterable[Neighbor]:
        """A few nearby sites of each tier that may take the model and are not metered, the nearest first."""

    def hosts(self, model: str, label: Label) -> Iterable[SiteId]:
        """All sites that may take the model, this one included: the largest first, metered ones last."""

    def is_higher_tier(self, site: SiteId) -> bool:
        """Whether one of the ``hosts`` is of a higher tier than this site."""

    def allows(self, label: Label, site: SiteId) -> bool:
        """Whether a site may answer such requests, and hear figures of them."""

    def coordinator(self, model: str) -> SiteId:
        """The site that counts the model's copies."""

    def coordinated(self) -> Collection[str]:
        """The models whose coordinator is this site."""

    def name_of(self, site: SiteId) -> str:
        """A site's name, for reasons."""
