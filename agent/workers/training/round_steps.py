"""The steps of one round at a site: where their batches come from, when they end, and what work they were."""

import math
import operator
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from agent.logic.training.trainer_messages import Rank, TrainRequest
from agent.wire.catalog_documents import Job
from agent.wire.training_work import AMOUNT_MAX, Work
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.batch_forms import count_rows, has_rows, select_rows
from agent.workers.training.batch_sources import (
    Batch,
    BatchSource,
    Division,
    IteratedSource,
    Iteration,
    RowSource,
    SharedSource,
    owner_of,
)
from agent.workers.training.data_positions import DataPositions
from agent.workers.training.early_attempt import EarlyAttempt
from agent.workers.training.process_group import is_true_at_any_rank, sum_over_ranks
from agent.workers.training.shared_samples import SharedSamples

Advanced = Callable[[float, Callable[[], Work]], object]
"""Takes the completed share of the round, and a function for the work so far, which waits for the GPU."""


@dataclass(slots=True)
class _Sums:
    """Reported tensors are added up on their device, because reading one would wait for the GPU."""

    samples: int = 0
    tokens: Tensor | float = 0.0
    weighted_loss: Tensor | float = 0.0
    weight: Tensor | float = 0.0

    def read(self) -> list[float]:
        """Return them in this order."""
        return [float(value) for value in (self.samples, self.tokens, self.weighted_loss, self.weight)]


class RoundSteps:
    """One attempt at a round. All loops of the attempt share its steps, seconds and samples."""

    def __init__(
        self,
        job: Job,
        request: TrainRequest,
        *,
        rank: Rank,
        positions: DataPositions,
        load: Callable[[ColumnTable], Any],
        earlier: dict[int, Iteration],
        advanced: Advanced,
        early: EarlyAttempt | None = None,
    ) -> None:
        """``load``: for the batches of a shared dataset. ``earlier``: the last round's ``iterations``."""
        self._job, self._rank, self._positions, self._load = job, rank, positions, load
        self._earlier, self._advanced, self._early = earlier, advanced, early
        self._seconds = request.seconds or job.round_seconds
        self._began_at = time.monotonic()
        self._sums = _Sums()
        self._batch: Batch | None = None
        self._is_in_step = False
        self.round = request.whole_round or request.round
        # Sites with protected data report no work, so the job may not know its step.
        self._first_step = request.step or (request.round - 1) * job.round_steps or positions.steps
        self.iterations: dict[int, Iteration] = {}
        """The open passes over iterables, by the ``id`` of their owners."""
        self.rounds, self._passes = request.rounds or job.rounds, request.passes or job.passes
        self._passes_done, self._passes_planned = request.passes_done, request.passes_planned
        self._share = 0.0
        """Of this round; all processes have the same."""
        self.drawn = 0
        self.has_looped = False

    @property
    def step(self) -> int:
        """The job's global step: in a loop that of the current batch, and otherwise that of the next one."""
        return self._first_step + self.drawn - self._is_in_step

    @property
    def steps(self) -> int | None:
        """The steps of the whole job; None if they are not known in advance."""
        return self.rounds * self._job.round_steps if self._job.round_steps and not self._passes else None

    @property
    def progress(self) -> float:
        """The share of the job that is done: of its rounds or of its passes, whichever is larger."""
        of_round = min(1.0, self._share)
        share = (self.round - 1 + of_round) / self.rounds
        if self._passes:
            planned = min(self._passes_planned, self._passes - self._passes_done)
            share = max(share, (self._passes_done + of_round * planned) / self._passes)
        return min(1.0, share)

    @property
    def epoch(self) -> int:
        """The pass that the latest batch is from."""
        return self._batch.epoch if self._batch else 0

    @property
    def is_early(self) -> bool:
        """Whether the round has begun early, and the last round's result has yet to come."""
        return self._early is not None and self._early.lacks_result

    def draw(
        self,
        data: Any,
        size: int | None = None,
        select: Callable[[Any, Tensor], Any] = select_rows,
        part_rows_min: int = 1,
    ) -> Iterator[Batch]:
        """Return the batches that the round has left.

        ``select`` makes a batch of private rows. Processes divide a batch only if each gets ``part_rows_min`` rows.

        Raises:
            TypeError: the data have no batches, or have their own size.
            ValueError: the size is not positive, or columns differ in length.
        """
        if size is not None and operator.index(size) < 1:
            raise ValueError(f"the size of a batch must be a positive integer, not {size!r}")
        self.has_looped = True
        division = Division(size or self._job.batch, self._rank, part_rows_min)
        source: BatchSource
        if isinstance(data, SharedSamples):
            source = SharedSource(data, self._load, division)
        elif has_rows(data):
            count = count_rows(data)
            source = RowSource(count, lambda rows: select(data, rows), division, self._positions, self._job.epochs)
        else:
            source = self._iterate(data, size)
        return self._loop(source)

    def report(self, loss: Tensor | float | None, tokens: Tensor | int | None) -> None:
        """Add a mean loss and a number of tokens; either may be missing."""
        if self._batch is not None and self._batch.is_copy:
            return
        sums = self._sums
        weight = _as_number(tokens) if tokens is not None else self._batch.own_rows if self._batch else 1
        if tokens is not None:
            sums.tokens = sums.tokens + weight
        if loss is not None:
            sums.weighted_loss = sums.weighted_loss + _as_number(loss) * weight
            sums.weight = sums.weight + weight

    def finish(self) -> Work | None:
        """Return the work of all processes, which must all call this; None if the code has told of none."""
        work = self._as_work(sum_over_ranks(self._sums.read(), self._rank))
        return work if work.amount else None

    def _iterate(self, data: Any, size: int | None) -> IteratedSource:
        if not hasattr(data, "__iter__"):
            raise TypeError(
                f"run.batches cannot draw from {type(data).__name__}; pass tensors, a Dataset or a DataLoader"
            )
        if size is not None:
            raise TypeError(f"a {type(data).__name__} makes its own batches; leave out size")
        owner = owner_of(data)
        iteration = self.iterations.setdefault(id(owner), self._earlier.get(id(owner)) or Iteration(owner))
        has_length = self._job.round_steps or self._seconds
        return IteratedSource(data, iteration, self._positions, None if has_length else self._job.epochs)

    def _loop(self, source: BatchSource) -> Iterator[Batch]:
        if not self.drawn:  # a new trainer may have taken longer than a short round to shard and make its optimizer
            self._began_at = time.monotonic()
        while not self._is_over(source):
            if self._early is not None:  # its pause is no part of the round's time
                self._began_at += self._early.between_steps(self._share_done(source))
            batch = source.take()
            if not source.is_same_at_all_ranks and is_true_at_any_rank(self._rank, is_true=batch is None):
                return
            if batch is None:
                return
            self._batch, self._is_in_step = batch, True
            self.drawn += 1
            self._sums.samples += 0 if batch.is_copy else batch.own_rows
            try:
                yield batch
            finally:  # also after a ``break``
                self._is_in_step = False
            if (share := self._share_done(source)) is not None:
                self._advanced(min(1.0, share), self._estimate_work)

    def _is_over(self, source: BatchSource) -> bool:
        self._share = self._share_done(source) or 0.0
        if self._seconds or not source.is_same_at_all_ranks:  # clocks and lengths differ, but all must stop together
            self._share = sum_over_ranks([self._share], self._rank)[0] / self._rank.processes
        # Even the shortest round has a step, or the site would have nothing to send.
        return self.drawn > 0 and self._share >= 1.0

    def _share_done(self, source: BatchSource) -> float | None:
        used = source.share_used if isinstance(source, SharedSource) else 0.0  # the job's last round may be short
        if self._seconds:
            return max(used, (time.monotonic() - self._began_at) / self._seconds)
        steps = self._job.round_steps or source.steps
        return max(used, self.drawn / steps) if steps else None

    def _estimate_work(self) -> Work:
        """The other processes are not asked, because each reports its progress at other steps."""
        return self._as_work([value * self._rank.processes for value in self._sums.read()])

    def _as_work(self, sums: list[float]) -> Work:
        samples, tokens, weighted_loss, weight = sums
        if not 0 <= tokens <= AMOUNT_MAX:
            raise ValueError(f"the tokens of run.report add up to {tokens}; report each step's own number")
        loss = weighted_loss / weight if weight else math.nan
        return Work(
            round(tokens or samples),
            "tokens" if tokens else "samples",
            self.drawn,
            time.monotonic() - self._began_at,
            loss if math.isfinite(loss) else None,
        )


def _as_number(value: Tensor | float) -> Tensor | float:
    if not isinstance(value, Tensor):
        return float(value)
    if value.numel() != 1:
        raise ValueError(f"run.report takes single numbers, not a tensor of shape {[*value.shape]}")
    return value.detach().reshape(()).to(torch.float64)
