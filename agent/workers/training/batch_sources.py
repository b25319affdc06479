"""The sources of a round's batches: a shared dataset, private data with rows, or an iterable of the job's code."""

import copy
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Protocol, cast

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from agent.logic.training.trainer_messages import Rank
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.batch_forms import count_batch
from agent.workers.training.data_positions import DataPositions, Position
from agent.workers.training.shared_samples import SharedSamples

_END = object()
PROCESS_ROWS_MIN = 2
"""BatchNorm cannot train on a single row."""


@dataclass(frozen=True, slots=True)
class Batch:
    """What one process gets for a step."""

    value: Any
    epoch: int
    rows: int
    """Those of all processes, as far as this one knows."""
    own_rows: int
    is_copy: bool = False
    """It was too small to be divided, and the first process has the same rows."""


@dataclass(frozen=True, slots=True)
class Division:
    """The size of batches, and how the processes divide them."""

    size: int
    rank: Rank
    part_rows_min: int = 1

    def next_rows(self, remaining: int) -> int:
        """Return the rows of the next batch. It takes a rest along that would leave a process with a single row."""
        rest = remaining - self.size
        return remaining if rest < min(self.size, PROCESS_ROWS_MIN * self.rank.processes) else self.size

    def count_batches(self, rows: int) -> int:
        """Return the number of batches that ``next_rows`` makes of so many rows."""
        whole, rest = divmod(rows, self.size)
        is_rest_joined = whole > 0 and self.next_rows(self.size + rest) > self.size
        return whole + (rest > 0 and not is_rest_joined)

    def part_of(self, rows: int) -> tuple[int, int]:
        """Return which of how many parts of a batch is this process's."""
        is_divided = rows >= self.part_rows_min * self.rank.processes
        return (self.rank.number, self.rank.processes) if is_divided else (0, 1)

    def is_copy(self, rows: int) -> bool:
        """See ``Batch.is_copy``."""
        return self.part_of(rows)[0] != self.rank.number


class BatchSource(Protocol):
    """Gives the batches of one loop."""

    @property
    def steps(self) -> int | None:
        """The batches that a round of the job's ``epochs`` has; None if that is not known."""

    @property
    def is_same_at_all_ranks(self) -> bool:
        """Whether all processes are sure to get equally many batches."""

    def take(self) -> Batch | None:
        """Return the next batch; None if there is no more in this round."""


class SharedSource:
    """The site's samples of a shared dataset. It reads nothing ahead, because all that is taken counts as used."""

    is_same_at_all_ranks = True

    def __init__(self, samples: SharedSamples, load: Callable[[ColumnTable], Any], division: Division) -> None:
        """``load`` converts each batch."""
        self._samples, self._load, self._division = samples, load, division
        self.steps = division.count_batches(samples.total)

    @property
    def share_used(self) -> float:
        """The share of the site's samples that are used."""
        return self._samples.used / max(1, self._samples.total)

    def take(self) -> Batch | None:
        """See ``BatchSource``."""
        rows, epoch = self._division.next_rows(self._samples.remaining), self._samples.epoch
        table = self._samples.take(rows, *self._division.part_of(rows)) if rows else None
        if table is None:
            return None
        return Batch(self._load(table), epoch, rows, table.count, self._division.is_copy(rows))


class RowSource:
    """Private samples, in a new random order for each pass. The last batch of a pass may have another size."""

    is_same_at_all_ranks = True

    def __init__(
        self, count: int, select: Callable[[Tensor], Any], division: Division, positions: DataPositions, epochs: int
    ) -> None:
        """``select`` returns the batch of some of the ``count`` rows."""
        self._count, self._select, self._division, self._positions = count, select, division, positions
        self._position = positions.find(f"{count} rows")
        self._order: tuple[int, Tensor] | None = None
        """A pass, and the order of its rows."""
        self.steps = epochs * division.count_batches(count)

    def take(self) -> Batch | None:
        """See ``BatchSource``."""
        if not self._count:
            return None
        position, epoch = self._position, self._position.epoch
        if self._order is None or self._order[0] != epoch:
            generator = torch.Generator().manual_seed(self._positions.seed_for(epoch))
            self._order = epoch, torch.randperm(self._count, generator=generator, device="cpu")
        size = self._division.next_rows(self._count - position.offset)
        rows = self._order[1][position.offset : position.offset + size]
        position.offset += len(rows)
        if position.offset >= self._count:
            position.epoch, position.offset = epoch + 1, 0
        part, parts = self._division.part_of(len(rows))
        own = rows[part::parts]
        return Batch(self._select(own), epoch, len(rows), len(own), self._division.is_copy(len(rows)))


@dataclass(slots=True)
class Iteration:
    """A pass over an iterable of the job's code, which stays open between rounds."""

    owner: object
    """It is held so that no other object gets its ``id``."""
    batches: Iterator[Any] | None = None
    reached: tuple[int, int] = (0, 0)
    """The epoch and the offset of its next batch."""


def owner_of(data: object) -> object:
    """Return the object that a pass belongs to. Code may make a new loader for the same stream in each round."""
    is_stream = isinstance(data, DataLoader) and isinstance(data.dataset, IterableDataset)
    return data.dataset if is_stream else data  # type: ignore[attr-defined]


class IteratedSource:
    """A ``DataLoader`` or another iterable of the job's code, whose batches stay as they are."""

    is_same_at_all_ranks = False

    def __init__(self, data: Iterable[Any], iteration: Iteration, positions: DataPositions, epochs: int | None) -> None:
        """``epochs``: the passes after which it ends; None if the round has a length of its own."""
        self._data, self._iteration, self._positions = data, iteration, positions
        length = _count_sampled_batches(data)
        self._can_seek = length is not None
        self._position = positions.find(f"{length} batches") if self._can_seek else Position(*iteration.reached)
        self.steps = None if length is None or epochs is None else epochs * length
        self._passes_left = None if self._can_seek else epochs

    def take(self) -> Batch | None:
        """See ``BatchSource``."""
        value = self._next_of_pass()
        if value is _END and self._passes_left != 0:
            value = self._next_of_pass()
        if value is _END:
            return None
        rows = count_batch(value)
        return Batch(value, self._position.epoch, rows, rows)

    def _next_of_pass(self) -> object:
        iteration, position = self._iteration, self._position
        if iteration.batches is None or iteration.reached != (position.epoch, position.offset):
            iteration.batches = self._open_pass()
        value = next(iteration.batches, _END)
        if value is _END:
            iteration.batches, position.epoch, position.offset = None, position.epoch + 1, 0
            self._passes_left = self._passes_left and self._passes_left - 1
        else:
            position.offset += 1
        iteration.reached = position.epoch, position.offset
        return value

    def _open_pass(self) -> Iterator[Any]:
        """Begin a pass at the position. A loader skips row numbers for that, and reads no sample."""
        loader: Any = self._data
        if set_epoch := getattr(getattr(loader, "sampler", None), "set_epoch", None):
            set_epoch(self._position.epoch)  # a DistributedSampler would repeat its order
        if not self._can_seek:
            return iter(cast("Iterable[Any]", loader))
        with torch.random.fork_rng(devices=[]):  # PyTorch's samplers draw their seed for the first batch
            torch.default_generator.manual_seed(self._positions.seed_for(self._position.epoch))
            order = iter(loader.batch_sampler)
            first = [*islice(order, 1)]
        rest: Iterable[Any] = copy.copy(loader)
        vars(rest)["batch_sampler"] = islice(chain(first, order), self._position.offset, None)
        return iter(rest)


def _count_sampled_batches(data: object) -> int | None:
    """Return the length of a plain ``DataLoader`` that draws batches of row numbers; None for anything else."""
    if type(data) is not DataLoader or data.batch_sampler is None or isinstance(data.dataset, IterableDataset):
        return None
    try:
        return len(data)
    except TypeError:  # its sampler has no end
        return None
