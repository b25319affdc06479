"""Noise for counts: the metrics of an evaluation, and the statistics of a data set.

A held-out row is in one cell of its table or in none, so blanking it changes the table by at most 1. In statistics, a
blank is counted as missing, so it changes two cells. Sums and noise are whole numbers, so no low bits of a float tell
the true value. The number of a data set's rows is public, and that of the rows in cells is not.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import starmap
from math import sqrt
from random import Random
from typing import Final

from agent.features.privacy.logic.data_statistics.buckets import BUCKET, edges
from agent.features.privacy.logic.data_statistics.request import StatisticsRequest
from agent.features.privacy.logic.data_statistics.sums import packed_moments
from agent.foundation.errors import Refused
from agent.logic.bundles.column_kinds import CLASSES, DATES, NUMBERS, TEXT, column_name
from agent.logic.training.built_in_metrics import BIN_BITS, BINARY, rows_by_key, with_histogram
from agent.logic.training.trainer_messages import EvaluateReply
from agent.wire.mesh_calls import MetricCounts
from agent.wire.statistics_messages import ColumnSums, DataSums

NOISY_METRICS: Final = ("accuracy", "precision", "recall", "f1", "auc")
"""The metrics that can be computed from counts. One row can change a loss or an error without bound."""
SCORE_BINS: Final = tuple((1 << BIN_BITS - 1) + step * 512 for step in (-32, -4, -2, -1, 0, 1, 2, 4))
"""Where the bins of two classes begin: at probabilities of 0, 0.03, 0.24, 0.37, 0.5, 0.63, 0.76 and 0.97. Each bin adds
noise.
"""
SHIFT_MAX: Final = 9
"""The largest ``shift`` at which each of a site's merged bins still lies within one of ``SCORE_BINS``."""
BARS: Final = 20
"""The number of bars into which a column's range is divided."""
POINTS: Final = 16
"""A bar's rows are spread over this many values, from which quantiles and the shown histogram follow."""
GRID: Final = 1024
"""Steps from the middle of a range to its end, in the sums for mean and deviation."""
CHANGED_IN_CLASSES, CHANGED_IN_A_RANGE = 2, 4
"""How many numbers change by up to 1 when a cell is emptied. With classes, they are the count of missing values and
that of one class. With a range, they are the count of missing values, one bar, the sum and the sum of squares.
"""


def noisy_cells(cells: Sequence[int], rows: int, deviation: float, rng: Random) -> list[int]:
    """Add noise to each cell; return the nearest table without negative cells that has ``rows`` in all."""
    return _nearest(_with_noise(cells, deviation, rng), rows, rng)


def _noisy_part(cells: Sequence[int], rows_max: int, deviation: float, rng: Random) -> list[int]:
    """Like ``noisy_cells``, for cells that hold an unknown number of rows, at most ``rows_max``.

    The number of the remaining rows is derived from the noisy cells.
    """
    noisy = _with_noise(cells, deviation, rng)
    return _nearest([*noisy, rows_max - sum(noisy)], rows_max, rng)[:-1]


def _with_noise(cells: Sequence[int], deviation: float, rng: Random) -> list[int]:
    return [cell + round(rng.normalvariate(0.0, deviation)) for cell in cells]


def _nearest(noisy: Sequence[int], rows: int, rng: Random) -> list[int]:
    """Return the nearest table that has no negative cells and ``rows`` in total.

    Merely raising negative cells to zero would fill the empty cells with rows that do not exist.
    """
    order = sorted(range(len(noisy)), key=lambda at: (-noisy[at], rng.random()))
    kept, total = len(order), sum(noisy)
    while kept > 1 and noisy[order[kept - 1]] * kept < total - rows:
        kept -= 1
        total -= noisy[order[kept]]
    each, rest = divmod(total - rows, kept)
    found = [0] * len(noisy)
    for place, at in enumerate(order[:kept]):
        found[at] = noisy[at] - each - (place < rest)
    return found


def has_counts(counts: MetricCounts | None, held_out: int) -> bool:
    """Whether these are a classifier's counts with at most one entry for each row, and not for each pixel or word.

    Counts with fewer entries than rows must be accepted. Otherwise, whether any metrics leave the site would reveal
    that a single row was left out.
    """
    if counts is None or not counts.actual or not held_out or counts.rows > held_out:
        return False
    return len(counts.actual) != BINARY or counts.shift <= SHIFT_MAX


def noisy_evaluation(counts: MetricCounts, held_out: int, deviation: float, rng: Random) -> EvaluateReply:
    """Add noise to counts that pass ``has_counts``, and return what may leave the site.

    That is a coarse histogram for two classes, and otherwise the number of correct answers.
    """
    if len(counts.actual) == BINARY:
        found = _of_two_classes(counts, held_out, deviation, rng)
    else:
        right = sum(counts.correct)
        right, wrong = _noisy_part((right, counts.rows - right), held_out, deviation, rng)
        found = MetricCounts(right + wrong, 0.0, 0.0, (right + wrong,), (right + wrong,), (right,))
    if not (rows := found.rows):
        return EvaluateReply((("holdout", 0.0),), found)
    # Count at least one mistake; otherwise the missing loss would be read as the zero loss of a perfect model.
    if sum(found.correct) == rows:
        most = found.correct.index(max(found.correct))
        found = replace(found, correct=tuple(n - (at == most) for at, n in enumerate(found.correct)))
    return EvaluateReply((("accuracy", sum(found.correct) / rows), ("holdout", float(rows))), found)


def _of_two_classes(counts: MetricCounts, held_out: int, deviation: float, rng: Random) -> MetricCounts:
    bins, half = len(SCORE_BINS), len(SCORE_BINS) // 2
    cells = [0] * (BINARY * bins)
    for key, rows in rows_by_key(counts.histogram):
        side, score = divmod(key, 1 << BIN_BITS)
        cells[side % BINARY * bins + bisect_right(SCORE_BINS, score) - 1] += rows
    cells = _noisy_part(cells, held_out, deviation, rng)
    no_no, no_yes, yes_no, yes_yes = (sum(cells[at : at + half]) for at in range(0, len(cells), half))
    found = MetricCounts(
        sum(cells), 0.0, 0.0, (no_no + no_yes, yes_no + yes_yes), (no_no + yes_no, no_yes + yes_yes), (no_no, yes_yes)
    )
    histogram = {((BINARY + at // bins) << BIN_BITS) + SCORE_BINS[at % bins]: rows for at, rows in enumerate(cells)}
    return with_histogram(found, histogram)


def noisy_sums(sums: DataSums, request: StatisticsRequest, noise: float, rng: Random) -> DataSums:
    """Return a site's statistics with noise; together they cost ``gaussian(noise)``.

    Raises:
        Refused: a column of numbers has no range, so nothing bounds one row's part in its sums.
    """
    ranges = {column_name(name): ends for name, ends in request.ranges.items()}
    names = set(map(column_name, request.columns))
    changed = sum(CHANGED_IN_A_RANGE if name in ranges else CHANGED_IN_CLASSES for name in names)
    deviation = noise * sqrt(changed)
    columns = []
    for column in sums.columns:
        if column.kind in (NUMBERS, DATES):
            if column.name not in ranges:
                raise Refused(
                    f"column {column.name!r} has {column.kind}, and noise needs their range",
                    mend=f"add --range {column.name}=LOW,HIGH",
                )
            columns.append(_noisy_numbers(column, sums.rows, ranges[column.name], deviation, rng))
        elif column.kind in (CLASSES, TEXT):
            cells = (column.missing, sums.rows - column.missing - sum(column.classes), *column.classes)
            missing, _, *classes = noisy_cells(cells, sums.rows, deviation, rng)
            columns.append(ColumnSums(column.name, column.kind, missing, tuple(classes)))
        else:  # all that there is to say follows from the kind
            columns.append(ColumnSums(column.name, column.kind, column.missing))
    return replace(sums, columns=tuple(columns))


def _noisy_numbers(column: ColumnSums, rows: int, ends: Sequence[float], deviation: float, rng: Random) -> ColumnSums:
    """Values count as the lower edge of their bucket, and those outside the range as its ends."""
    lower, (low, high) = edges(column.kind), ends
    half = (high - low) / 2
    bars, total, squares = [0] * BARS, 0, 0
    for bucket, count in BUCKET.iter_unpack(column.buckets):
        place = min(1.0, max(-1.0, (lower[bucket] - low) / half - 1))
        bars[min(BARS - 1, int((place + 1) / 2 * BARS))] += count
        total += count * round(GRID * place)
        squares += count * round(GRID * (2 * place**2 - 1))  # also from -1 to 1
    missing, *bars = noisy_cells((column.missing, *bars), rows, deviation, rng)
    if not (count := rows - missing):
        return ColumnSums(column.name, column.kind, missing)
    first, second = (
        min(1.0, max(-1.0, (figure + round(rng.normalvariate(0.0, GRID * deviation))) / (GRID * count)))
        for figure in (total, squares)
    )
    variance = max(0.0, (second + 1) / 2 - first**2) * half**2
    buckets: Counter[int] = Counter()
    for bar, in_bar in enumerate(bars):
        for point in range(POINTS):
            value = low + 2 * half * (bar + (point + 0.5) / POINTS) / BARS
            buckets[bisect_right(lower, value) - 1] += (in_bar + point * 7 % POINTS) // POINTS
    return ColumnSums(
        column.name,
        column.kind,
        missing,
        (),
        *packed_moments(count, low + half * (first + 1), count * variance),
        b"".join(starmap(BUCKET.pack, sorted((+buckets).items()))),
    )
