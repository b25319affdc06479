"""Collects the next report of requests to the control process: their residency labels, and their counts."""

from collections.abc import Callable

from agent.gateway.core.history_counts import HistoryCounts
from agent.wire.gateway_control_messages import RequestsEnded
from agent.wire.origin import RESTRICTIONS_MAX, UNKNOWN, Origin


class RequestReports:
    """The labels restrict the site's log, its status and its history."""

    def __init__(self, now: float) -> None:
        """``now``: monotonic seconds."""
        self._since = now
        self._counter = HistoryCounts()
        self._origins: dict[tuple[str, ...], Origin] = {}
        self._known_labels: set[tuple[str, ...]] = set()
        self.on_new_label: Callable[[], None] = lambda: None
        """Reports at once, so that the control process knows a label before any count or log record that it binds."""
        self.on_first_request: Callable[[], None] = lambda: None
        """Called for the first request that ends after a report."""
        self._has_requests = False

    def note_label(self, label: tuple[str, ...]) -> None:
        """Note the residency of a request that is about to be run or forwarded."""
        if not label or label in self._origins:
            return
        if len(self._origins) >= RESTRICTIONS_MAX:
            self._origins[()] = UNKNOWN
            return
        self._origins[label] = Origin("request", "", label)
        if label not in self._known_labels and len(self._known_labels) < RESTRICTIONS_MAX:
            known = {label, *self._known_labels}
            self.on_new_label()
            self._known_labels = known

    def note(self, model: str, status: int, took_s: float, *, is_received: bool = False) -> None:
        """Count a request for ``model``, or for ``WHOLE_SITE``."""
        self._counter.note(model, status, took_s, is_received=is_received)
        if not self._has_requests:
            self._has_requests = True
            self.on_first_request()

    def take(self, now: float) -> RequestsEnded:
        """Return what was noted since the last call."""
        took_s, self._since = now - self._since, now
        self._has_requests = False
        models = tuple(self._counter.take())
        origins, self._origins = self._origins, {}
        self._known_labels = {*origins}
        return RequestsEnded(round(1000 * took_s), models, tuple(origins.values()))
