"""The arithmetic of secure sums for parameters: a site masks its update, and others add and unmask them.

A site's change from the round's parameters is multiplied by its share of the cohort's weight, and rounded to a 32-bit
*word*. The shares add up to 1, so the sum has the range of a single change, whatever the number of sites and samples.
Words are added modulo 2^32, which is exact and does not depend on the order. Running statistics have no such range, and
travel in a row of *wide* numbers instead; their words are 0.
"""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from agent.features.privacy.logic.secure_sums.envelopes import ROW_BYTES_MAX
from agent.features.privacy.logic.secure_sums.masks import Stream, key_stream, masked, numbers_of, row_of
from agent.foundation.errors import Malformed
from agent.logic.training.masking_messages import Mask
from agent.logic.training.parameter_header import is_norm_statistic
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.aggregation.parameter_files import Parameters, Stored, max_magnitude, name_at, not_finite
from agent.workers.aggregation.tensor_places import places_of

Words: TypeAlias = NDArray[np.uint32]

WORD_BITS: Final = 30
"""The bits of the largest change. One more bit absorbs the rounding of all sites, and another holds the sign."""
WIDE_BYTES: Final = 16
WIDE_UNIT: Final = 2.0**64
"""The number of steps in 1.0. ``VALUE_MAX`` is below 2^50, so wide numbers hold every valid value."""
BLOCK_WORDS: Final = 1 << 15
"""A block, its key stream and its float64 copy fit into the second-level cache."""
_ZEROS: Final = memoryview(bytes(4 * BLOCK_WORDS))


def wide_bytes(like: Parameters) -> int:
    """Return the size of the row of wide numbers."""
    return WIDE_BYTES * sum(int(span.stop - span.start) for span in places_of(like, is_norm_statistic))


def check_range(update: Stored, base: Stored, change_max: float) -> None:
    """Check that ``mask`` can take the update, which has the layout of the round.

    Raises:
        AttemptFailed: a change is too large; other sites may see the tensor's name, but not the value.
        Malformed: NaN or infinity.
    """
    for _ in _changes(update, base, change_max):
        pass
    _wide_values(update)


def mask(update: Stored, base: Stored, change_max: float, share: float, masks: Sequence[Mask], out: Words) -> bytes:
    """Write the masked words of an update to ``out``, and return its masked wide numbers.

    Raises:
        AttemptFailed, Malformed: as ``check_range``.
    """
    streams, factor = _Streams(masks), share * (1 << WORD_BITS) / change_max
    for at, change in _changes(update, base, change_max):
        np.multiply(change, factor, out=change)
        np.copyto(out[at].view(np.int32), np.rint(change, out=change), casting="unsafe")
        streams.apply(out[at])
    wide = np.rint(_wide_values(update) * (share * WIDE_UNIT)).tolist()
    return masked(row_of(map(int, wide), [WIDE_BYTES] * len(wide)), masks, Stream.WIDE)


def add(terms: Sequence[Words], out: Words) -> None:
    """Add masked words to ``out``."""
    for at in _blocks(len(out)):
        for term in terms:
            np.add(out[at], term[at], out=out[at])


def unmask(
    words: Words, wide: bytes, masks: Sequence[Mask], base: Stored, change_max: float, share: float, out: Stored
) -> None:
    """Write the survivors' weighted mean. Only single IEEE 754 operations are used, so all machines agree.

    Args:
        words: the sum of their words.
        wide: the sum of their wide numbers.
        masks: undo those that are left in the sums.
        base: the round's parameters.
        change_max: as for ``mask``.
        share: the survivors' share of the cohort's weight.
        out: writable, with the layout of updates.

    Raises:
        Malformed: the sums have another size.
    """
    if len(words) != out.values.size or len(wide) != wide_bytes(out):
        raise Malformed("a masked sum does not have the size of the parameters")
    streams, step = _Streams(masks), change_max / (1 << WORD_BITS) / share
    for at in _blocks(len(words)):
        block = words[at].copy()
        streams.apply(block)
        mean = block.view(np.int32) * step
        before = base.values[at]  # control variates have no base
        mean[: len(before)] += before
        out.values[at] = mean
    numbers = numbers_of(masked(wide, masks, Stream.WIDE), [WIDE_BYTES] * (len(wide) // WIDE_BYTES))
    out.values[_wide_indices(out)] = np.array(list(map(float, numbers))) / (share * WIDE_UNIT)


def words_of(content: memoryview) -> Words:
    """Return a file's bytes as words.

    Raises:
        Malformed: they are no whole number of words.
    """
    if len(content) % 4:
        raise Malformed(f"{len(content)} bytes of masked words")
    return np.frombuffer(content, "<u4")


class _Streams:
    """Applies masks to consecutive blocks."""

    def __init__(self, masks: Sequence[Mask]) -> None:
        self._streams = [(key_stream(mask.seed, Stream.WORDS), mask.is_added) for mask in masks]
        self._buffer = bytearray(len(_ZEROS) + 16)  # ``update_into`` wants a block to spare
        self._words = np.frombuffer(self._buffer, "<u4", BLOCK_WORDS)

    def apply(self, block: Words) -> None:
        for stream, is_added in self._streams:
            stream.update_into(_ZEROS[: block.nbytes], self._buffer)
            (np.add if is_added else np.subtract)(block, self._words[: len(block)], out=block)


def _blocks(size: int) -> Iterator[slice]:
    return (slice(at, min(at + BLOCK_WORDS, size)) for at in range(0, size, BLOCK_WORDS))


def _changes(update: Stored, base: Stored, change_max: float) -> Iterator[tuple[slice, NDArray[np.float64]]]:
    """Return each block of the update's change, with 0 for wide numbers; the memory is reused."""
    wide, buffer = _wide_indices(update), np.empty(BLOCK_WORDS)
    for at in _blocks(update.values.size):
        start = at.start
        change, before = buffer[: at.stop - start], base.values[at]
        change[:] = update.values[at]
        with np.errstate(invalid="ignore"):  # refused below
            change[: len(before)] -= before
        change[wide[slice(*np.searchsorted(wide, (start, at.stop)))] - start] = 0
        if not max(change.max(), -change.min()) <= change_max:
            index = int(np.argmax(~(np.abs(change) <= change_max)))
            name = name_at(update, start + index)
            raise _too_large(name, change_max) if np.isfinite(change[index]) else not_finite(name)
        yield at, change


def _wide_indices(like: Parameters) -> NDArray[np.intp]:
    if wide_bytes(like) > ROW_BYTES_MAX:
        what = f"secure aggregation takes at most {ROW_BYTES_MAX // WIDE_BYTES} running statistics"
        raise AttemptFailed(what, summary=what, cause="code")
    ranges = (range(span.start, span.stop) for span in places_of(like, is_norm_statistic))
    return np.fromiter(chain.from_iterable(ranges), np.intp)


def _wide_values(update: Stored) -> NDArray[np.float64]:
    for place in places_of(update, is_norm_statistic):
        if place.start < place.stop and max_magnitude(update.values[place]) == np.inf:
            raise not_finite(name_at(update, place.start))
    return update.values[_wide_indices(update)].astype(np.float64)


def _too_large(name: str, change_max: float) -> AttemptFailed:
    what = f"a value of tensor {name[:80]!r} has changed by more than {change_max:g} in one round"
    return AttemptFailed(
        what,
        why="a secure aggregation has no room for it",
        mend="lower learning_rate, scale inputs and targets, or raise change_max in [privacy]",
        summary=f"{what}: lower learning_rate, or raise change_max",
    )
