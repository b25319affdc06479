"""Counts the requests that have ended since the last report for the site's status and history."""

from bisect import bisect_left
from collections import defaultdict
from typing import TypeAlias

from agent.logic.serving.error_responses import CLIENT_ERROR, SERVER_ERROR
from agent.wire.gateway_control_messages import ENDED_MODELS_MAX
from agent.wire.history_points import BOUNDS_S, NO_REQUESTS, WHOLE_SITE, Requests

ModelCounts: TypeAlias = tuple[str, Requests, Requests]
"""A model's name, with its own and its received requests."""

_FAILED, _REJECTED = -1, -2
_LAST = len(BOUNDS_S) - 1


class HistoryCounts:
    """Reports hold differences, not totals, so a gateway that restarts needs no special care."""

    def __init__(self) -> None:
        self._counts: dict[str, tuple[defaultdict[int, int], defaultdict[int, int]]] = {}
        """Own and received requests of each model, by bucket or kind of error."""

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

    def take(self) -> list[ModelCounts]:
        """Return what was counted since the last call."""
        counts, self._counts = self._counts, {}
        return [(name, _summed(own), _summed(other)) for name, (own, other) in counts.items()]


def _summed(counts: defaultdict[int, int]) -> Requests:
    if not counts:
        return NO_REQUESTS
    first = min((bucket for bucket in counts if bucket >= 0), default=0)
    times = tuple(counts[bucket] for bucket in range(first, max(counts) + 1))
    return Requests(counts[_FAILED], counts[_REJECTED], first, times)
