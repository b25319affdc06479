"""Makes the samples of a job with DP-SGD: ``load`` gets a table of one row, and what it remembers of it is undone.

So a row's sample depends on no other row. A row for which ``load`` fails has none, because an error would tell of it.
Code that cannot work this way is refused by what it does with made-up rows.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from agent.features.privacy.workers.training.saved_state import SavedState
from agent.foundation.errors import AtollError
from agent.logic.training.code_report_filter import ACROSS_ROWS, KEEPS_ITERATOR, MORE_SAMPLES, ONE_ROW
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.persons import count_units
from agent.workers.data.samples import is_dataset
from agent.workers.training.default_loop import count_of, pairs_of

Pair = tuple[Tensor, Tensor]
"""Inputs and targets, as a batch."""

ROW_ERRORS = (Exception, SystemExit)
"""What a job's code may raise for a row."""
RUNS_TOGETHER, RUNS_ALONE = 3, 32
"""With this many runs, a filter that draws a random number for each row is mistaken for resampling less than once in
10,000 times.
"""


class RowSamples:
    """The samples of one table. They are made whenever they are needed."""

    def __init__(
        self, load: Callable[[ColumnTable], Any], table: ColumnTable, made_up: Sequence[ColumnTable] = ()
    ) -> None:
        """Try ``load`` on the ``made_up`` tables; what it sets up at its first call, such as a tokenizer, stays.

        Raises:
            AttemptFailed: it cannot convert each row by itself.
            Exception: an error of ``load`` that no cell has caused.
        """
        self._load, self.table, self._has_told = load, table, False
        self.count = count_units(table)
        """The number of rows, or of persons if the job protects them."""
        self.trial: Pair | None = None
        """The sample of a made-up row, if any has one."""
        self.is_dataset = False
        """Whether ``load`` returns a ``Dataset``."""
        for sample_table in made_up:
            self._try(sample_table)
        if SavedState(load).has_iterator:
            raise AttemptFailed(KEEPS_ITERATOR, summary=KEEPS_ITERATOR)

    def of(self, rows: Iterable[int], *, is_strict: bool = False) -> list[Pair]:
        """Return a batch of size 1 for each of these rows that has a sample.

        ``is_strict``: raise the errors of rows.
        """
        return [pair for _, pair in self.with_rows(rows, is_strict=is_strict)]

    def with_rows(self, rows: Iterable[int], *, is_strict: bool = False) -> list[tuple[int, Pair]]:
        """As ``of``, with the row of each sample."""
        state, found = SavedState(self._load), []
        for row in self.table.usable(rows):
            try:
                data = self._load(self.table.row(row))
                if (count := count_of(data)) > 1 and is_strict:
                    raise _more_samples()
                if count:
                    inputs, targets = pairs_of(data, slice(1))
                    found.append((row, (inputs.detach().clone(), targets.detach().clone())))
            except ROW_ERRORS as error:
                if is_strict:
                    raise
                if not self._has_told:
                    print(f"a row counts as blank, and perhaps more: load raises {error!r:.200}")  # noqa: T201 - into the job's log
                self._has_told = True
            finally:
                state.restore()
        return found

    def _try(self, table: ColumnTable) -> None:
        errors: list[BaseException] = []
        alone = [*self._alone(table, errors)]
        if any(len(targets) > 1 for _, targets in alone):
            raise _more_samples()
        self.trial = self.trial or next(iter(alone), None)
        if (together := self._together(table)) is None:
            if len(errors) == table.count and all(map(_is_of_code, errors)):
                raise errors[0]
        elif not alone and errors:
            why = f"for one row it raises {errors[0]!r:.200}"
            raise AttemptFailed(ONE_ROW, why=why, summary=ONE_ROW)
        elif not errors and together[0].numel() == 1 and self._resamples(table, _targets(alone)):
            raise AttemptFailed(ACROSS_ROWS, summary=ACROSS_ROWS)

    def _resamples(self, table: ColumnTable, alone: Tensor) -> bool:
        """Whether the whole table gets other targets than its rows ``alone``, and not by a draw for each row."""
        for _ in range(RUNS_TOGETHER):
            if (together := self._together(table)) is None or _are_same(alone, together):
                return False
        return all(_are_same(alone, _targets([*self._alone(table, [])])) for _ in range(RUNS_ALONE))

    def _together(self, table: ColumnTable) -> Tensor | None:
        """Return the targets for all made-up rows at once; None if there are none, or ``load`` fails."""
        with suppress(*ROW_ERRORS):
            if count_of(data := self._load(table.row(0, table.count))):
                return pairs_of(data, slice(None))[1]
        return None

    def _alone(self, table: ColumnTable, errors: list[BaseException]) -> Iterator[Pair]:
        """Yield the samples of each made-up row, and add to ``errors``."""
        for row in range(table.count):
            one = table.row(row)
            one.reads, one.texts_used = table.reads, table.texts_used
            try:
                data = self._load(one)
                self.is_dataset = is_dataset(data)
                if count_of(data):
                    inputs, targets = pairs_of(data, slice(None))
                    yield inputs.detach().clone(), targets.detach().clone()
            except ROW_ERRORS as error:
                errors.append(error)


def _more_samples() -> AttemptFailed:
    return AttemptFailed(MORE_SAMPLES, summary=MORE_SAMPLES)


def _is_of_code(error: BaseException) -> bool:
    """Whether real rows would fail in the same way. Made-up rows may also fail because the code expects other cells."""
    if isinstance(error, KeyError):
        return hasattr(error, "__notes__")  # of a missing column, which lists the others
    if isinstance(error, AttributeError | TypeError):
        return "NoneType" not in str(error)  # as when a pattern does not match
    return isinstance(error, NameError | ImportError | AtollError)


def _targets(samples: Sequence[Pair]) -> Tensor:
    return torch.cat([torch.zeros(0), *(targets.flatten().float() for _, targets in samples)])


def _are_same(one: Tensor, other: Tensor) -> bool:
    """Whether they have the same numbers, in any order."""
    one, other = (some.flatten().float().sort().values for some in (one, other))
    return len(one) == len(other) and torch.allclose(one, other, 1e-4, 1e-5, equal_nan=True)
