"""A Prometheus histogram."""

from bisect import bisect_left
from collections.abc import Iterator

_SHORT_BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5)
REQUEST_BOUNDS_S = (*_SHORT_BOUNDS_S, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 180.0, 600.0)
"""Bucket bounds for requests, from a model of a millisecond to the longest texts."""


class Histogram:
    """Histogram of durations in seconds."""

    __slots__ = ("_bounds", "_sum_s", "counts")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        """``bounds``: seconds, ascending."""
        self._bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        """Values by bucket, not cumulative; the last are above all bounds."""
        self._sum_s = 0.0

    def note(self, value_s: float) -> None:
        """Record a value >= 0."""
        self.counts[bisect_left(self._bounds, value_s)] += 1
        self._sum_s += value_s

    def lines(self, name: str, labels: str = "") -> Iterator[str]:
        """Yield the samples in the text format; ``labels`` have the form ``a="b",``, each with its comma."""
        total = 0
        for bound, count in zip((*self._bounds, "+Inf"), self.counts, strict=True):
            total += count
            yield f'{name}_bucket{{{labels}le="{bound}"}} {total}'
        plain = f"{{{labels[:-1]}}}" if labels else ""
        yield f"{name}_sum{plain} {self._sum_s:.6f}"
        yield f"{name}_count{plain} {total}"
