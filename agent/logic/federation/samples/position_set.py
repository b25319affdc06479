"""A set of whole numbers that is stored as ranges, so that its size does not depend on how many it has."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator


class PositionSet:
    """Positions in a job's ``SampleOrder``."""

    def __init__(self, bounds: Iterable[int] = ()) -> None:
        """``bounds`` are those of another set."""
        self._bounds = list(bounds)

    @property
    def bounds(self) -> tuple[int, ...]:
        """The start and the stop of each range, ascending."""
        return tuple(self._bounds)

    def count(self) -> int:
        """Return the number of positions."""
        return sum(self._bounds[1::2]) - sum(self._bounds[::2])

    def add(self, positions: range) -> None:
        """Add the positions, of which there must be some."""
        self._fill(positions, is_inside=True)

    def remove(self, positions: range) -> None:
        """Remove those of the positions that it has; there must be some positions."""
        self._fill(positions, is_inside=False)

    def _fill(self, positions: range, *, is_inside: bool) -> None:
        low, high = bisect_left(self._bounds, positions.start), bisect_right(self._bounds, positions.stop)
        # An odd number of bounds lies before a position that is in the set.
        edges = ((low, positions.start), (high, positions.stop))
        self._bounds[low:high] = [edge for before, edge in edges if before % 2 != is_inside]

    def overlaps(self, positions: range) -> bool:
        """Whether it has any of the positions."""
        return self.first_gap(positions) != positions

    def first_gap(self, within: range) -> range:
        """Return the first consecutive positions of ``within`` that it lacks; empty if it has all."""
        start, place = within.start, bisect_right(self._bounds, within.start)
        if place % 2:
            start, place = self._bounds[place], place + 1
        stop = self._bounds[place] if place < len(self._bounds) else within.stop
        return range(start, min(stop, within.stop))

    def gaps(self, within: range) -> Iterator[range]:
        """Yield all positions of ``within`` that it lacks."""
        while gap := self.first_gap(within):
            yield gap
            within = range(gap.stop, within.stop)
