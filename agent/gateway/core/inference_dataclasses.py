"""An inference request and its response, as the gateway's parts pass them on."""

from collections.abc import AsyncGenerator, Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, Protocol

from agent.foundation.read_only_dataclass import read_only
from agent.gateway.core.application_limits import Permit
from agent.gateway.core.called_tokens import CalledTokens
from agent.gateway.core.stopped_work import StoppedAttempt
from agent.routing.site_eligibility import RoutingRequest
from agent.routing.site_selection import Host
from agent.serving.error_responses import CALL_LIMITED
from agent.serving.fair_queue import Priority
from agent.serving.model_signature import Signature
from agent.serving.outlier_detection import Attempt
from agent.serving.shared_memory_doorbell import NOT_RUN, RunStats
from agent.serving.token_authentication import LOCAL
from agent.serving.trace_context import Trace
from agent.wire.gateway_control_messages import KnownModel
from agent.wire.internal.calls import Caller

PAUSE_S: Final = 60.0
"""Longest time between two pieces of a text: to generate the next one, and for the client to read the last."""


class AttemptWatch(Protocol):
    """Follows a request that another model could take over; see ``agent.gateway.requests.fallback_watch``."""

    @property
    def is_late(self) -> bool:
        """Whether the attempt is cancelled for its delay."""

    def check(self, request: "InferenceRequest") -> None:
        """Take a request for one answer, or raise."""

    def follow(
        self, request: "InferenceRequest", answers: AsyncGenerator["InferenceResponse", None]
    ) -> AsyncGenerator["InferenceResponse", None]:
        """Pass on the answers to a request for several."""


@dataclass(slots=True)
class InferenceRequest:
    """An inference request whose headers have been read. Only the handler that reads its body changes it."""

    id: str
    routing: RoutingRequest
    """The model, and the sites that may answer."""
    header: str | None
    """``Inference-Header-Content-Length`` as given."""
    body: bytes
    deadline: float
    """Monotonic seconds."""
    application: str = LOCAL
    """The caller's name for display, which it may merely have claimed; see ``account`` and ``tenant``."""
    priority: Priority = Priority.NORMAL
    trace: Trace | None = None
    """Trace context sent by the caller."""
    is_default: bool = False
    """The caller named no version: ``model`` was the default version when the request arrived."""
    is_patient: bool = True
    """False if the site that forwarded the request would rather answer it itself than have it wait here."""
    answer_to: memoryview | None = None
    """Memory into which this site's worker may copy the body of its answer. It may overlap ``body``, which is no longer
    needed then."""
    depth: int = 0
    """Number of model-to-model calls that have led to this request."""
    idempotency_key: str | None = None
    """The caller's idempotency key; see ``agent.gateway.requests.idempotency``."""
    text_until: float = 0.0
    """End of a language model's whole answer, monotonic seconds.

    Each piece of text extends ``deadline`` up to it. 0: the deadline is fixed.
    """
    wants_last_only: bool = False
    """The caller gets the last answer only. Those before it just say that the model is at work."""
    caller: Caller | None = None
    """Set if one of the site's own processes asks, or has caused this call."""
    is_own: bool = False
    """True if an application or a stream of this site asks, or has caused this call. Only these may become samples."""
    original: tuple[bytes, str, Signature] | None = None
    """For ``ask``: the body and its Content-Type as they came, and the signature by which they became ``body``."""
    headers: Mapping[str, str] | None = None
    """As the application has sent them."""
    cause: "InferenceRequest | None" = None
    """For a call between models: the request with which the chain began."""
    identified: tuple[tuple[str, ...], tuple[tuple[str, str], ...]] | None = None
    """The ids and persons that the tap has read from the body, once for all calls that the request causes."""
    on_answer: Callable[[], None] | None = None
    """Called when an answer in pieces has begun; see ``agent.gateway.requests.stand_in_fallback``."""
    has_failed_before: bool = False
    """It was forwarded after an error at another site, so a further error says nothing about this one."""
    is_guarded: bool = False
    """The caller has made the tensors itself, and named no version; see ``agent.gateway.requests.tensor_guard``."""
    is_stream: bool = False
    """The caller gets each piece of the answer as it comes."""
    attempts: list[Attempt[Host]] = field(default_factory=list, compare=False)
    """Its runs and forwards so far; the copies that are made for them share the list."""
    unread: list["InferenceResponse"] = field(default_factory=list, compare=False)
    """The answer for an idempotency key, if it has come after the client had left. Copies share the list."""
    stopped: list[StoppedAttempt] = field(default_factory=list, compare=False)
    """Its runs, forwards and calls that were cancelled. Copies share the list."""
    avoided_workers: frozenset[int] = frozenset()
    """The indexes of this site's workers that are set aside for it."""
    worker: int | None = None
    """The index of the worker that has got it last."""
    called: CalledTokens | None = None
    """Set when the code of a model gets the request."""
    watch: AttemptWatch | None = None
    is_fallback: bool = False
    """``model`` answers in place of the one that the caller has named."""
    account: str = ""
    """The application's name if a token has proven it, at this site or the first one; otherwise empty."""
    tenant: str = LOCAL
    """Requests share a queue, or anything that is remembered, only if this is the same (``agent.serving.tenants``)."""
    permit: Permit | None = None
    """Set at the entry site and for a call between models, if the application has limits."""
    may_be_repeated: bool = False
    """An outer caller repeats it if its version is replaced, and converts the body anew; inner ones must not."""

    @property
    def is_call(self) -> bool:
        """Whether this is a call by the code of a local model; the request that caused it is counted already."""
        return self.answer_to is not None

    @property
    def model(self) -> KnownModel:
        """The model version that the request is for."""
        return self.routing.model


@read_only
class InferenceResponse:
    """The response to an inference request."""

    status: int
    body: bytes
    json_bytes: int | None
    served_by: str
    retry_after: str | None = None
    ran: RunStats = NOT_RUN
    """Measured times of the run; ``NOT_RUN`` if another site ran it."""
    is_last: bool = True
    """False if more answers to the same request follow; see ``InferenceHandler.stream``."""
    is_replayed: bool = False
    """True for the response to an earlier request with the same idempotency key."""
    run_report: str = ""
    """For the site that has forwarded the request: the value of ``load_reports.RUN_HEADER``."""
    ran_elsewhere: RunStats = NOT_RUN
    """What the site that ran it has reported (``outcome_reports``)."""

    @property
    def work(self) -> RunStats:
        """What is known of the run, wherever it was."""
        return self.ran_elsewhere if self.ran is NOT_RUN else self.ran

    @property
    def is_call_limited(self) -> bool:
        """Whether the application's limits have stopped the model's code. No other site or model may be asked then."""
        return self.work.error_status == CALL_LIMITED


def extended_deadline(deadline: float, text_until: float, now_s: float) -> float:
    """Return the deadline of the next answer, after one was taken; arguments as in ``InferenceRequest``."""
    return max(deadline, min(text_until, now_s + PAUSE_S))
