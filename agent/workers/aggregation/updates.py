"""A round's updates with their weights, which a rule reads block by block.

A late update (Nguyen et al. 2022, FedBuff) counts by its change, with the weight that the caller sets. But a variance
that has shrunk meanwhile, plus an earlier round's change, can be negative. Such a statistic counts by its own values.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from agent.foundation.errors import Malformed, UsageError
from agent.wire.limits import CHUNK_BYTES
from agent.workers.aggregation.parameter_files import (
    VALUE_MAX,
    Floats,
    Parameters,
    ParameterSpan,
    Stored,
    check_like,
    head_of,
    max_magnitude,
    name_at,
    not_finite,
)
from agent.workers.aggregation.quantization import QuantizedValues
from agent.workers.aggregation.tensor_places import StatisticPlaces

SAMPLES_BITS_MAX = 36
"""With more samples the integer sums of ``rules.mean`` would be coarser than float32."""


class InvalidUpdates(Malformed):
    """Some updates contain NaN, infinity or diverged values."""

    def __init__(self, fault: Malformed, updates: tuple[int, ...]) -> None:
        """``updates``: their indices, in the order in which they were included."""
        super().__init__(fault.what, why=fault.why)
        self.updates = updates


@dataclass(frozen=True, slots=True)
class _Start:
    """What a late update was trained from."""

    parameters: ParameterSpan
    statistics: StatisticPlaces

    def correct(self, at: slice, moved: Floats, trained: Callable[[slice], Floats]) -> None:
        """Replace each statistic in the block ``moved`` that has negative values only because it was moved.

        ``trained`` returns the site's own values at a place in the block.
        """
        for inside in self.statistics.within(at):
            if (moved[inside] < 0).any() and ((own := trained(inside)) >= 0).all():
                moved[inside] = own


@dataclass(frozen=True, slots=True)
class _Update:
    update: ParameterSpan
    started_from: _Start | None
    base: ParameterSpan | None

    def values(self, at: slice) -> Floats:
        """Return a block. For a late update, that is its change added to the round's parameters."""
        values = self.update.block(at)
        if self.started_from is None or self.base is None:
            return values
        # Computed in float64, since rounding twice would cause a bias.
        change = values.astype(np.float64)
        change -= self.started_from.parameters.block(at)
        change += self.base.block(at)
        with np.errstate(over="ignore"):  # infinity is refused later
            moved = change.astype(np.float32)
        self.started_from.correct(at, moved, lambda inside: values[inside])
        return moved

    def prefetch(self, at: slice) -> None:
        self.update.prefetch(at)
        if self.started_from is not None:
            self.started_from.parameters.prefetch(at)


@dataclass(frozen=True, slots=True)
class _QuantizedUpdate:
    change: QuantizedValues
    started_from: _Start | None
    base: ParameterSpan

    def values(self, at: slice) -> Floats:
        """Return a block of the change, added to the round's parameters."""
        change = self.change.block(at)
        with np.errstate(over="ignore", invalid="ignore"):  # infinity is refused later
            if (start := self.started_from) is None:
                return np.add(change, self.base.block(at), out=change)
            moved = change + self.base.block(at)
            start.correct(at, moved, lambda inside: change[inside] + start.parameters.block(at)[inside])
        return moved

    def prefetch(self, at: slice) -> None:
        self.base.prefetch(at)


class Updates:
    """The updates of one round, all of one layout. ``include`` every update, then read blocks."""

    def __init__(self, base: Stored | None = None, like: Parameters | None = None) -> None:
        """Start without updates.

        Args:
            base: the round's parameters; None if no late updates are included.
            like: the layout that all updates must have; None = that of ``base``, or else of the first update.
        """
        self._base = base
        self._like = base if like is None else like
        self._updates: list[_Update | _QuantizedUpdate] = []
        self.weights: list[int] = []
        """The weight of each update, in the order in which the updates were included."""
        self.weight = 0
        """Their sum."""

    @property
    def like(self) -> Parameters:
        """Label, names and shapes of all updates, and of what a rule makes of them."""
        assert self._like is not None, "known from the base or the first update"
        return self._like

    def include(self, update: Stored, samples: int, started_from: Stored | None = None) -> None:
        """Include an update.

        Args:
            update: parameters after local training.
            samples: number that the site trained on, > 0; the update's weight.
            started_from: the parameters before training, if they were not the round's. Then the site's change
                is added to the round's parameters.

        Raises:
            Malformed: other names or shapes; the update is not included.
            UsageError: more than 2^36 samples in total; the update is not included.
        """
        if self._like is not None:
            _check_layout(update, self._like)
        self._include(update.row, samples, started_from)
        self._like = self._like or update

    def include_quantized(self, change: QuantizedValues, samples: int, started_from: Stored | None = None) -> None:
        """As ``include``, for an update of fewer bits, which is a change."""
        assert self._base is not None, "they have given the change its layout"
        self._add(_QuantizedUpdate(change, self._start_of(started_from), self._base.row), samples)

    def include_part(self, update: memoryview, chunks: range, samples: int, started_from: Stored | None = None) -> None:
        """As ``include``, for an update of which only these chunks are available.

        Raises:
            Malformed: as ``include``; or the data does not fit these chunks.
        """
        head, size = head_of(self._like) if self._like is not None else (b"", 0)
        first, stop = chunks.start * CHUNK_BYTES, chunks.stop * CHUNK_BYTES
        before = head[first:stop]
        if len(update) != min(stop, len(head) + size) - first or update[: len(before)] != before:
            raise Malformed("part of other parameters", why=f"{len(update)} bytes of chunks {chunks}")
        values = np.frombuffer(update[len(before) :], "<f4")
        row = ParameterSpan(values, update, max(0, first - len(head)) // 4)
        self._include(row, samples, started_from)

    def _include(self, update: ParameterSpan, samples: int, started_from: Stored | None) -> None:
        base = None if self._base is None else self._base.row
        self._add(_Update(update, self._start_of(started_from), base), samples)

    def _start_of(self, started_from: Stored | None) -> _Start | None:
        if started_from is None or self._like is None:
            return None
        _check_layout(started_from, self._like)
        return _Start(started_from.row, self._statistics)

    @cached_property
    def _statistics(self) -> StatisticPlaces:
        return StatisticPlaces(self.like)

    def _add(self, update: _Update | _QuantizedUpdate, samples: int) -> None:
        if (self.weight + samples).bit_length() > SAMPLES_BITS_MAX:
            raise UsageError(
                f"more than 2^{SAMPLES_BITS_MAX} samples in one round",
                why="a fixed-point mean would lose precision",
                mend="aggregate by region first",
            )
        self._updates.append(update)
        self.weights.append(samples)
        self.weight += samples

    def prefetch(self, at: slice) -> None:
        """Prefetch values that are needed next."""
        for update in self._updates:
            update.prefetch(at)

    def block(self, at: slice) -> list[Floats]:
        """Return the values ``at`` of each update, in the order of ``weights``; they are read-only and may be NaN."""
        return [update.values(at) for update in self._updates]

    def base_block(self, at: slice) -> Floats:
        """Return these values of the round's parameters; zeros if those are not known."""
        if self._base is None:
            return np.zeros(at.stop - at.start, np.float32)
        return self._base.row.block(at)

    def blame(self, at: slice, fault: Malformed) -> Malformed:
        """Return ``fault``, which the block ``at`` caused, as an error of the update furthest from the median."""
        if not (blocks := self.block(at)):
            return fault
        middle = np.median(blocks, axis=0)
        far = [float(np.abs(block - middle).max()) for block in blocks]
        return InvalidUpdates(fault, (int(np.argmax(far)),))

    def not_finite(self, at: slice) -> Malformed:
        """Return the error for a block with NaN, infinity or diverged values; it names the updates that have some."""
        blocks = self.block(at)
        bad = tuple(number for number, block in enumerate(blocks) if max_magnitude(block) == np.inf)
        if not bad:
            return not_finite(name_at(self.like, at.start))
        first = at.start + int(np.argmax(~(np.abs(blocks[bad[0]]) <= VALUE_MAX)))
        return InvalidUpdates(not_finite(name_at(self.like, first)), bad)


def _check_layout(given: Stored, wanted: Parameters) -> None:
    check_like(given, wanted)
    if given.head != head_of(wanted)[0]:
        raise Malformed("the parameters have another layout", why="they were not written by a trainer")
