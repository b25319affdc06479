"""The events and effects of ``agent.features.demand.logic.machine``."""

from collections.abc import Callable
from dataclasses import dataclass

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import Woke
from agent.wire.placement_messages import DemandCounted, HostFound, NoHostFound, PlacementCall, PlacementReply


@dataclass(frozen=True, slots=True)
class Called:
    """Another site calls; a ``Respond`` with the same number follows in the same step."""

    call: int
    sender: SiteId
    message: PlacementCall


@dataclass(frozen=True, slots=True)
class Send:
    """Call another site, and feed ``Answered`` in any case."""

    site: SiteId
    message: PlacementCall


@dataclass(frozen=True, slots=True)
class Answered:
    """A call has ended; ``reply`` is None if it has failed."""

    sent: Send
    reply: object


@dataclass(frozen=True, slots=True)
class Respond:
    """Answer a ``Called``."""

    call: int
    reply: PlacementReply


@dataclass(frozen=True, slots=True)
class LoadReplica:
    """Fetch and serve a model."""

    model: str
    reason: str


@dataclass(frozen=True, slots=True)
class EvictReplica:
    """Stop serving a model, once its requests are answered."""

    model: str
    reason: str


Event = DemandCounted | Called | Answered | Woke
Effect = Send | Respond | LoadReplica | EvictReplica | HostFound | NoHostFound
Emit = Callable[[Effect], None]
