"""Finds out by experiment whether a job's ``load`` computes across rows, to tell its author.

Theory of operation. ``load`` runs on a sample of the table, then with the sample's last third changed, then with its
first third changed. If each row is converted by itself, every row of the first result is also in one of the other two,
in whatever order and whichever rows a filter drops. So is every window of neighbouring rows. A row that is in neither
depends on rows that are far away from it.

All runs start from one seed. Random numbers still reach other rows if a change makes the code draw more or fewer of
them. So for code whose result is random, only a change of most rows counts, and only if their number stays the same.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from math import nan
from typing import Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from agent.drivers.datasets.data_format_detection import IMAGE
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.images.lazy_images import Column
from agent.workers.data.row_fingerprints import Fingerprints, Incomparable, Prints

Columns = Mapping[str, Column]
Change = Callable[[Column, range], Column]
Verdict = Literal["independent", "dependent", "unknown"]

ROWS_MIN, ROWS_MAX, SAMPLE_BYTES_MAX = 12, 900, 16 << 20
"""A third of the sample is the longest window; the bytes limit samples of images."""
IMAGE_FILES_MAX = 60
"""A transform may enlarge each image to a megabyte, in each of a dozen runs."""
SINGLE_COLUMNS_MAX = 12
"""Columns that are changed one by one if the code fails with all changed; each takes two runs."""
TOLERANCE = 2e-5
"""Vector instructions may round a row differently in another place."""
RANDOM_SHARE_MIN = 0.6
"""If a larger share of rows changes, shifted random numbers are not the cause: they reach only the last third."""
GAP_EVERY = 7
NEW_LETTERS, WORD_CHARS = "!0a~", 3
"""New texts repeat one of these, which sort before and after most others. Vocabularies often skip shorter words."""


def check_rows(
    table: ColumnTable, load: Callable[[ColumnTable, int], object], *, has_generator: bool, needs_proof: bool = False
) -> Verdict:
    """Tell whether what ``load`` makes of a row depends on other rows.

    Args:
        table: the data.
        load: runs the job's code from its start, on a table and with a seed.
        has_generator: the code may draw random numbers that do not follow the seed.
        needs_proof: a change counts only if packing, padding, filters and random numbers cannot be its cause. So each
            row must give one row, in its own place, of the same width as before and without random numbers.
    """
    if table.count < ROWS_MIN:
        return "unknown"
    sample, start = _sample(table), partial(_Trial, load=load, has_generator=has_generator, needs_proof=needs_proof)
    try:
        trial = start(sample)
    except Incomparable:
        return "unknown"
    if trial.is_moved_by(_repeated, list(sample)) or _has_range_or_vocabulary(trial, sample):
        return "dependent"
    # Other sites have empty cells where this sample has none.
    with suppress(Incomparable):
        gapped = {name: _with_gaps(column, at) for at, (name, column) in enumerate(sample.items())}
        if start(gapped).is_moved_by(_outside, trial.numbers):
            return "dependent"
    return "independent"


def are_inputs_dependent(
    table: ColumnTable, inputs: Callable[[ColumnTable, int], Sequence[Tensor]], *, has_generator: bool
) -> bool:
    """As ``check_rows``, for the tensors of a model's first call; False if their first dimension is not the rows."""
    shapes, sample = [], _sample(table)
    count = len(next(iter(sample.values()), ()))
    try:
        for size in (count, count // 2):
            some = {name: _rows(column, range(size)) for name, column in sample.items()}
            shapes.append([tensor.shape[1:] for tensor in inputs(ColumnTable(deepcopy(some), size), 0)])
    except (Exception, SystemExit):  # noqa: BLE001 - the code need not cope with a sample
        return False
    return shapes[0] == shapes[1] and (check_rows(table, inputs, has_generator=has_generator) == "dependent")


def _has_range_or_vocabulary(trial: "_Trial", sample: Columns) -> bool:
    texts = [name for name in trial.read if isinstance(sample[name][0], str)]
    for names in filter(None, (trial.numbers, texts)):
        is_moved = trial.is_moved_by(_outside, names)
        singly = names[:SINGLE_COLUMNS_MAX] if is_moved is None and len(names) > 1 else ()
        if is_moved or any(trial.is_moved_by(_outside, [name]) for name in singly):
            return True
    return False


class _Trial:
    """The results of ``load`` for one sample."""

    def __init__(
        self, sample: Columns, load: Callable[[ColumnTable, int], object], *, has_generator: bool, needs_proof: bool
    ) -> None:
        """Raises ``Incomparable`` if ``load`` fails, or no part of its result can be repeated."""
        self._sample, self._load, self._fingerprints = sample, load, Fingerprints()
        self._count = len(next(iter(sample.values()), ()))
        self.read: list[str] = []
        first, again = self._parts(sample, 0), self._parts(sample, 0)
        self._needs_proof, self._widths = needs_proof, self._fingerprints.widths
        self._steady = [
            at for at, (result, other) in enumerate(zip(first, again, strict=False)) if _are_in(result, other).all()
        ]
        self._rows = rows = self._joined(first)
        self.numbers = [name for name in self.read if _is_measured(sample[name])]
        backwards = self._run({name: _rows(column, range(self._count)[::-1]) for name, column in sample.items()})
        self._is_random = not _are_in(rows, self._run(sample, 1)).all() or (
            has_generator and not _are_in(rows, backwards).all()
        )
        self._keeps_order = len(rows) == len(backwards) == self._count and _are_close(rows, backwards[::-1]).all()

    def is_moved_by(self, change: Change, names: Sequence[str]) -> bool | None:
        """Whether changing some rows of these columns changes others; None if ``load`` fails with the change."""
        third, rows = self._count // 3, self._rows
        results, is_same_width = [], True
        try:
            for part in (range(self._count - third, self._count), range(third)):
                results.append(
                    self._run({**self._sample, **{name: change(self._sample[name], part) for name in names}})
                )
                is_same_width &= self._fingerprints.widths == self._widths
        except Incomparable:
            return None
        is_same_size = all(len(result) == len(rows) for result in results)
        if self._needs_proof and (self._is_random or not (self._keeps_order and is_same_size and is_same_width)):
            return False
        # Rows of a few codes occur many times, so only their place tells that a code has changed.
        is_kept = partial(_are_close if self._keeps_order and is_same_size else _are_in, rows)
        is_lost = ~(is_kept(results[0]) | is_kept(results[1]))
        if self._is_random:
            return bool(is_same_size and is_lost.mean() > RANDOM_SHARE_MIN)
        return bool(is_lost.any())

    def _run(self, columns: Columns, seed: int = 0) -> Prints:
        return self._joined(self._parts(columns, seed))

    def _parts(self, columns: Columns, seed: int) -> list[Prints]:
        table = ColumnTable(deepcopy(columns), self._count)  # the code may change it in place
        try:
            parts = self._fingerprints.of(self._load(table, seed))
        except (Exception, SystemExit) as error:  # the code need not cope with made-up cells
            raise Incomparable from error
        self.read = self.read or list(table.reads)
        return parts

    def _joined(self, parts: Sequence[Prints]) -> Prints:
        if not self._steady or len(parts) <= self._steady[-1]:
            raise Incomparable
        return np.concatenate([parts[at] for at in self._steady], 1)


def _are_close(rows: Prints, others: Prints, slack: Prints | None = None) -> NDArray[np.bool_]:
    slack = _slack(rows) if slack is None else slack
    return np.asarray((np.abs(rows - others) <= slack + TOLERANCE * np.abs(rows)).all(1))


def _slack(rows: Prints) -> Prints:
    slack: Prints = TOLERANCE * np.median(np.abs(rows), 0)
    return slack


def _are_in(rows: Prints, others: Prints) -> NDArray[np.bool_]:
    """For each row, whether one of ``others`` equals it but for rounding."""
    exact, slack = {other.tobytes() for other in others}, _slack(rows)
    # Candidates are found by the number that has the most different values.
    key = int(np.argmax([len(np.unique(column)) for column in others.T]))
    others = np.unique(others, axis=0)
    others = others[others[:, key].argsort()]

    def is_in(row: Prints) -> bool:
        reach = slack[key] + TOLERANCE * abs(row[key])
        low = others[:, key].searchsorted(row[key] - reach, "left")
        high = others[:, key].searchsorted(row[key] + reach, "right")
        return bool(_are_close(row[None], others[low:high], slack).any())

    return np.array([row.tobytes() in exact or is_in(row) for row in rows])


def _sample(table: ColumnTable) -> Columns:
    """Return rows from all over the table, in their order."""
    columns, images = dict(_clear_columns(table)), table.lazy_images
    row_bytes = sum(column[0].nbytes for column in columns.values() if isinstance(column[0], Tensor))
    row_bytes += images.pixels(0).nbytes if images else 0
    rows_max = IMAGE_FILES_MAX if images else ROWS_MAX
    count = min(table.count, rows_max, max(ROWS_MIN, SAMPLE_BYTES_MAX // max(1, row_bytes)))
    chosen = [at * table.count // count for at in range(count)]
    sample = {name: _rows(column, chosen) for name, column in columns.items()}
    if images:
        sample[IMAGE] = images.sample(chosen, SAMPLE_BYTES_MAX // count)
    return sample


def _clear_columns(table: ColumnTable) -> Iterator[tuple[str, Column]]:
    for name in table.names_in_memory():
        with suppress(Exception):  # unclear, so the code does not use it
            yield str(name), table[name]


def _rows(column: Column, chosen: Sequence[int]) -> Column:
    if isinstance(column, Tensor):
        return column[list(chosen)]
    return [column[at] for at in chosen]  # type: ignore[return-value]


def _is_measured(column: Column) -> bool:
    """Whether it has numbers or pixels, which unlike classes may take any value."""
    return isinstance(column, Tensor) and (column.is_floating_point() or column.dim() > 1)


def _repeated(column: Column, part: range) -> Column:
    """Replace the rows with copies of one row.

    That moves means and counts, and every cell is one that the code knows.
    """
    return _rows(column, [len(column) // 2 if at in part else at for at in range(len(column))])


def _outside(column: Column, part: range) -> Column:
    """Replace the rows with values that the sample lacks: that moves minimum, maximum and lists of values."""
    if not isinstance(column, Tensor):
        length = min(WORD_CHARS, max(map(len, column)))  # the longest text stays the longest
        new = [NEW_LETTERS[at % len(NEW_LETTERS)] * length for at in range(len(column))]
        return [new[at] if at in part else cell for at, cell in enumerate(column)]  # type: ignore[return-value]
    changed, low, high = column.clone(), 0.0, 255.0
    if column.is_floating_point():
        known = column.nan_to_num(0, 0, 0)
        span = float(known.max() - known.min()) + 1
        low, high = float(known.min()) - span, float(known.max()) + 2 * span
    changed[part.start : part.stop] = high
    changed[part.start : part.stop : 4] = low
    return changed


def _with_gaps(column: Column, offset: int) -> Column:
    if not isinstance(column, Tensor) or not column.is_floating_point():
        return column
    # In several columns of the same rows, so that code that drops such rows keeps most.
    rows = torch.arange(len(column)) % (2 * GAP_EVERY) == GAP_EVERY * (offset % 2)
    return column.masked_fill(rows, nan)
