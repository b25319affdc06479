"""Puts all samples of all epochs of a job into one row, so that a set of samples is a few ranges of numbers.

An epoch takes as many positions as the dataset has samples to train on. Within it the shards follow each other in an
order that depends only on the job and the epoch. Committed ledgers hold such positions, so the order must never change.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from hashlib import sha256
from itertools import accumulate
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import Job
from agent.wire.training_work import Span

POSITIONS_MAX: Final = 2**62
"""No job gets there, and the wire has room for such numbers."""
SHARDS_KEPT: Final = 1 << 18
"""Shards in all the epochs whose order is remembered: four epochs of the largest dataset."""


class _Epoch(Struct):
    shards: tuple[int, ...]
    starts: tuple[int, ...]
    """The first position of each of ``shards``, and then the epoch's end."""
    start_of: dict[int, int]


class SampleOrder:
    """Converts between spans and positions."""

    def __init__(self, job: Job, sizes: Sequence[int]) -> None:
        """``sizes``: the samples to train on in each shard of the index; 0 for a shard for validation."""
        self._source = f"seed {job.seed}" if job.seed or job.has_seed_zero else f"job {job.id}"
        self._sizes = {shard: size for shard, size in enumerate(sizes) if size}
        self.samples = sum(sizes)
        """Samples in an epoch."""
        self.shard_samples = self.samples // len(self._sizes)
        """The mean size of a shard."""
        self._epoch = lru_cache(maxsize=max(2, SHARDS_KEPT // (len(self._sizes) + 64)))(self._shuffle)

    def _shuffle(self, epoch: int) -> _Epoch:
        prefix = f"atoll shards\0{self._source}\0{epoch}\0"
        shards = tuple(sorted(self._sizes, key=lambda shard: sha256(f"{prefix}{shard}".encode()).digest()))
        starts = tuple(accumulate((self._sizes[shard] for shard in shards), initial=epoch * self.samples))
        return _Epoch(shards, starts, dict(zip(shards, starts, strict=False)))

    def positions(self, passes: int) -> range:
        """Return all positions of a job with so many passes; 0: of one that ends only after its rounds."""
        return range(passes * self.samples or POSITIONS_MAX)

    def epoch_at(self, position: int) -> range:
        """Return the positions of the epoch that has this one."""
        start = position - position % self.samples
        return range(start, start + self.samples)

    def rest_of_shard(self, position: int) -> range:
        """Return the positions from this one to the end of its shard."""
        starts = self._epoch(position // self.samples).starts
        return range(position, starts[bisect_right(starts, position)])

    def to_positions(self, spans: Iterable[Span]) -> list[range] | None:
        """Return the positions of each span; None if one names samples that the dataset does not have for training."""
        found = []
        for span in spans:
            if span.end > self._sizes.get(span.shard, 0):
                return None
            start = self._epoch(span.epoch).start_of[span.shard]
            found.append(range(start + span.first, start + span.end))
        return found

    def to_spans(self, ranges: Iterable[range]) -> Iterator[Span]:
        """Yield the spans of these positions, in their order."""
        for positions in _joined(ranges):
            start = positions.start
            while start < positions.stop:
                number = start // self.samples
                epoch = self._epoch(number)
                place = bisect_right(epoch.starts, start) - 1
                stop = min(positions.stop, epoch.starts[place + 1])
                yield Span(number, epoch.shards[place], start - epoch.starts[place], stop - start)
                start = stop


def _joined(ranges: Iterable[range]) -> list[range]:
    """Return the ranges with each that begins where the one before it ends appended to that."""
    joined: list[range] = []
    for positions in ranges:
        if joined and joined[-1].stop == positions.start:
            joined[-1] = range(joined[-1].start, positions.stop)
        else:
            joined.append(positions)
    return joined
