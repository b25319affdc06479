"""Writes the audit entry of each forward before it leaves, and records how the forward ended."""

import asyncio
import os
from collections.abc import Callable, Mapping
from typing import Final

from agent.drivers.mesh.unreachable_reason import NotConnected
from agent.foundation.errors import Unreachable
from agent.foundation.ids import SiteId
from agent.foundation.read_only_dataclass import read_only
from agent.gateway.core.control_channel import ControlChannel
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.peer_calls import CertificateExpired, NoFreeConnection
from agent.gateway.core.request_outcomes import Measurement, RequestOutcome
from agent.gateway.core.request_spans import Kind
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.stopped_work_observer import StoppedWorkObserver
from agent.logic.routing.decisions.attempt_log import Attempt
from agent.logic.serving.trace_context import SPAN_BYTES
from agent.wire.gateway_control_messages import KnownModel

OUTCOME_CHARS_MAX: Final = 200

Audited = Callable[[SiteId | None], "asyncio.Future[None]"]
"""A function that takes the relay of a forwarded request, and returns a future for its audit entry.

The future is done when an entry that names the relay is on disk, or fails with ``Busy``.
"""


@read_only
class ForwardObservers:
    """Who learns of forwards."""

    state: SiteState
    audit: ControlChannel
    late: StoppedWorkObserver | None
    end_span: Callable[[Kind, str, str, KnownModel, RequestOutcome, Mapping[str, str]], None]


class ForwardRecord:
    """A request on its way to another site, as a context manager.

    The block must await ``write_entry`` before the first byte leaves.
    """

    __slots__ = (
        "_entries",
        "_health",
        "_label",
        "_measurement",
        "_observers",
        "_receiver",
        "_request",
        "_whole",
        "outcome",
    )

    def __init__(
        self,
        observers: ForwardObservers,
        request: InferenceRequest,
        receiver: SiteId,
        label: tuple[str, ...],
        attempt: Attempt,
        whole: RequestOutcome,
    ) -> None:
        """``whole``: the outcome of the request."""
        self._observers = observers
        self._request = request
        self._receiver = receiver
        self._label = label
        self._whole = whole
        self._entries: dict[SiteId | None, asyncio.Future[None]] = {}
        """By relay; there are several only if the way changes after the first entry."""
        if label:
            observers.state.history.note_label(label)
        self.outcome = outcome = RequestOutcome(request.application, model_attempt=whole.model_attempt)
        outcome.take(request)
        if request.trace is not None:
            outcome.trace = request.trace.passed_on(os.urandom(SPAN_BYTES))
        self._measurement = Measurement(outcome, _ignore)
        self._health = observers.state.health.begin(request, receiver, attempt, outcome)

    def __enter__(self) -> RequestOutcome:
        """Return the forward's outcome."""
        return self.outcome

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Record it."""
        outcome, request, state = self.outcome, self._request, self._observers.state
        if isinstance(error, Unreachable):
            outcome.is_unsent = isinstance(error, NotConnected)
            outcome.is_lost = not isinstance(error, CertificateExpired | NoFreeConnection)
        self._measurement.__exit__(kind, error, trace)
        late = self._observers.late
        if outcome.is_stopped and late is not None and any(map(_is_written, self._entries.values())):
            late.note_forward(request, self._receiver, self._whole)
        model = request.routing.model
        if (state.spans is not None or model.follows_demand) and (remote := state.remote(self._receiver)):
            self._observers.end_span("client", "forward", request.id, model, outcome, {"atoll.receiver": remote.name})
            if model.follows_demand:
                state.demand.note_forward(request.routing, outcome, remote, len(request.body))
        state.health.end(self._health, outcome)
        if self._entries:  # if the entry is written already, this runs when the response is on its way
            [*self._entries.values()][-1].add_done_callback(self._write_outcome)

    def write_entry(self, relay: SiteId | None) -> "asyncio.Future[None]":
        """See ``Audited``."""
        written = self._entries.get(relay)
        if written is None:
            request = self._request
            trace = "" if request.trace is None else request.trace.id
            entry = self._observers.audit.forward(
                request.id, request.routing.model, self._receiver, self._label, len(request.body), trace, relay
            )
            written = self._entries[relay] = asyncio.ensure_future(entry)
        return written

    def _write_outcome(self, written: "asyncio.Future[None]") -> None:
        if _is_written(written):
            outcome, observers = self.outcome, self._observers
            observers.state.metrics.forwarded += 1
            text = _audit_text(outcome)
            observers.audit.outcome(self._request.id, self._receiver, self._label, outcome.answer_bytes, text)


def _ignore(_outcome: RequestOutcome) -> None:
    """A method of the record in its place would form a cycle, and keep the request's body in memory."""


def _is_written(entry: "asyncio.Future[None]") -> bool:
    return entry.done() and not entry.cancelled() and entry.exception() is None


def _audit_text(outcome: RequestOutcome) -> str:
    """The error in an answer may quote the request, so only its status is kept."""
    if outcome.is_complete or not outcome.error:
        return str(outcome.status)
    return outcome.error[:OUTCOME_CHARS_MAX]
