"""Counts the requests that have ended since the last report for the site's history."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable

from agent.logic.serving.error_responses import CLIENT_ERROR, SERVER_ERROR
from agent.wire.gateway_control_messages import ENDED_MODELS_MAX, RequestsEnded
from agent.wire.history_points import BOUNDS_S, NO_REQUESTS, WHOLE_SITE, Requests
from agent.wire.origin import RESTRICTIONS_MAX, UNKNOWN, Origin

_FAILED, _REJECTED = -1, -2
_LAST = len(BOUNDS_S) - 1


class HistoryCounts:
    """Reports hold differences, not totals, so a gateway that restarts needs no special care."""

    def __init__(self, now: float) -> None:
        """``now``: monotonic seconds."""
        self._since = now
        self._counts: dict[str, tuple[defaultdict[int, int], defaultdict[int, int]]] = {}
        """Own and received requests of each model, by bucket or kind of error."""
        self._origins: dict[tuple[str, ...], Origin] = {}
        self._known_labels: set[tuple[str, ...]] = set()
        self.on_new_label: Callable[[], None] = lambda: None
        """Reports at once, so that the control process knows a label before any count or log record that it binds."""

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
        counts = self._counts.get(model)
        if counts is None:
            if len(self._counts) >= ENDED_MODELS_MAX - 1 and model != WHOLE_SITE:
                return
            counts = self._counts[model] = (defaultdict(int), defaultdict(int))
        if status < CLIENT_ERROR:
            counts[is_received][bisect_left(BOUNDS_S, took_s, 0, _LAST)] += 1
        else:
            counts[is_received][_FAILED if status >= SERVER_ERROR else _REJECTED] += 1

    def take(self, now: float) -> RequestsEnded:
        """Return what was counted since the last call."""
        counts, took_s = self._counts, now - self._since
        self._counts, self._since = {}, now
        models = ((name, _summed(own), _summed(other)) for name, (own, other) in counts.items())
        origins, self._origins = self._origins, {}
        self._known_labels = {*origins}
        return RequestsEnded(round(1000 * took_s), tuple(models), tuple(origins.values()))


def _summed(counts: defaultdict[int, int]) -> Requests:
    if not counts:
        return NO_REQUESTS
    first = min((bucket for bucket in counts if bucket >= 0), default=0)
    times = tuple(counts[bucket] for bucket in range(first, max(counts) + 1))
    return Requests(counts[_FAILED], counts[_REJECTED], first, times)
