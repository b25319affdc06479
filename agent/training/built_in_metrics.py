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
from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import fsum, isfinite, sqrt
from statistics import fmean
from typing import Final

from agent.training.trainer_messages import EvaluateReply, Metrics
from agent.wire.mesh_calls import BINS_PER_CLASS, MetricCounts

NAMES: Final = ("accuracy", "loss", "precision", "recall", "f1", "auc", "mae", "mse", "rmse")
NOT_AVERAGED: Final = ("precision", "recall", "f1", "auc", "rmse")
"""Their mean over sites is not their value on all rows, so they never travel where an older site would average them."""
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
    most, shift = max(BINS_LEAST, BINS_PER_CLASS * len(counts.actual)), counts.shift
    while shift < BIN_BITS and len({key >> shift for key in histogram}) > most:
        shift += 1
    merged: Counter[int] = Counter()
    for key, rows in histogram.items():
        merged[key >> shift << shift] += rows
    entries = (_ENTRY.pack(key, min(rows, _COUNT_MAX)) for key, rows in sorted(merged.items()))
    return replace(counts, shift=shift, histogram=b"".join(entries))


def added(parts: Sequence[MetricCounts | None]) -> MetricCounts | None:
    """Return the counts of all parts together; None if one has none, or they are of different models."""
    known = [one for one in parts if one is not None and one.rows]
    if None in parts or len({len(one.actual) for one in known}) != 1:
        return None
    rows, loss = sum(one.rows for one in known), sum(one.loss for one in known)
    absolute = sum(one.absolute_error for one in known)
    if rows > _SUM_MAX or not isfinite(loss + absolute):  # a site may report any numbers
        return None
    histogram: Counter[int] = Counter()
    for one in known:
        for key, count in _ENTRY.iter_unpack(one.histogram):
            histogram[key] += count
    by_class = zip(*((one.actual, one.predicted, one.correct) for one in known), strict=True)
    actual, predicted, correct = (tuple(map(sum, zip(*kind, strict=True))) for kind in by_class)
    shift = max(one.shift for one in known)
    total = MetricCounts(rows, loss, absolute, actual, predicted, correct, shift)
    return with_histogram(total, histogram)


def metrics_from(counts: MetricCounts | None) -> Metrics:
    """Return the metrics; the AUC is missing if only one class occurs."""
    if counts is None or not counts.rows:
        return ()
    loss = counts.loss / counts.rows
    if not counts.actual:
        return ("mae", counts.absolute_error / counts.rows), ("mse", loss), ("rmse", sqrt(loss))
    found = [("accuracy", sum(counts.correct) / counts.rows), ("loss", loss)]
    every = list(zip(counts.actual, counts.predicted, counts.correct, strict=True))
    if len(every) >= BINARY:
        judged = every[1:] if len(every) == BINARY else [one for one in every if any(one)]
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
