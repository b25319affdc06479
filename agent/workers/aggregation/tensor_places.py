"""Finds certain tensors among the values of a parameter file, which rules read in blocks."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator

from agent.logic.training.parameter_header import is_statistic
from agent.workers.aggregation.parameter_files import Parameters


class StatisticPlaces:
    """Where the tensors are that are not learned (``is_statistic``)."""

    def __init__(self, parameters: Parameters) -> None:
        self._places = places_of(parameters, lambda name: is_statistic(name, parameters.tensors))

    def within(self, at: slice) -> Iterator[slice]:
        """Yield their places in the block of the values ``at``, counted from its start."""
        first = bisect_right(self._places, at.start, key=lambda place: place.stop)
        end = bisect_left(self._places, at.stop, key=lambda place: place.start)
        for place in self._places[first:end]:
            yield slice(max(place.start, at.start) - at.start, min(place.stop, at.stop) - at.start)


def places_of(parameters: Parameters, is_wanted: Callable[[str], bool]) -> list[slice]:
    """Return the places in the file of the tensors whose names are wanted."""
    places, at = [], 0
    for name in sorted(parameters.tensors):
        end = at + parameters.tensors[name].size
        if is_wanted(name):
            places.append(slice(at, end))
        at = end
    return places
