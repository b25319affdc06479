"""Finds the column of a shared dataset whose missing numbers the job's code does not cope with.

A site's own dataset has all its rows in the first round. Here the row may come up only at the end of a long job.
"""

from bisect import bisect_left
from collections.abc import Callable, Collection
from math import nan

import torch
from torch import Tensor, nn

from agent.logic.bundles.code_failure_location import CodeFault
from agent.logic.training.code_report_filter import MISSING_IN_COLUMN, describe_missing_values
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.data_report import NAME_CHARS_MAX
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.samples import is_dataset
from agent.workers.training.bad_rows import find_fault
from agent.workers.training.batch_forms import tensors_in
from agent.workers.training.job_code import JobCode
from agent.workers.training.shared_samples import SharedSamples

TRIED_ROWS = 16
"""They go through the model on the CPU, several times if they fail."""


def try_missing_values(code: JobCode, model: nn.Module, table: ColumnTable, names: Collection[str]) -> None:
    """Before the first round: empty some of the table's cells in the columns that have missing values somewhere.

    Raises:
        AttemptFailed: the default loop then has no finite loss.
    """
    gapped = table.take(range(min(table.count, TRIED_ROWS)))
    for name, column in _float_columns(gapped).items():
        if name in names:
            column[::2] = nan
    if name := _find_cause(gapped, lambda part: bool(find_fault(code, model, part, TRIED_ROWS, part.count))):
        raise _missing(name, "the dataset has such rows, and with them the loss cannot be computed")


def check_used_samples(code: JobCode, samples: SharedSamples, batch: int) -> None:
    """After training has diverged: read the round's samples again.

    Raises:
        AttemptFailed: ``load`` has passed on a value of theirs that is not finite.
    """
    load = code.function("load")

    def passes_on(part: ColumnTable) -> bool:
        with code.reported():
            return not _is_finite(load(part) if load else part)

    while (table := samples.take(batch)) is not None:
        if name := _find_cause(table, passes_on):
            row = int(_float_columns(table)[name].isfinite().logical_not().nonzero()[0])
            raise _missing(name, f"{table.place(row)} has no finite number there, so training has diverged")


def _find_cause(table: ColumnTable, fails: Callable[[ColumnTable], bool]) -> str:
    """Return a column whose gaps make the table fail; empty if it does not fail, or also without any gaps."""
    gapped = [name for name, column in _float_columns(table).items() if not column.isfinite().all()]

    def fails_with(kept: Collection[str]) -> bool:
        part = table.take(range(table.count))
        part.is_training = table.is_training
        for name, column in _float_columns(part).items():
            if name not in kept:
                column.nan_to_num_(0, 0, 0)
        return fails(part)

    if not gapped or not fails_with(gapped) or fails_with(()):
        return ""
    return gapped[bisect_left(range(len(gapped) - 1), True, key=lambda last: fails_with(gapped[: last + 1]))]


def _float_columns(table: ColumnTable) -> dict[str, Tensor]:
    stored = table.stored.items()
    return {name: column for name, column in stored if isinstance(column, Tensor) and column.is_floating_point()}


def _is_finite(data: object) -> bool:
    if is_dataset(data):
        data = [data[row] for row in range(len(data))]
    elif isinstance(data, ColumnTable):
        data = _float_columns(data)
    return all(torch.isfinite(part).all() for part in tensors_in(data) if isinstance(part, Tensor))


def _missing(name: str, why: str) -> AttemptFailed:
    fault = CodeFault("ValueError", name[:NAME_CHARS_MAX])
    return AttemptFailed(describe_missing_values(name), why=why, summary=MISSING_IN_COLUMN, fault=fault)
