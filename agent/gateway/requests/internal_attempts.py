"""Performs the attempts at calls that a site makes for itself (``routing.decisions.internal_call_rules``)."""

from collections.abc import Awaitable, Callable
from typing import Any

from agent.foundation.errors import Busy, Unreachable
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding.forwarding import Forwarding, SilentSite
from agent.gateway.requests.attempt_loop import AttemptLoop
from agent.logic.routing.decisions.attempt_log import Attempt, AttemptLog, InternalCallPlan, LookUp, Verdict


class MetadataLookup(AttemptLoop):
    """Gets a model's metadata from a site that serves it."""

    def __init__(self, state: SiteState, request: InferenceRequest, forwarding: Forwarding) -> None:
        super().__init__(state, request, AttemptLog(errand=InternalCallPlan.LOOKUP))
        self._forwarding = forwarding

    async def perform(self, attempt: Attempt) -> PeerResponse:
        """Return the answer of the attempt's site."""
        assert isinstance(attempt.target, LookUp)
        return await self._forwarding.fetch_metadata(self.request, attempt.target.site)

    def judge(self, _attempt: Attempt, result: Any) -> Verdict:
        """A site that is silent is passed over, as one that cannot be reached."""
        if isinstance(result, Unreachable | SilentSite):
            return Verdict.UNREACHED
        return Verdict.FATAL if isinstance(result, Exception) else Verdict.ANSWERED


class LoadingCall(AttemptLoop):
    """Answers a call that a model's code makes while it is being loaded."""

    def __init__(
        self, state: SiteState, request: InferenceRequest, call: Callable[[], Awaitable[InferenceResponse]]
    ) -> None:
        """``call`` routes the request anew, and returns its response."""
        super().__init__(state, request, AttemptLog(errand=InternalCallPlan.LOADING_CALL))
        self._call = call

    async def perform(self, _attempt: Attempt) -> InferenceResponse:
        """Return the response of the called model."""
        return await self._call()

    def judge(self, _attempt: Attempt, result: Any) -> Verdict:
        """Say whether the called model may still become ready."""
        if isinstance(result, Busy | Unreachable):
            return Verdict.BUSY
        return Verdict.FATAL if isinstance(result, Exception) else Verdict.ANSWERED
