"""Counts the rows on which the code of a job with ``epsilon`` fails. Training passes over them without an error.

This runs in a process of its own, whose files are deleted, and only the site's operator gets the result.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import SystemRandom
from typing import NoReturn

import torch
from torch import nn

from agent.features.privacy.workers.training.dp_sgd import Loss, loss_of_row
from agent.foundation.errors import AtollError
from agent.logic.training.trainer_messages import AttemptFailed, RowDryRunReply
from agent.wire.catalog_documents import Job
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.samples import count_samples
from agent.workers.training.default_loop import count_of, pairs_of, scaled
from agent.workers.training.job_code import JobCode
from agent.workers.training.site_arguments import site_arguments

TRIAL_S_MAX = 30.0
"""A person may be waiting. The rows come in random order, so those that were tried stand for all."""
TRAINED_ROWS = 64
"""Rows on which the ``train`` of a job with shards is tried."""
TEXT_CHARS_MAX = 300
NOT_FINITE = "the loss is not finite, as with an empty cell"


class _Stopped(BaseException):
    """Ends ``train`` when it names its loss; no ``Exception``, which the code might catch."""


class _LossFinder:
    """Stands in for ``PrivateData``."""

    steps = 100
    loss: Loss | None = None

    def gradients(self, loss: Loss | None = None, *_: object, **__: object) -> NoReturn:
        """Note the loss."""
        self.loss = loss
        raise _Stopped


class RowDryRun:
    """One job's code and the rows that it would train on."""

    def __init__(self, job: Job, code: JobCode, model: nn.Module, table: ColumnTable, checkpoint: Path) -> None:
        self._job = job
        self._code = code
        self._model = model
        self._table = table
        self._checkpoint = checkpoint
        self._load = code.function("load") or (lambda table: table)
        self._train = None if job.evaluate_only else code.function("train")
        self._finder = _LossFinder()
        self._error: AtollError | None = None
        self._left_out = 0

    def run(self, rows_max: int) -> RowDryRunReply:
        """Try up to so many rows. Raises what ``train`` does before it asks for gradients."""
        table = self._table
        rows = SystemRandom().sample(range(table.count), min(rows_max, table.count))
        if self._job.privacy.is_enforced:
            # Such code gets many rows at once, and need not work for a single one.
            if self._succeeds(self._use_together, sorted(rows)):
                return self._reply(len(rows), 0)
        elif self._train is not None:
            with suppress(_Stopped):
                self._call_train(self._finder)
        give_up_at = time.monotonic() + TRIAL_S_MAX
        tried = failed = self._left_out = 0
        for row in rows:
            tried += 1
            failed += not self._succeeds(self._use_alone, [row])
            if time.monotonic() > give_up_at:
                break
        if self._error is not None and not failed:  # they fail together
            failed = tried
        return self._reply(tried, failed)

    def _succeeds(self, use: Callable[[ColumnTable], None], rows: list[int]) -> bool:
        part = self._table.row(rows[0]) if len(rows) == 1 else self._table.take(rows)
        part.is_training = True
        try:
            with self._code.reported(is_logged=False):
                use(part)
        except AtollError as error:
            self._error = self._error or error
            return False
        return True

    def _use_alone(self, row: ColumnTable) -> None:
        data = self._load(row)
        has_unknown_loss = self._job.evaluate_only or (self._train and self._job.privacy.is_enforced)
        if count_samples(data) == 0:
            self._left_out += 1
        elif not has_unknown_loss:
            self._check_loss(data, 1)

    def _use_together(self, rows: ColumnTable) -> None:
        few = rows.take(range(0, rows.count, max(1, rows.count // TRAINED_ROWS)))
        few.is_training = True
        data = self._load(rows)
        if count_samples(data) == 0:
            self._left_out = rows.count
        elif self._train is None:
            self._check_loss(data, count_of(data))
        else:
            self._call_train(self._load(few))
            if not all(parameter.isfinite().all() for parameter in self._model.parameters()):
                raise AttemptFailed(NOT_FINITE, summary=NOT_FINITE)

    @torch.no_grad()
    def _check_loss(self, data: object, count: int) -> None:
        self._model.cpu()
        count_of(data)  # it explains data of another form
        for first in range(0, count, self._job.batch):
            inputs, targets = pairs_of(data, slice(first, min(count, first + self._job.batch)))
            if not loss_of_row(self._model, self._finder.loss, scaled(inputs), targets).isfinite():
                raise AttemptFailed(NOT_FINITE, summary=NOT_FINITE)

    def _call_train(self, data: object) -> None:
        assert self._train is not None, "the callers check it"
        self._train(self._model, data, **site_arguments(self._train, self._checkpoint, 1) | self._code.arguments)

    def _reply(self, tried: int, failed: int) -> RowDryRunReply:
        fault = getattr(self._error, "fault", None)
        cause = getattr(self._error, "summary", "")
        if fault is not None:
            cause = f"{fault.kind} at {fault.file}:{fault.line}" if fault.file else fault.kind
        example = str(self._error or "")[:TEXT_CHARS_MAX]
        table = self._table
        unlisted = sum(table.unlisted_cells.values())
        columns = ", ".join(map(repr, table.unlisted_cells))[:TEXT_CHARS_MAX]
        return RowDryRunReply(
            table.count, tried, failed, self._left_out, unlisted, cause[:TEXT_CHARS_MAX], example, columns
        )
