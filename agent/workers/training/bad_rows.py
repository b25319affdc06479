"""Finds the row on which a job's code fails, so that the site's operator can correct it."""

from bisect import bisect_left
from contextlib import suppress

import torch
from torch import Tensor, nn

from agent.logic.training.code_report_filter import BAD_ROW
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.default_loop import evaluate
from agent.workers.training.job_code import JobCode
from agent.workers.training.metrics_validation import results

NOT_FINITE = "its loss is not finite"
MASKED_SHARE = 0.1
"""If a larger share of the targets is not finite, the code's own ``train`` is taken to mask them."""


def require_good_rows(code: JobCode, model: nn.Module, table: ColumnTable, batch: int) -> None:
    """Raise an error that names the first bad row. Code that fails whatever rows it gets has none.

    ``load`` may filter and sort, so this looks for the shortest beginning of the table on which the code fails.
    """

    def fault(rows: range) -> str:
        part = table.take(rows)
        part.is_training = table.is_training
        return find_fault(code, model, part, batch, table.count)

    rows = range(table.count)
    if not fault(rows):
        return
    row = bisect_left(rows[:-1], True, key=lambda last: bool(fault(rows[: last + 1])))
    if row or len(rows) == 1 or not fault(rows[1:][-2:]):
        mend = "correct its label or its cells, or delete it"
        raise AttemptFailed(f"cannot use {table.place(row)}", why=fault(rows[: row + 1]), mend=mend, summary=BAD_ROW)


def find_fault(code: JobCode, model: nn.Module, part: ColumnTable, batch: int, table_rows: int) -> str:
    """Say why the code cannot use this part of a table of ``table_rows``; empty if it can."""
    try:
        with code.reported(is_logged=False), torch.no_grad():
            load = code.function("load")
            data = load(part) if load else part
            if _has_finite_loss(code, model.eval(), data, batch, table_rows):
                return ""
    except AttemptFailed as error:
        if error.why:
            return f"{error.what}: {error.why}"
    return NOT_FINITE


def _has_finite_loss(code: JobCode, model: nn.Module, data: object, batch: int, table_rows: int) -> bool:
    own_evaluate = code.function("evaluate")
    counts = None
    if not code.function("train") or not (own_evaluate or code.function("predict")):
        counts = evaluate(model, data, batch)[1]
    else:
        if isinstance(data, tuple) and isinstance(targets := data[-1], Tensor):
            unfit = int(targets[..., None, None].flatten(1).isfinite().all(1).logical_not().sum())
            if 0 < unfit <= max(1, MASKED_SHARE * table_rows):
                return False
        with suppress(ValueError):  # some metrics refuse few rows
            counts = results(own_evaluate(model, data))[1] if own_evaluate else None
    return counts is None or counts.loss <= torch.finfo(torch.float32).max
