"""What the gateway tells and asks about the models that follow demand."""

# ruff: noqa: ARG002 - the subclass uses the arguments

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext

from agent.foundation.ids import SiteId
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.logic.routing.decisions.routing_context import Flow
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.routing.view import View
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import RemoteSite
from agent.wire.placement_messages import ONLY_HERE, DemandCounted, HostFound, NoHostFound


class DemandObserver:
    """Counts nothing. A feature replaces it; without that, no model ``follows_demand`` at this site."""

    def __init__(self, view: View, now: float) -> None:
        self.waiting = Counter[Flow]()
        self.refusals: dict[Flow, tuple[NoHostFound, float]] = {}
        """The control process's last word that no site takes a model, and when it came."""
        self.decided_at: dict[Flow, float] = {}
        """When it has last said for certain whether a request would get a copy."""
        self.on_verdict: Callable[[], None] = lambda: None
        self.post: Callable[[DemandCounted], None] = lambda _: None

    def flow_of(self, routing: RoutingRequest) -> Flow:
        """Return the flow of a request."""
        return routing.model.name, ONLY_HERE

    def note_arrival(self, routing: RoutingRequest) -> None:
        """A request has come."""

    def note_request(self, outcome: RequestOutcome, entry: ApplicationEntry | None) -> None:
        """A request has ended; ``entry``: that of its application."""

    def note_run(self, routing: RoutingRequest, outcome: RequestOutcome) -> None:
        """This site's workers have answered."""

    def note_forward(self, routing: RoutingRequest, outcome: RequestOutcome, remote: RemoteSite, size: int) -> None:
        """A forward of ``size`` bytes to another site has ended."""

    def report(self, running: Iterable[bytes], now: float) -> None:
        """It is time to ``post``. ``running``: the keys of the versions that workers have had since the last time."""

    def begin_waiting(self, flow: Flow) -> None:
        """A request waits for a copy."""

    def end_waiting(self, flow: Flow) -> None:
        """The request waits no longer."""

    def take_turn(self, model: str, wait_s_max: float) -> AbstractAsyncContextManager[None]:
        """Return the context in which a request that has waited goes to the new copy."""
        return nullcontext()

    def note_check(self, flow: Flow, now: float) -> None:
        """A balancer asks whether a model without a copy is available."""

    def note_miss(self, flow: Flow) -> None:
        """A site that should have a copy has none, so the view is out of date."""

    def note_verdict(self, verdict: HostFound | NoHostFound, now: float) -> None:
        """The control process has searched for a host."""

    def note_throttled(self, site: SiteId, now: float) -> None:
        """A site has said that it is too hot, or draws too much power, to answer others."""

    def list_throttled(self, now: float) -> frozenset[SiteId]:
        """Return the sites that have lately said so."""
        return frozenset()
