"""Where the gateway tells of the requests that have ended before their models did."""

# ruff: noqa: ARG002 - the subclass uses the arguments

from agent.foundation.ids import SiteId
from agent.gateway.core.inference_dataclasses import InferenceRequest, Run
from agent.gateway.core.peer_calls import PeerClient
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.stopped_work import UNKNOWN, SpentUsage
from agent.logic.serving.fair_queue import QueueTurn


class StoppedWorkObserver:
    """Measures nothing, and tells other sites so. A feature replaces it."""

    def __init__(self, state: SiteState, peers: PeerClient) -> None:
        self._state = state
        self._peers = peers

    def note_run(self, run: Run, outcome: RequestOutcome, turn: QueueTurn) -> None:
        """A run was cancelled or has timed out."""

    def note_forward(self, request: InferenceRequest, receiver: SiteId, whole: RequestOutcome) -> None:
        """A forward was cancelled or has timed out after it had left."""

    def note_call(self, request: InferenceRequest, outcome: RequestOutcome) -> None:
        """A call of another model was cancelled."""

    def keep(self, sender: SiteId, tenant: str, request_id: str, outcome: RequestOutcome) -> None:
        """The site that has forwarded a request has not waited for its end, and may ask ``hand_over``."""

    async def hand_over(self, sender: SiteId, tenant: str, request_id: str) -> SpentUsage:
        """Return what was done for a request of that site."""
        return UNKNOWN

    def bill(self, outcome: RequestOutcome) -> None:
        """A request that has entered the fleet here was stopped, and is about to be counted."""
