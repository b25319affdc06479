"""Records how each inference request ended: in the metrics, the log and, if it was forwarded, the audit log."""

import asyncio
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.gateway.core.control_channel import ControlChannel
from agent.gateway.core.failed_and_slow_request_log import RequestLog
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_spans import Kind
from agent.gateway.core.shared_state import SiteState
from agent.routing.site_eligibility import RoutingRequest
from agent.serving.error_responses import (
    CANCELLED,
    CLIENT_ERROR,
    FORBIDDEN,
    SERVER_ERROR,
    RequestLost,
    error_message,
    status_of,
)
from agent.serving.shared_memory_doorbell import NOT_RUN, RunStats
from agent.serving.trace_context import SPAN_BYTES, Trace
from agent.wire.gateway_control_messages import KnownModel
from agent.wire.history_points import WHOLE_SITE

OUTCOME_CHARS_MAX = 200


@dataclass(slots=True)
class RequestOutcome:
    """How a request ended, or one attempt at it."""

    status: int = 0
    """HTTP status; 0 after a defect of this program."""
    error: str = ""
    begun_s: float = 0.0
    """Monotonic seconds."""
    first_s: float = 0.0
    """Time to the first answer; 0 if there was none."""
    took_s: float = 0.0
    """Time to the last answer."""
    answer_bytes: int = 0
    ran: RunStats = NOT_RUN
    is_lost: bool = False
    """The request was lost with a model worker."""
    model: KnownModel | None = None
    """None until the request is read."""
    trace: Trace | None = None

    def answered(self, response: InferenceResponse) -> None:
        """Copy the outcome from the response; an error response has its reason in the body."""
        self.status, self.ran = response.status, response.ran
        self.first_s = self.first_s or monotonic_s() - self.begun_s
        if self.status >= SERVER_ERROR:
            self.error = error_message(response.body)


Audited = Callable[[SiteId | None], "asyncio.Future[None]"]
"""A function that takes the relay of a forwarded request, and returns a future for its audit entry.

The future is done when an entry that names the relay is on disk, or fails with ``Busy``.
"""


@dataclass(frozen=True, slots=True)
class Forward:
    """A request on its way to another site."""

    written: Audited
    outcome: RequestOutcome


class Measurement:
    """Passes the outcome of a ``with`` block to ``record``; the block completes it if it does not raise."""

    __slots__ = ("_record", "outcome")

    def __init__(self, record: Callable[[RequestOutcome], None]) -> None:
        self._record, self.outcome = record, RequestOutcome(begun_s=monotonic_s())

    def __enter__(self) -> RequestOutcome:
        """Return the outcome."""
        return self.outcome

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        """Record it."""
        outcome = self.outcome
        if error is None:
            pass
        elif isinstance(error, AtollError):
            if outcome.status < CLIENT_ERROR:
                outcome.status = status_of(error)
            outcome.error, outcome.is_lost = str(error), isinstance(error, RequestLost)
        elif isinstance(error, asyncio.CancelledError | GeneratorExit):  # the latter ends a stream
            outcome.status, outcome.error = CANCELLED, "given up"
        else:
            outcome.status, outcome.error = 0, "a defect"
        outcome.took_s = monotonic_s() - outcome.begun_s
        self._record(outcome)


class RequestRecorder:
    """Measures requests, their runs at this site, and their forwards to others."""

    def __init__(self, state: SiteState, audit: ControlChannel) -> None:
        self._state = state
        self._audit = audit
        self._log = RequestLog()

    def request(self, request_id: str, application: str, *, is_received: bool = False) -> Measurement:
        """Count a request from its arrival to its answer; a failed or slow one gets a line in the log.

        ``is_received``: another site has forwarded it.
        """
        metrics = self._state.metrics
        by_application = metrics.of_application(application)
        metrics.requests += 1
        metrics.received += is_received
        by_application.requests += 1

        def record(outcome: RequestOutcome) -> None:
            status = outcome.status or SERVER_ERROR
            is_failed = status >= CLIENT_ERROR
            self._state.history.note(WHOLE_SITE, status, outcome.took_s, is_received=is_received)
            metrics.errors += is_failed
            by_application.errors += is_failed
            if outcome.status == FORBIDDEN:
                model = outcome.model
                subject = "a request" if model is None else f"{model.name}:{model.version}"
                what, _, why = outcome.error.partition("; ")
                self._state.refusals.note(subject, application, why or what)
            if outcome.model is not None:
                self._record(request_id, outcome.model, outcome, is_received=is_received)
                if outcome.trace is not None:
                    attributes = {"atoll.application": application}
                    self._span("server", "infer", request_id, outcome.model, outcome, attributes)

        return Measurement(record)

    def call(self, request_id: str, model: KnownModel) -> Measurement:
        """Count a call by the code of another model, for ``model`` only: the application's request counts already."""

        def record(outcome: RequestOutcome) -> None:
            self._record(request_id, model, outcome)
            self._span("internal", "call", request_id, model, outcome, {})

        return Measurement(record)

    def _span(
        self,
        kind: Kind,
        what: str,
        request_id: str,
        model: KnownModel,
        outcome: RequestOutcome,
        attributes: Mapping[str, str],
    ) -> None:
        if (spans := self._state.spans) is not None:
            named = {"atoll.request": request_id, "atoll.model": f"{model.name}:{model.version}"}
            status = outcome.status or SERVER_ERROR
            spans.ended(
                kind,
                f"{what} {model.name}",
                outcome.trace,
                status,
                outcome.took_s,
                outcome.ran,
                {**named, **attributes},
            )

    def _record(
        self, request_id: str, model: KnownModel, outcome: RequestOutcome, *, is_received: bool = False
    ) -> None:
        status = outcome.status or SERVER_ERROR
        self._state.history.note(model.name, status, outcome.took_s, is_received=is_received)
        by_model = self._state.metrics.of(model.name, model.version)
        if status >= CLIENT_ERROR:
            by_model.failed(status, outcome.took_s, wall_s())
        else:
            by_model.succeeded(outcome.took_s, wall_s(), outcome.ran)
        self._log.answered(
            request_id,
            f"{model.name}:{model.version}",
            outcome.trace,
            status,
            outcome.first_s or outcome.took_s,
            "" if status == CANCELLED else outcome.error,
        )

    def run(self, model: KnownModel, routing: RoutingRequest) -> Measurement:
        """Count a run in this site's workers for or against the model version."""
        if routing.residency:
            self._state.history.note_label(routing.residency)
        for bound in routing.bounds:
            self._state.history.note_label(bound.label)

        def record(outcome: RequestOutcome) -> None:
            if (counts := self._state.version_counts.get(model.key)) is not None:
                counts.note(outcome.status, outcome.took_s, is_lost=outcome.is_lost)

        return Measurement(record)

    @contextmanager
    def forward(self, request: InferenceRequest, receiver: SiteId, label: tuple[str, ...]) -> Iterator[Forward]:
        """Let the block write the audit entry of a forward, and note how the forward ended.

        The block must await ``Forward.written`` before the first byte leaves.
        """
        if label:
            self._state.history.note_label(label)
        trace = "" if request.trace is None else request.trace.id
        entries: dict[SiteId | None, asyncio.Future[None]] = {}
        """By relay; there are several only if the way changes after the first entry."""

        def write_entry(relay: SiteId | None) -> asyncio.Future[None]:
            if relay not in entries:
                entry = self._audit.forward(request.id, request.model, receiver, label, len(request.body), trace, relay)
                entries[relay] = asyncio.ensure_future(entry)
            return entries[relay]

        def record(outcome: RequestOutcome) -> None:
            text = outcome.error[:OUTCOME_CHARS_MAX] or str(outcome.status)
            if (remote := self._state.remote(receiver)) is not None:
                attributes = {"atoll.receiver": remote.name}
                self._span("client", "forward", request.id, request.model, outcome, attributes)

            def note(written: asyncio.Future[None]) -> None:
                if not written.cancelled() and written.exception() is None:
                    self._state.metrics.forwarded += 1
                    self._audit.outcome(request.id, receiver, label, outcome.answer_bytes, text)

            # If the entry is written already, this runs when the response is on its way.
            if entries:
                [*entries.values()][-1].add_done_callback(note)

        with Measurement(record) as outcome:
            if request.trace is not None:
                outcome.trace = request.trace.passed_on(os.urandom(SPAN_BYTES))
            yield Forward(write_entry, outcome)
