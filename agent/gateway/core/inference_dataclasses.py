"""An inference request and its response, as the gateway's parts pass them on."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

import orjson

from agent.foundation.errors import AtollError
from agent.foundation.read_only_dataclass import read_only
from agent.gateway.core.called_tokens import CalledTokens
from agent.gateway.core.limit_stage import Permit
from agent.gateway.core.stopped_work import StoppedAttempt
from agent.logic.routing.decisions.attempt_log import Attempt
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import CALL_LIMITED, CLIENT_ERROR, OK, SERVER_ERROR, EngineCrashed, has_code
from agent.logic.serving.fair_queue import Priority
from agent.logic.serving.language_interface import SERVER_RETRY_AFTER
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.request_endings import TIMED_OUT
from agent.logic.serving.shared_memory_doorbell import NOT_RUN, RunStats
from agent.logic.serving.token_authentication import LOCAL
from agent.logic.serving.trace_context import Trace
from agent.wire.gateway_control_messages import KnownModel
from agent.wire.internal.calls import Caller


@read_only
class InferenceRequest:
    """An inference request. It never changes: a stage that adds the body, or converts it, makes a copy."""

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
    cause: "Run | None" = None
    """For a call between models: the run with which the chain began."""
    has_failed_before: bool = False
    """It was forwarded after an error at another site, so a further error says nothing about this one."""
    is_guarded: bool = False
    """The caller has made the tensors itself, and named no version; see ``agent.gateway.requests.tensor_guard``."""
    is_stream: bool = False
    """The caller gets each piece of the answer as it comes."""
    is_fallback: bool = False
    """``model`` answers in place of the one that the caller has named."""
    account: str = ""
    """The application's name if a token has proven it, at this site or the first one; otherwise empty."""
    tenant: str = LOCAL
    """Only requests of one tenant share a queue or anything that is remembered (``agent.logic.serving.tenants``)."""
    permit: Permit | None = None
    """Set at the entry site and for a call between models, if the application has limits."""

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

    @property
    def retry_after_for_client(self) -> str | None:
        """A model server's own ``Retry-After`` comes first. It travels in the body, which every release passes on."""
        if self.status != OK and SERVER_RETRY_AFTER.encode() in bytes(self.body):
            with suppress(ValueError, LookupError, TypeError):
                return str(int(orjson.loads(self.body)[SERVER_RETRY_AFTER]))
        return self.retry_after

    @property
    def is_failure(self) -> bool:
        """Whether a model has answered with an error that it might not have at another site."""
        status = self.work.error_status or self.status
        return status >= SERVER_ERROR and status != TIMED_OUT and not self.has_crashed_engine

    @property
    def has_crashed_engine(self) -> bool:
        """Whether the request would crash the engine of any site."""
        return self.status == CLIENT_ERROR and has_code(bytes(self.body), EngineCrashed.code)


OnPiece = Callable[[InferenceResponse], Awaitable[None]]
"""Takes an answer that is not the last, and returns when there is room for the next."""


async def drop_piece(_piece: InferenceResponse) -> None:
    """Take a piece of an answer that nobody wants."""


class ReceiverFailed(Exception):
    """An ``OnPiece`` has raised this exception's cause. That stops the attempt, and says nothing about its site."""


class ModelAttempt(Protocol):
    """A model version's try at a request that another version could take over; see ``requests.model_attempts``."""

    @property
    def is_late(self) -> bool:
        """Whether the attempt is cancelled for its delay."""

    @property
    def has_alternative(self) -> bool:
        """Whether the request has fallbacks."""

    def expect(self, request: InferenceRequest) -> None:
        """Take the request in the form that the model gets; raises ``Refused`` if this model may not answer it."""

    def note_start(self) -> None:
        """Note that a site gets the request."""

    def note_piece(self, *, has_content: bool) -> None:
        """Note that a piece of the answer has come."""

    def offer(self, *, has_content: bool) -> bool:
        """Return whether the caller may get this attempt's pieces. If so, all other attempts are stopped."""

    def late_error(self) -> AtollError:
        """Return the error of an attempt that another one has overtaken."""


@dataclass(slots=True, eq=False)
class Run:
    """A request's turn in this site's workers, and what is found out during it."""

    request: InferenceRequest
    attempt: Attempt
    stopped_attempts: list[StoppedAttempt]
    """Those of the whole request; see ``RequestOutcome``."""
    model_attempt: ModelAttempt | None = None
    avoided_workers: frozenset[int] = frozenset()
    """The indexes of the workers that are ejected for it."""
    worker: int | None = None
    """The index of the worker that has got it."""
    called: CalledTokens | None = None
    """Set when the code of a model gets the request."""
    identified: tuple[tuple[str, ...], tuple[tuple[str, str], ...]] | None = None
    """The ids and persons that the tap has read from the body, once for all calls that the request causes."""
