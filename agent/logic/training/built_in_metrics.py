"""The built-in metrics, computed from counts that can be added over sites: they are those of all rows together.

The definitions are scikit-learn's. Of two classes the second is the positive one. With more, precision, recall and F1
are macro averages over the classes that occur or are predicted, and the AUC is that of one class against the rest,
averaged over those that occur.

The AUC comes from histograms of the scores, and rows in one bin count as ties. A key of the histogram is
``(2 * class + is_positive) << BIN_BITS | bin``. All sites have the same bins, and merge neighbours until few enough
are occupied.
"""

import struct
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import replace
from math import fsum, isfinite, sqrt
from statistics import fmean
from typing import Any, Final

from agent.logic.training.trainer_messages import EvaluateReply, Metrics
from agent.wire.mesh_calls import BINS_PER_CLASS, MetricCounts

NAMES: Final = ("accuracy", "loss", "precision", "recall", "f1", "auc", "mae", "mse", "rmse")
NOT_AVERAGED: Final = ("precision", "recall", "f1", "auc", "rmse")
"""Metrics whose mean over sites differs from their value on all rows. They are never sent in a field in which an older
site would average them.
"""
BIN_BITS: Final = 15
BINS_LEAST: Final = 2048
"""Occupied bins that a histogram may have with few classes: 16 KiB."""
BINARY: Final = 2
_ENTRY: Final = struct.Struct("<II")
"""A key and its rows."""
_COUNT_MAX: Final = 2**32 - 1
_SUM_MAX: Final = 2**62


def with_histogram(counts: MetricCounts, histogram: Mapping[int, int]) -> MetricCounts:
    """Return ``counts`` with the rows by key, in bins that are as narrow as the limit allows."""
    merged, shift = _merged(histogram, counts.shift, len(counts.actual))
    entries = (_ENTRY.pack(key, min(rows, _COUNT_MAX)) for key, rows in sorted(merged.items()))
    return replace(counts, shift=shift, histogram=b"".join(entries))


def rows_by_key(histogram: bytes) -> Iterator[tuple[int, int]]:
    """Each key of a packed histogram, with its rows."""
    return _ENTRY.iter_unpack(histogram)


def _merged(histogram: Mapping[int, int], shift: int, classes: int) -> tuple[Counter[int], int]:
    """Drop ``shift`` low bits of the keys, or as many more as the limit needs; also return how many."""
    most = max(BINS_LEAST, BINS_PER_CLASS * classes)
    while shift < BIN_BITS and len({key >> shift for key in histogram}) > most:
        shift += 1
    merged: Counter[int] = Counter()
    for key, rows in histogram.items():
        if rows:
            merged[key >> shift << shift] += rows
    return merged, shift


class CountsPool:
    """Adds the counts of sites as they arrive: a thousand at once would block the control process for seconds."""

    def __init__(self) -> None:
        self._parts: dict[Hashable, tuple[MetricCounts, Metrics]] = {}
        self._by_class: tuple[Counter[int], ...] = (Counter(), Counter(), Counter())
        self._histogram: Counter[int] = Counter()
        self._shift = 0

    def put(self, site: Hashable, counts: MetricCounts | None) -> Metrics:
        """Replace the counts of a site, and return that site's metrics. It is fast if the counts are unchanged."""
        if site in self._parts and self._parts[site][0] is not counts:
            self._add(self._parts.pop(site)[0], -1)
        if counts is None:
            return ()
        if site not in self._parts:
            self._parts[site] = counts, metrics_from(counts)
            self._add(counts, 1)
        return self._parts[site][1]

    def total(self, parts: Mapping[Any, MetricCounts | None]) -> MetricCounts | None:
        """Return the sum of these sites' counts; None if a site has none, or they are of different models."""
        for site in [*self._parts, *parts]:
            self.put(site, parts.get(site))
        known = [counts for counts in parts.values() if counts is not None and counts.rows]
        if None in parts.values() or len({len(counts.actual) for counts in known}) != 1:
            return None
        rows, loss = sum(counts.rows for counts in known), sum(counts.loss for counts in known)
        absolute = sum(counts.absolute_error for counts in known)
        if rows > _SUM_MAX or not isfinite(loss + absolute):  # a site may report any numbers
            return None
        classes = range(len(known[0].actual))
        actual, predicted, correct = (tuple(kind[at] for at in classes) for kind in self._by_class)
        total = MetricCounts(rows, loss, absolute, actual, predicted, correct, self._shift)
        return with_histogram(total, self._histogram)

    def _add(self, counts: MetricCounts, sign: int) -> None:
        if not counts.rows:
            return
        kinds = (counts.actual, counts.predicted, counts.correct)
        for total, kind in zip(self._by_class, kinds, strict=True):
            total.update({at: sign * rows for at, rows in enumerate(kind)})
        for key, rows in _ENTRY.iter_unpack(counts.histogram):
            self._histogram[key >> self._shift << self._shift] += sign * rows
        self._histogram, self._shift = _merged(self._histogram, max(self._shift, counts.shift), len(counts.actual))


def metrics_from(counts: MetricCounts | None) -> Metrics:
    """Return the metrics; the AUC is missing if only one class occurs."""
    if counts is None or not counts.rows:
        return ()
    loss = counts.loss / counts.rows
    if not counts.actual:
        return ("mae", counts.absolute_error / counts.rows), ("mse", loss), ("rmse", sqrt(loss))
    found = [("accuracy", accuracy := sum(counts.correct) / counts.rows)]
    if loss or accuracy == 1:  # counts with noise have a loss of 0, which a model that makes mistakes cannot have
        found.append(("loss", loss))
    every = list(zip(counts.actual, counts.predicted, counts.correct, strict=True))
    if len(every) >= BINARY:
        judged = every[1:] if len(every) == BINARY else [cell for cell in every if any(cell)]
        found += [
            ("precision", fmean(right / max(1, given) for _, given, right in judged)),
            ("recall", fmean(right / max(1, there) for there, _, right in judged)),
            ("f1", fmean(2 * right / max(1, there + given) for there, given, right in judged)),
        ]
    if areas := _areas(counts.histogram):
        found.append(("auc", fmean(areas)))
    return tuple(found)


def all_metrics(found: EvaluateReply) -> Metrics:
    """Return a site's built-in metrics, then its others."""
    return tuple((dict(metrics_from(found.counts)) | dict(found.metrics)).items())


def _areas(histogram: bytes) -> list[float]:
    """For each class the share of pairs in which the positive row has the higher score (Hanley and McNeil 1982)."""
    curves: dict[int, dict[int, list[int]]] = defaultdict(lambda: defaultdict(lambda: [0, 0]))
    for key, rows in _ENTRY.iter_unpack(histogram):
        side, score = divmod(key, 1 << BIN_BITS)
        curves[side // 2][score][side % 2] += rows
    areas = []
    for curve in curves.values():
        below, above, pairs = 0, 0, []
        for _, (negatives, positives) in sorted(curve.items()):
            pairs.append(positives * (below + negatives / 2))
            below, above = below + negatives, above + positives
        if below and above:
            areas.append(fsum(pairs) / (below * above))
    return areas
