"""Decides when a track crosses a line, and when it enters or leaves a zone.

Points are complex numbers: x to the right and y downwards, both in heights of the picture. Boxes jitter, so a change
counts only if it lasts for ``FRAMES_MIN`` frames, and a track must get clear of a line or zone by a margin.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

FRAMES_MIN: Final = 2
_STEP_MARGINS: Final = 5
"""How far an object may move between two frames."""
_FEET_MAX: Final = 0.25
"""A box at the upper border that reaches further down is a tall object, and need not be coming or going."""


def _edges(corners: Sequence[complex]) -> Iterator[tuple[complex, complex]]:
    return ((start, end) for start, end in zip(corners, (*corners[1:], corners[0]), strict=True) if start != end)


def is_inside(point: complex, corners: Sequence[complex]) -> bool:
    """Whether a polygon holds the point, by the even-odd rule."""
    beside = ((a - point, b - a) for a, b in _edges(corners) if (a.imag > point.imag) != (b.imag > point.imag))
    return sum(start.real > start.imag * way.real / way.imag for start, way in beside) % 2 == 1


def _distance(point: complex, start: complex, end: complex) -> float:
    along = ((point - start) / (end - start)).real
    return abs(start + min(max(along, 0), 1) * (end - start) - point)


def border_beyond(box: Sequence[float], foot: complex, line: complex, aspect: float, margin: float) -> complex | None:
    """Return the point next to ``foot`` on a border that the box touches and that runs along the line.

    If the box is only near that border, return ``foot``: some detectors lose an object as soon as it is cut off.
    """
    left, top, right, bottom = box
    is_vertical = abs(line.imag) >= abs(line.real)
    if is_vertical:
        room_right = aspect - right
        room = min(left, room_right)
        border_x = 0 if left < room_right else aspect
        border = complex(border_x, foot.imag)
    elif bottom <= _FEET_MAX:
        room = top
        border = complex(foot.real, 0)
    else:
        room = 1 - bottom
        border = complex(foot.real, 1)

    if room <= margin:
        return border
    if room <= _STEP_MARGINS * margin:
        return foot
    return None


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
        self._pass(last, place)
        self.frames = self.frames + side if self.frames * side > 0 else side
        return None if abs(self.frames) < FRAMES_MIN else self._arrive(side, line)

    def come_from(self, border: complex, start: complex, end: complex) -> None:
        """After the first step: the track has come in at this point of the picture's border."""
        place = (border - start) / (end - start)
        self.side = 1 if place.imag > 0 else -1
        self._pass(place, self.last or 0j)

    def leave_by(self, border: complex, start: complex, end: complex) -> str | None:
        """End the track at the picture's border, where it may have had no room to get clear of the line."""
        place = (border - start) / (end - start)
        self._pass(self.last or 0j, place)
        return self._arrive(1 if place.imag > 0 else -1, end - start)

    def _pass(self, last: complex, place: complex) -> None:
        if (last.imag > 0) != (place.imag > 0):
            self.went_through = 0 <= (last + (place - last) * last.imag / (last - place).imag).real <= 1

    def _arrive(self, side: int, line: complex) -> str | None:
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
    is_on: bool = False
    """It was within the corners in its last frame. The margin of ``is_in`` would lengthen the time spent."""
    has_overstayed: bool = False
    frames: int = 0
    """For how many frames ``is_in`` has seemed wrong."""

    def step(self, point: complex, margin: float, corners: Sequence[complex], now: float) -> bool:
        """Return whether ``is_in`` has changed."""
        self.is_on = is_inside(point, corners)
        seems_in = self.is_on or (self.is_in and any(_distance(point, *edge) <= margin for edge in _edges(corners)))
        self.frames = 0 if seems_in == self.is_in else self.frames + 1
        if self.frames < FRAMES_MIN:
            return False
        self.is_in, self.frames = seems_in, 0
        if seems_in:
            self.entered_at, self.has_overstayed = now, False
        return True
