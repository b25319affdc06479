"""Spans of requests, with which a collector shows how a request went through the sites.

A request, each forward of it to another site and each call by a model's code is a span. It is made when it has ended,
from what was measured anyway. It has names, ids, sizes and times, and no content: neither input, answer nor error text.
The receiving site's span is a child of the forward, whose id the ``traceparent`` header carries.
"""

import os
from collections.abc import Mapping
from random import Random
from typing import Literal, Protocol

from agent.drivers.system.clock import wall_s
from agent.logic.serving.error_responses import SERVER_ERROR
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.logic.serving.trace_context import SPAN_BYTES, Headers, Trace, read_trace

SAMPLED = 0b01
NEW_FLAGS = 0b11
"""Sampled, with a random trace id."""
TRACE_BYTES = 16
Kind = Literal["server", "client", "internal"]


class SpanSink(Protocol):
    """Takes spans (``agent.drivers.telemetry.span_export``)."""

    def add(
        self,
        name: str,
        kind: Kind,
        trace: Trace,
        ended_s: float,
        took_s: float,
        attributes: Mapping[str, str | int | float],
        *,
        is_failed: bool,
    ) -> None:
        """Take one span."""
        ...

    def close(self) -> None:
        """Send what waits."""
        ...


class RequestSpans:
    """Decides which requests have spans, and makes them."""

    def __init__(self, sink: SpanSink, share: float, rng: Random) -> None:
        """``share``: the share of requests without their own trace that get one."""
        self._sink, self.share, self._rng = sink, share, rng
        self.close = sink.close

    def entered(self, caller: Trace | None, *, is_forwarded: bool) -> Trace | None:
        """The trace of a request that has arrived, with a span of its own; None if it has none."""
        if caller is not None:
            return caller.passed_on(os.urandom(SPAN_BYTES))
        if is_forwarded or self._rng.random() >= self.share:
            return None
        return Trace(os.urandom(TRACE_BYTES).hex(), os.urandom(SPAN_BYTES).hex(), NEW_FLAGS, "")

    def ended(
        self,
        kind: Kind,
        name: str,
        trace: Trace | None,
        status: int,
        took_s: float,
        ran: RunStats,
        attributes: Mapping[str, str | int | float],
    ) -> None:
        """Record the span of a request, forward or call that has just ended, if its trace is sampled."""
        if trace is None or not trace.flags & SAMPLED:
            return
        measured = {
            "atoll.queue_ms": ran.queue_us / 1000,
            "atoll.compute_ms": ran.run_us / 1000,
            "atoll.prompt_tokens": ran.prompt_tokens,
            "atoll.answer_tokens": ran.answer_tokens,
        }
        times = {key: value for key, value in measured.items() if value}
        self._sink.add(
            name,
            kind,
            trace,
            wall_s(),
            took_s,
            {"http.response.status_code": status, **attributes, **times},
            is_failed=status >= SERVER_ERROR,
        )


def trace_of(headers: Headers, spans: RequestSpans | None, *, is_forwarded: bool = False) -> Trace | None:
    """The trace context of a request; without ``spans`` the one that its caller has sent."""
    caller = read_trace(headers)
    return caller if spans is None else spans.entered(caller, is_forwarded=is_forwarded)
