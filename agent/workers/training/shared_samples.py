"""A job's shared dataset inside its trainer: the samples of a round in their order, and those for validation."""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from hashlib import blake2b
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.column_kinds import column_name
from agent.logic.training.shard_selection import validation_positions
from agent.logic.training.trainer_messages import LocalData
from agent.wire.catalog_documents import Job
from agent.wire.training_work import Span, count_samples, first_samples
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.errors import HoldoutEmpty
from agent.workers.data.shared_tables import SharedTables


@lru_cache(maxsize=1)
def shard_order(shuffle_key: str, epoch: int, shard: int, samples: int) -> NDArray[np.intp]:
    """Return the positions of a shard's samples in the order of one epoch.

    Sites share a shard by places in this order, so it must never change: not with the machine, a library or a release.
    The positions are therefore sorted by the outputs of SplitMix64, which are all different.
    """
    seed = int.from_bytes(blake2b(f"{shuffle_key}/{epoch}/{shard}".encode(), digest_size=8).digest(), "little")
    keys = np.arange(1, samples + 1, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15) + np.uint64(seed)
    keys = (keys ^ (keys >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    keys = (keys ^ (keys >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    order: NDArray[np.intp] = (keys ^ (keys >> np.uint64(31))).argsort()
    return order


class SharedSamples:
    """The samples that a site may use in one round. Each is given out once, and counts as used from then on."""

    def __init__(self, tables: SharedTables, shuffle_key: str, spans: tuple[Span, ...]) -> None:
        """Use ``SharedData.samples``."""
        self._tables, self._shuffle_key, self._spans = tables, shuffle_key, spans
        self.total = count_samples(spans)
        self.used = 0
        self._span = self._used_of_span = 0

    @property
    def remaining(self) -> int:
        """The number of samples that have not been used."""
        return self.total - self.used

    @property
    def epoch(self) -> int:
        """The epoch of the sample that is used next, or at the end of the last one; counted from 0."""
        return self._spans[min(self._span, len(self._spans) - 1)].epoch if self._spans else 0

    def take(self, count: int, part: int = 0, parts: int = 1) -> ColumnTable | None:
        """Use the next ``count`` samples, or all that remain; None if none does.

        Returns:
            Their rows ``part::parts``, which may be none if fewer than ``parts`` have remained.
        """
        if not (taken := [*self._advance(count)]):
            return None
        selection, before = [], 0
        for span in taken:
            order = shard_order(
                self._shuffle_key, span.epoch, span.shard, self._tables.index.shards[span.shard].samples
            )
            selection.append((span.shard, order[span.first + (part - before) % parts : span.end : parts].tolist()))
            before += span.count
        table = self._tables.table(selection)
        table.is_training = True
        return table

    def used_spans(self) -> tuple[Span, ...]:
        """Return the samples that were used."""
        return first_samples(self._spans, self.used)

    def _advance(self, count: int) -> Iterator[Span]:
        end = min(self.used + count, self.total)
        while self.used < end:
            span = self._spans[self._span]
            taken = min(end - self.used, span.count - self._used_of_span)
            yield Span(span.epoch, span.shard, span.first + self._used_of_span, taken)
            self.used += taken
            self._used_of_span += taken
            if self._used_of_span == span.count:
                self._span, self._used_of_span = self._span + 1, 0


class SharedData:
    """The shared dataset of one job."""

    def __init__(self, data: LocalData, bundle: CodeBundle, *, refuses_rounding: bool = False) -> None:
        """``data``: must be shared. ``refuses_rounding``: as in ``Job``."""
        self._tables = SharedTables(Path(data.path), bundle, refuses_rounding=refuses_rounding)
        self._shuffle_key = data.shuffle_key

    @property
    def columns_with_gaps(self) -> set[str]:
        """The columns of numbers in which some rows have none."""
        return {column_name(column.name) for column in self._tables.index.columns if column.has_gaps}

    def fixed_tables(self, job: Job) -> tuple[ColumnTable, ColumnTable]:
        """Return the job's validation samples twice, in place of a site's own samples for training and validation.

        The first table is never trained on. It shows ``Model(table)`` and the export what samples look like, and is the
        same at all sites, so that they all build the same model.

        Raises:
            HoldoutEmpty: the dataset has none.
        """
        if not (positions := validation_positions(self._tables.index, job)):
            raise HoldoutEmpty(
                f"cannot train on {job.dataset}",
                why="it has no samples for validation",
                mend="put some files into a directory named val, and push it again",
            )
        return self._tables.table(positions.items()), self._tables.table(positions.items())

    def samples(self, spans: Sequence[Span]) -> SharedSamples:
        """Return the samples of a round."""
        return SharedSamples(self._tables, self._shuffle_key, tuple(spans))
