"""Decides when a track crosses a line, and when it enters or leaves a zone.

Points are complex numbers: x to the right and y downwards, both in heights of the picture. Boxes jitter, so a change
counts only if it lasts for ``FRAMES_MIN`` frames, and a track must get clear of a line or zone by a margin.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

FRAMES_MIN: Final = 2


def _edges(corners: Sequence[complex]) -> Iterator[tuple[complex, complex]]:
    return ((start, end) for start, end in zip(corners, (*corners[1:], corners[0]), strict=True) if start != end)


def is_inside(point: complex, corners: Sequence[complex]) -> bool:
    """Whether a polygon holds the point, by the even-odd rule."""
    beside = ((a - point, b - a) for a, b in _edges(corners) if (a.imag > point.imag) != (b.imag > point.imag))
    return sum(start.real > start.imag * way.real / way.imag for start, way in beside) % 2 == 1


def _distance(point: complex, start: complex, end: complex) -> float:
    along = ((point - start) / (end - start)).real
    return abs(start + min(max(along, 0), 1) * (end - start) - point)


@dataclass(slots=True)
class LineState:
    """Where one track is in relation to one line."""

    last: complex | None = None
    """Its last place, in coordinates in which the line runs from 0 to 1."""
    side: int = 0
    """The side on which it was last clear of the line; 0 if it has stood on the line since it appeared."""
    frames: int = 0
    """For how many frames it has been clear on one side; negative for side -1."""
    went_through: bool = False
    """It last changed sides between the line's ends."""

    def step(self, point: complex, margin: float, start: complex, end: complex) -> str | None:
        """Return the direction in the picture, if the track has now crossed."""
        line = end - start
        place = (point - start) / line
        last, self.last = self.last, place
        side = 0 if abs(place.imag * line) <= margin else 1 if place.imag > 0 else -1
        if last is None:
            self.side = side
            return None
        if (last.imag > 0) != (place.imag > 0):
            self.went_through = 0 <= (last + (place - last) * last.imag / (last - place).imag).real <= 1
        self.frames = self.frames + side if self.frames * side > 0 else side
        if abs(self.frames) < FRAMES_MIN:
            return None
        before, self.side = self.side, side
        if before != -side or not self.went_through:
            return None
        way = line * side * 1j
        if abs(way.real) >= abs(way.imag):
            return "right" if way.real > 0 else "left"
        return "down" if way.imag > 0 else "up"


@dataclass(slots=True)
class ZoneState:
    """Whether one track is in one zone."""

    is_in: bool = False
    entered_at: float = 0.0
    frames: int = 0
    """For how many frames ``is_in`` has seemed wrong."""

    def step(self, point: complex, margin: float, corners: Sequence[complex], now: float) -> bool:
        """Return whether ``is_in`` has changed."""
        seems_in = is_inside(point, corners) or (
            self.is_in and any(_distance(point, *edge) <= margin for edge in _edges(corners))
        )
        self.frames = 0 if seems_in == self.is_in else self.frames + 1
        if self.frames < FRAMES_MIN:
            return False
        self.is_in, self.frames = seems_in, 0
        if seems_in:
            self.entered_at = now
        return True
