"""A site's metrics as a row for a secure sum, and the metrics of all sites from the sum of their rows.

Masks cancel only in rows of one layout, so each site tells with its key the names of its metrics and the number of
classes, and the layout follows from those of the whole cohort.
"""

import struct
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from math import isfinite, ldexp
from typing import Annotated, Final

from agent.features.privacy.logic.secure_sums.cohort import KEY_BYTES, SITES_MAX
from agent.features.privacy.logic.secure_sums.masks import numbers_of, row_of
from agent.logic.training.built_in_metrics import BIN_BITS, BINARY, with_histogram
from agent.logic.training.trainer_messages import Metrics
from agent.wire.mesh_calls import AUC_CLASSES_MAX, MetricCounts
from agent.wire.messagepack_codec import AtMost, Length, Range, omitted

NAMES_MAX: Final = 12
"""With ``holdout`` and what a round adds, they fit into a message."""
UNIT_BITS: Final = 96
"""Real numbers are counted in steps of 2^-96."""
REAL_BYTES, COUNT_BYTES, BIN_BYTES = 32, 8, 4
_BESIDE: Final = ("holdout", "train_s")
_ENTRY: Final = struct.Struct("<II")
"""As in ``MetricCounts.histogram``."""


@dataclass(frozen=True, slots=True)
class RoundKey:
    """All that a site tells about its result before the sum."""

    public: Annotated[bytes, Length(KEY_BYTES)]
    names: Annotated[tuple[Annotated[str, AtMost(32)], ...], AtMost(NAMES_MAX)] = ()
    classes: Annotated[int, Range(-1, 10_000)] = -1
    """The number of classes in the built-in metrics; 0: a regression; -1: the site has no counts."""
    terms: Annotated[bytes, AtMost(32)] = omitted(b"")
    """``sum_terms_digest`` of the job as the site has run it; empty: an older site."""


def round_key(public: bytes, metrics: Metrics, counts: MetricCounts | None, terms: bytes = b"") -> RoundKey:
    """Return what a site with these results offers."""
    has_rows = dict(metrics).get("holdout", 0.0) > 0
    finite = {name for name, value in metrics if has_rows and isfinite(value)}
    names = sorted(finite.difference(_BESIDE))
    classes = len(counts.actual) if counts is not None and counts.rows else -1
    return RoundKey(public, tuple(names[:NAMES_MAX]), classes, terms)


class MetricLayout:
    """The layout of one cohort's rows."""

    def __init__(self, keys: Sequence[RoundKey], holders_min: int) -> None:
        """A metric that fewer than ``holders_min`` sites have is left out: its sum could be one site's own value."""
        named = Counter(name for key in keys for name in set(key.names))
        common = (name for name in named if named[name] >= holders_min)
        self._names = sorted(common, key=lambda name: (-named[name], name))[:NAMES_MAX]
        kinds = [key.classes for key in keys if key.classes >= 0]
        is_pooled = len(set(kinds)) == 1 and len(kinds) >= holders_min  # and all of the same model
        self._classes = kinds[0] if is_pooled else None
        classes = self._classes or 0
        # Bins must be the same at all sites. These take 16 KiB for two classes, and else 4 KiB for each.
        self._shift = 4 if classes <= BINARY else 6
        self._first = 2 << BIN_BITS if classes == BINARY else 0  # only the second class has scores
        keys_end = 2 * classes << BIN_BITS if BINARY <= classes <= AUC_CLASSES_MAX else 0
        self._bins = keys_end - self._first >> self._shift
        self._widths = (
            [REAL_BYTES] * (2 * len(self._names) + 3) + [COUNT_BYTES] * (1 + 3 * classes) + [BIN_BYTES] * self._bins
        )
        self.bytes = sum(self._widths)

    def row(self, metrics: Metrics, counts: MetricCounts | None) -> bytes:
        """Return a site's row, without masks; its metrics are weighted by its ``holdout``."""
        known = {name: value for name, value in metrics if isfinite(value)}
        holdout = max(0.0, known.pop("holdout", 0.0))
        reals = [holdout if known.keys() & self._names else 0.0]
        for name in self._names:
            reals += (known[name] * holdout, holdout) if name in known else (0.0, 0.0)
        if counts is None or len(counts.actual) != self._classes:
            nothing = (0,) * (self._classes or 0)
            counts = MetricCounts(0, 0.0, 0.0, nothing, nothing, nothing)
        reals += counts.loss, counts.absolute_error
        numbers = [round(ldexp(min(max(real, -1e44), 1e44), UNIT_BITS)) for real in reals]
        numbers += counts.rows, *counts.actual, *counts.predicted, *counts.correct
        numbers += self._dense(counts)
        return row_of(map(_bounded, numbers, self._widths), self._widths)

    def pooled(self, row: bytes) -> tuple[Metrics, MetricCounts | None]:
        """Return the means over sites with ``holdout``, and the counts of all rows, from the opened sum."""
        numbers = iter(numbers_of(row, self._widths))
        holdout, means = ldexp(next(numbers), -UNIT_BITS), []
        for name in self._names:
            total, weight = next(numbers), next(numbers)
            if weight > 0:
                means.append((name, total / weight))
        metrics = (*means, ("holdout", holdout)) if means and holdout > 0 else ()
        return metrics, self._counts(numbers)

    def _dense(self, counts: MetricCounts) -> list[int]:
        bins = [0] * self._bins
        middle = 1 << counts.shift >> 1  # the middle of the site's bin, which may be the wider one
        for key, rows in _ENTRY.iter_unpack(counts.histogram):
            if 0 <= (at := key + middle - self._first >> self._shift) < len(bins):
                bins[at] += rows
        return bins

    def _counts(self, numbers: Iterator[int]) -> MetricCounts | None:
        rest = list(numbers)
        loss, absolute, rows = rest[:3]
        if self._classes is None or not rows or min(rest) < 0:
            return None
        left = iter(rest[3:])
        actual, predicted, correct = (tuple(islice(left, self._classes)) for _ in range(3))
        sums = ldexp(loss, -UNIT_BITS), ldexp(absolute, -UNIT_BITS)
        try:
            counts = MetricCounts(rows, *sums, actual, predicted, correct, self._shift)
        except ValueError:  # a site may have put any numbers into its row
            return None
        found = {self._first + (at << self._shift): count for at, count in enumerate(left) if count}
        return with_histogram(counts, found)


def _bounded(number: int, width: int) -> int:
    """Limit a number so that no sum can overflow into the next number of the row."""
    most = (1 << 8 * width - 1) // SITES_MAX - 1
    return min(max(number, -most), most)
