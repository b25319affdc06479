"""Logs inference requests that failed or were slow.

A line has the request's id, by which it is found in other sites' logs and in the audit log, and the caller's trace. At
most ``LINES_MAX`` lines are written in ``EVERY_S``; the next line says how many requests were left out.
"""

import logging
from collections.abc import Callable

from agent.drivers.system.clock import monotonic_s
from agent.logic.serving.error_responses import SERVER_ERROR
from agent.logic.serving.trace_context import Trace

SLOW_S = 5.0
"""Longer than a person waits for a page. Models that always take this long are visible in the metrics."""
LINES_MAX = 10
EVERY_S = 10.0
TEXT_CHARS_MAX = 300

_log = logging.getLogger("gateway.requests")


class RequestLog:
    """Writes the lines, and limits their number."""

    def __init__(self, now_s: Callable[[], float] = monotonic_s) -> None:
        """``now_s`` returns monotonic seconds."""
        self._now_s = now_s
        self._since = float("-inf")
        self._lines = self._unlogged = 0

    def answered(self, request: str, model: str, trace: Trace | None, status: int, took_s: float, text: str) -> None:
        """Log a request if it failed or was slow.

        Args:
            request: the request's id.
            model: name and version.
            trace: the caller's trace context.
            status: the HTTP status.
            took_s: seconds from its arrival to its response.
            text: the error; empty if there is none.
        """
        if status < SERVER_ERROR and took_s < SLOW_S:
            return
        now = self._now_s()
        if now - self._since >= EVERY_S:
            self._since, self._lines = now, 0
        if self._lines >= LINES_MAX:
            self._unlogged += 1
            return
        self._lines += 1
        of = f" of trace {trace.id} (span {trace.span})" if trace is not None else ""
        shown = ascii(text)[1:-1][:TEXT_CHARS_MAX]
        why = f": {shown}" if text else ""
        more = f" ({self._unlogged} more were not logged)" if self._unlogged else ""
        self._unlogged = 0
        _log.warning(
            "request %s%s for %s: %d after %.0f ms%s%s",
            request,
            of,
            model,
            status,
            1000 * took_s,
            why,
            more,
            extra={"private": shown},  # a model's server may quote the request
        )
