"""What ``choose`` may know of a request and of its site. The gateway and the simulator both provide it."""

from collections import Counter
from collections.abc import Mapping
from typing import Final, Protocol

from agent.foundation.ids import SiteId
from agent.logic.routing.decisions.attempt_log import Awaited
from agent.logic.routing.retry_budget import Budget
from agent.logic.routing.router import Router
from agent.logic.routing.site_eligibility import Eligibility, RoutingRequest
from agent.wire.placement_messages import NoHostFound

DEPTH_MAX: Final = 1
"""Deeper calls between models are not repeated, because the repetitions of all levels would multiply."""
PAUSE_S: Final = 60.0
"""Longest time between two pieces of a text: to generate the next one, and for the client to read the last."""
HELD_BACK_S_MAX: Final = 45.0
"""A stream without content is kept from its client for so long. Reverse proxies wait 60 s for a response's headers."""

Flow = tuple[str, tuple[str, ...]]
"""A model's name, and where its requests may be answered."""


class Request(Protocol):
    """The part of ``agent.gateway.core.inference_dataclasses.InferenceRequest`` that decisions depend on."""

    @property
    def routing(self) -> RoutingRequest:
        """The model, and the sites that may answer."""

    @property
    def header(self) -> str | None:
        """The length of the body's JSON part, as given."""

    @property
    def body(self) -> bytes:
        """Only its size counts."""

    @property
    def deadline(self) -> float:
        """Monotonic seconds."""

    @property
    def text_until(self) -> float:
        """Each piece of a text extends the deadline up to this time."""

    @property
    def application(self) -> str:
        """The name under which its failures are remembered."""

    @property
    def idempotency_key(self) -> str | None:
        """With a key, the request must not run twice."""

    @property
    def depth(self) -> int:
        """Number of calls between models that have led to it."""

    @property
    def is_default(self) -> bool:
        """The caller has named no version."""

    @property
    def is_patient(self) -> bool:
        """False if its sender would rather answer it than have it wait here."""

    @property
    def is_stream(self) -> bool:
        """The caller gets each piece of the answer as it comes."""

    @property
    def wants_last_only(self) -> bool:
        """The pieces before the last only say that the model is at work."""


class Demand(Protocol):
    """What is known of the models that scale with demand."""

    @property
    def waiting(self) -> Counter[Flow]:
        """The requests that wait for a replica."""

    @property
    def refusals(self) -> Mapping[Flow, tuple[NoHostFound, float]]:
        """The last word that no site takes a model, and when it came."""

    def flow_of(self, routing: RoutingRequest) -> Flow:
        """Return the flow of a request."""

    def list_throttled(self, now: float, /) -> frozenset[SiteId]:
        """Return the sites that are too hot, or draw too much power, to answer others."""


class RoutingContext(Protocol):
    """One site's knowledge of the cluster, of its own workers, and of its budgets."""

    @property
    def router(self) -> Router:
        """The view of the cluster, with the health and latency of the sites."""

    @property
    def demand(self) -> Demand:
        """See ``Demand``."""

    @property
    def under_way(self) -> Mapping[SiteId, int]:
        """How many requests of this site each other site has not answered yet."""

    @property
    def retries(self) -> Budget:
        """For ``Reason.RETRY``."""

    @property
    def hedges(self) -> Budget:
        """For ``Reason.HEDGE``."""

    @property
    def held(self) -> Counter[Awaited]:
        """The requests that are held at this site."""

    @property
    def is_stopping(self) -> bool:
        """Whether the site has been told to stop."""

    @property
    def rejoins_until(self) -> float:
        """Until then, this restarted site may not have met the servers of a model again."""

    @property
    def request_bytes_max(self) -> int:
        """The largest body that may go to another site."""

    def is_up(self, key: bytes, /) -> bool:
        """Whether there is a process that can run the model."""

    def eligibility(self, routing: RoutingRequest) -> Eligibility:
        """Return whether this site may answer the request, and its run time."""

    def predict_here(
        self, routing: RoutingRequest, local: Eligibility, size: int, /
    ) -> tuple[Eligibility, float] | None:
        """Return this site with its run time for a request of this size class, and the wait in milliseconds.

        None if the request should stay, because the time is unknown until it has run.
        """


def may_repeat(request: Request) -> bool:
    """Whether a request that a model has got may run again. Only its first site knows of its idempotency key."""
    return request.idempotency_key is None and not request.routing.hops and request.depth <= DEPTH_MAX


def extended_deadline(deadline: float, text_until: float, now_s: float) -> float:
    """Return the deadline of the next piece of a text, after one has come."""
    return max(deadline, min(text_until, now_s + PAUSE_S))
