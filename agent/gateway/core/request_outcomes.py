"""The record of how a request has ended, for every protocol and kind of model.

A request has one record at each site that it reaches, and so has each attempt at it: a run at this site, or a forward.
Only one of them has ``is_entry``. Summing those counts a request once, however often it was retried or hedged.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Unreachable
from agent.foundation.read_only_dataclass import read_only
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, ModelAttempt, ReceiverFailed
from agent.gateway.core.limit_stage import Permit
from agent.gateway.core.stopped_work import StoppedAttempt
from agent.logic.routing.decisions.routing_context import extended_deadline
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.called_models import CalledModel
from agent.logic.serving.error_responses import (
    CALL_LIMITED,
    CANCELLED,
    CLIENT_ERROR,
    OK,
    SERVER_ERROR,
    UNAVAILABLE,
    RequestLost,
    deadline_exceeded,
    error_message,
    is_memory_shortage,
    status_of,
)
from agent.logic.serving.request_endings import Ending, ending_of
from agent.logic.serving.shared_memory_doorbell import NOT_RUN, RunStats
from agent.logic.serving.trace_context import Trace
from agent.wire.gateway_control_messages import KnownModel

EARLY_S_MAX: Final = 0.5
EARLY_SHARE_MAX: Final = 0.1
"""A caller that leaves so shortly before the deadline has timed out: its own clock has started sooner."""


class Declined(Unreachable):
    """An error response for which others were asked in vain. The client gets 503, even if a model has failed."""

    def __init__(self, what: str, *, why: str, response: InferenceResponse) -> None:
        super().__init__(what, why=why)
        self.response = response
        self.failure_status = _find_hidden_failure(response)


def _find_hidden_failure(response: InferenceResponse) -> int:
    """Return the status for a failure that an error response presents as an overload; otherwise 0.

    A version that always lacks memory must not pass its rollout.
    """
    if response.status == UNAVAILABLE and is_memory_shortage(response.body):
        return SERVER_ERROR
    return response.work.error_status


@read_only
class Usage:
    """The tokens of a request."""

    prompt_tokens: int = 0
    cached_tokens: int = 0
    """The part of ``prompt_tokens`` that the model knew from an earlier request."""
    answer_tokens: int = 0
    is_estimate: bool = False

    def plus(self, ran: RunStats) -> "Usage":
        """Return the sum of these tokens and those of a run."""
        return Usage(
            self.prompt_tokens + ran.prompt_tokens + ran.cached_tokens,
            self.cached_tokens + ran.cached_tokens,
            self.answer_tokens + ran.answer_tokens,
            self.is_estimate or ran.is_estimate,
        )

    def minus(self, counted: "Usage") -> "Usage":
        """Return the tokens beyond those that are counted already."""
        return Usage(
            max(0, self.prompt_tokens - counted.prompt_tokens),
            max(0, self.cached_tokens - counted.cached_tokens),
            max(0, self.answer_tokens - counted.answer_tokens),
            self.is_estimate,
        )


NO_USAGE: Final = Usage()


@dataclass(slots=True)
class RequestOutcome:
    """How a request ended, or one attempt at it. Handlers pass it each answer, and ``Measurement`` finishes it."""

    application: str = ""
    model: KnownModel | None = None
    """None until the request is read."""
    requested: str = ""
    """The name of the model that the application has asked; ``model`` is another if a fallback has taken over."""
    is_entry: bool = False
    """It is the whole request, at the site that the application has asked, and no replay for an idempotency key."""
    site: str = ""
    """Name of the site that has answered."""
    server: str = ""
    """The model server that has answered there."""
    trace: Trace | None = None
    account: str = ""
    """See ``InferenceRequest.account``."""
    routing: RoutingRequest | None = None
    """Set once the request is read."""
    permit: Permit | None = None
    """What the request holds of its application's limits."""
    is_fallback: bool = False
    """``model`` answers in place of the one that the caller has named."""
    model_attempt: ModelAttempt | None = None
    """Set while a model version has the request that another one could take over."""
    deadline: float = math.inf
    text_until: float = 0.0
    """As in ``InferenceRequest``."""
    has_own_deadline: bool = False
    """The client has chosen the deadline, so to miss it is like hanging up."""
    is_stopped: bool = False
    """It has ended before its model did, so that the figures of the work come later."""
    stopped_attempts: list[StoppedAttempt] = field(default_factory=list)
    """The request's runs, forwards and calls that have ended so."""
    unread: InferenceResponse | None = None
    """The answer for an idempotency key, if it has come after the client had left."""

    ending: Ending = Ending.FAILED
    status: int = 0
    """The HTTP status that stands for the ending. The client of a broken stream has got 200."""
    error: str = ""
    has_begun: bool = False
    """A piece of a stream has come, other than a keepalive."""
    is_complete: bool = False
    """The last answer has come."""
    is_lost: bool = False
    """The request was lost with a model worker or a connection."""
    lacks_memory: bool = False
    is_limited: bool = False
    """One of the application's own limits has refused it."""
    is_awaited: bool = False
    """It is in ``UsageCounts.under_way``."""
    has_place: bool = False
    """Its application has no limits, and it is counted by ``ApplicationLimits.take_place``."""
    is_cut_off: bool = False
    """It is limited only because the site cannot get a larger share."""
    is_cut_short: bool = False
    """The client's own deadline, or the time for a whole text, has ended it. Usage counts that as stopped."""
    blames_input: bool = False
    """The stream's error has blamed the request. For its model, a broken stream is a failure all the same."""
    is_unsent: bool = False
    """No connection to the other site could be made."""
    is_from_model: bool = False
    """The answer is a worker's, and not the refusal of a gateway."""
    on_piece: Callable[[], None] | None = None
    """Called for each piece of a stream, other than a keepalive."""

    begun_s: float = 0.0
    """Monotonic seconds; the other times count from it."""
    first_s: float = 0.0
    """Time to the first token or piece, or else to the only answer; 0 if there was none."""
    progress_s: float = 0.0
    """Time to the latest piece that was no keepalive."""
    heard_s: float = 0.0
    """Time to the latest piece of any kind."""
    took_s: float = 0.0
    """Time to the end."""

    usage: Usage = NO_USAGE
    compute_us: int = 0
    """See ``RunStats``; wherever it ran."""
    called: tuple[CalledModel, ...] = ()
    """The models that its code has called. ``usage`` includes their tokens."""
    has_parts: bool = False
    answer_bytes: int = 0
    ran: RunStats = NOT_RUN
    """Of the latest answer, if this site has run it."""
    last: InferenceResponse | None = None
    """The latest answer."""

    @property
    def silent_s(self) -> float:
        """How long nothing but keepalives had come before the end."""
        return self.took_s - self.progress_s

    @property
    def is_rejected(self) -> bool:
        """Whether a model's code, or a limit on its calls, has ended the request after it had used language models."""
        has_code = self.model is not None and self.model.kind.calls_models
        return has_code and (self.ending is Ending.INVALID or self.blames_input) and self.usage.prompt_tokens > 0

    @property
    def is_unmeasured(self) -> bool:
        """Whether answers have come without their compute time, as from a site of 0.4."""
        return (self.ending is Ending.ANSWERED or self.has_begun) and not self.compute_us

    @property
    def is_broken(self) -> bool:
        """Whether an error is a failure, whatever its status says."""
        if self.status == CLIENT_ERROR and self.model is not None:
            kind = self.model.kind
            # Only Atoll's own engine is believed if it blames the request in mid-stream, for a schema that costs too
            # much. vLLM, for one, gives its own faults this status there.
            return self.has_begun and (kind.passes_through or not kind.takes_text)
        return (self.has_begun or self.is_lost) and self.status != CALL_LIMITED

    def take(self, request: InferenceRequest) -> None:
        """Note what is asked, and until when."""
        self.account = request.account
        self.routing = request.routing
        self.model = request.routing.model
        self.deadline = request.deadline
        self.text_until = request.text_until

    def answered(self, response: InferenceResponse) -> None:
        """Take an answer, or one piece of a stream; an error has its reason in the body."""
        work = response.work
        self.status = work.error_status or response.status
        self.site = response.served_by
        self.ran = response.ran
        self.last = response
        self.is_complete = response.is_last
        self.is_entry &= not response.is_replayed
        self.answer_bytes += len(response.body)
        self.heard_s = monotonic_s() - self.begun_s
        if work.compute_us and not self.has_parts:
            self.compute_us = work.compute_us
        if work.called:
            self.called = work.called
        has_news = bool(response.body)
        if work.is_text:
            if work.answer_tokens <= self.usage.answer_tokens:  # code has only the tokens of its calls
                has_news = has_news and self.model is not None and self.model.kind.calls_models
            else:
                has_news = True
            self.server = work.server
            if not self.has_parts:
                self.usage = NO_USAGE.plus(work)

        if response.status >= CLIENT_ERROR:
            self.status = _find_hidden_failure(response) or response.status
            self.is_limited = self.status == CALL_LIMITED and not self.usage.prompt_tokens  # else it is billed
            self.lacks_memory = is_memory_shortage(response.body)
            is_failure = response.status >= SERVER_ERROR or self.has_begun
            self.error = error_message(response.body) if is_failure else ""
            return
        self.error = f"the answer of the model server at {work.server} has an error" if work.error_status else ""
        if has_news or response.is_last:
            self.has_begun |= not response.is_last
            self.progress_s = self.heard_s
            self.first_s = self.first_s or self.heard_s
            if not response.is_last and self.on_piece is not None:
                self.on_piece()

    def add_part(self, response: InferenceResponse) -> None:
        """Add the tokens of one of several requests into which this one is divided."""
        self.has_parts = True
        self.compute_us += response.work.compute_us
        self.usage = self.usage.plus(response.work)

    def fail(self, error: AtollError) -> None:
        """Take the error that ends the request."""
        if isinstance(error, Declined) and error.failure_status:
            self.status = error.failure_status
        elif self.status < CLIENT_ERROR:
            self.status = status_of(error)
        self.error = str(error)
        self.is_lost |= isinstance(error, RequestLost)

    def stop(self) -> None:
        """Note that the client has left. Clients do so after an error or the last piece, which keep their meaning."""
        if self.status < CLIENT_ERROR and not self.is_complete:
            self.status = CANCELLED
            self.error = "given up"


class Measurement:
    """Finishes the outcome of a ``with`` block, and passes it to ``record``."""

    __slots__ = ("_record", "outcome")

    def __init__(self, outcome: RequestOutcome, record: Callable[[RequestOutcome], None]) -> None:
        outcome.begun_s = monotonic_s()
        self.outcome = outcome
        self._record = record

    def __enter__(self) -> RequestOutcome:
        """Return the outcome."""
        return self.outcome

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        """Record it."""
        outcome = self.outcome
        outcome.took_s = monotonic_s() - outcome.begun_s
        if error is not None:
            self._note_exception(error)
        if outcome.status == OK:
            outcome.ending = Ending.ANSWERED
        else:
            self._find_ending()
        self._record(outcome)

    def _find_ending(self) -> None:
        outcome = self.outcome
        outcome.ending = ending_of(outcome.status, is_broken=outcome.status >= CLIENT_ERROR and outcome.is_broken)
        if outcome.status < SERVER_ERROR and outcome.ending is Ending.FAILED:
            outcome.blames_input = outcome.status == CLIENT_ERROR
            outcome.status = SERVER_ERROR
        if outcome.status == CANCELLED:
            outcome.is_stopped = True
        elif outcome.ending is Ending.HUNG:
            outcome.is_stopped = True
            if outcome.has_own_deadline:
                outcome.is_cut_short = outcome.took_s >= self._time_out_s()
            elif outcome.has_begun and outcome.usage.answer_tokens:
                outcome.is_cut_short = self._has_used_all_time()

    def _has_used_all_time(self) -> bool:
        """A time-out that comes sooner is for a model that has fallen silent."""
        return monotonic_s() >= max(self.outcome.deadline, self.outcome.text_until) - EARLY_S_MAX

    def _note_exception(self, error: BaseException) -> None:
        outcome = self.outcome
        if outcome.is_entry and outcome.unread is not None:
            outcome.answered(outcome.unread)  # the client gets it as a replay, which is not counted
        if isinstance(error, AtollError):
            outcome.fail(error)
        elif isinstance(error, asyncio.CancelledError) and self._has_timed_out():
            outcome.fail(deadline_exceeded())
        elif isinstance(error, asyncio.CancelledError | ReceiverFailed):
            outcome.stop()
        else:
            outcome.status = SERVER_ERROR
            outcome.error = "a defect"

    def _has_timed_out(self) -> bool:
        """gRPC, a forwarding site and the sender of a stream all cancel the work when its deadline passes."""
        outcome = self.outcome
        if outcome.is_complete:
            return False
        is_late = outcome.model_attempt is not None and outcome.model_attempt.is_late
        return is_late or outcome.took_s >= self._time_out_s()

    def _time_out_s(self) -> float:
        """Return the time after which the end of the request is that of its deadline."""
        outcome = self.outcome
        deadline = outcome.deadline
        if outcome.heard_s:
            deadline = extended_deadline(deadline, outcome.text_until, outcome.begun_s + outcome.heard_s)
        elif outcome.begun_s + outcome.took_s > deadline + EARLY_S_MAX:  # only its attempt has seen the keepalives
            deadline = max(deadline, outcome.text_until)
        allowed_s = deadline - outcome.begun_s
        return allowed_s - min(EARLY_S_MAX, EARLY_SHARE_MAX * allowed_s)
