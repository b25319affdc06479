"""A site and a request as ``routing.decisions.choose`` sees them, without a gateway."""

from collections import Counter
from dataclasses import dataclass, field

from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.logic.routing.decisions.attempt_log import Awaited
from agent.logic.routing.decisions.routing_context import Flow
from agent.logic.routing.retry_budget import new_hedge_budget, new_retry_budget
from agent.logic.routing.router import Router
from agent.logic.routing.site_eligibility import Eligibility, RoutingRequest, evaluate_local
from agent.wire.gateway_control_messages import ViewChange
from agent.wire.placement_messages import NoHostFound


@dataclass(frozen=True, slots=True)
class SimulatedRequest:
    """See ``routing.decisions.routing_context.Request``."""

    routing: RoutingRequest
    deadline: float
    idempotency_key: str | None = None
    is_patient: bool = True
    is_stream: bool = False
    is_default: bool = True
    header: str | None = None
    body: bytes = b""
    text_until: float = 0.0
    application: str = "simulated"
    depth: int = 0
    wants_last_only: bool = False


@dataclass(slots=True)
class _NoDemand:
    """No simulated model scales with demand."""

    waiting: Counter[Flow] = field(default_factory=Counter)
    refusals: dict[Flow, tuple[NoHostFound, float]] = field(default_factory=dict)

    def flow_of(self, routing: RoutingRequest) -> Flow:
        return routing.model.name, routing.residency

    def list_throttled(self, _now: float) -> frozenset[SiteId]:
        return frozenset()


class SimulatedSite:
    """See ``routing.decisions.routing_context.RoutingContext``. Its world sets ``wait_s`` and ``under_way``."""

    is_stopping = False
    rejoins_until = 0.0
    request_bytes_max = 1 << 26

    def __init__(self, view: ViewChange, rng: Rng) -> None:
        self.router = Router(rng)
        self.router.apply(view, 0.0)
        self.demand = _NoDemand()
        self.under_way: dict[SiteId, int] = {}
        self.retries = new_retry_budget()
        self.hedges = new_hedge_budget()
        self.held = Counter[Awaited]()
        self.wait_s = 0.0
        """The queue of its workers."""

    def is_up(self, _key: bytes) -> bool:
        """Its workers never end."""
        return True

    def eligibility(self, routing: RoutingRequest) -> Eligibility:
        """Return whether this site may answer the request, and its run time."""
        return evaluate_local(self.router.view, routing, is_worker_up=True)

    def predict_here(self, _routing: RoutingRequest, local: Eligibility, _size: int) -> tuple[Eligibility, float]:
        """Return this site with its run time, and the wait here in milliseconds."""
        return local, self.wait_s * 1000
