"""Keeps drawn lines and zones at their place in the scene when a source's ``rotate`` or ``crop`` changes."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

from agent.features.streams.logic.line_sides import SIDES, Points, inner_side
from agent.features.streams.settings.sections import SourceSection

_MIDDLE = 0.5 + 0.5j
_ENDS = 2
_CORNERS_MIN = 3


def reframed(shapes: Mapping[str, Any], rotate: int, crop: Sequence[float], source: SourceSection) -> dict[str, Any]:
    """Move shapes that were drawn at this ``rotate`` and ``crop`` into the source's picture, and cut off the rest."""

    def moved(x: float, y: float) -> complex:
        left, top, right, bottom = crop or (0, 0, 1, 1)
        point = complex(left + x * (right - left), top + y * (bottom - top))
        point = (point - _MIDDLE) * 1j ** ((source.rotate - rotate) // 90 % 4) + _MIDDLE
        left, top, right, bottom = source.crop or (0, 0, 1, 1)
        return complex((point.real - left) / (right - left), (point.imag - top) / (bottom - top))

    def visible(kind: str, points_min: int) -> dict[str, list[list[float]]]:
        cut = {name: _within_picture([moved(*point) for point in points]) for name, points in shapes[kind].items()}
        return {name: points for name, points in cut.items() if len(points) >= points_min}

    lines = visible("lines", _ENDS)
    sides = {}
    for name, line in lines.items():
        sides[name] = _side_name(line, inner_side(shapes["lines"][name], shapes["inside"].get(name)))
    return {"lines": lines, "zones": visible("zones", _CORNERS_MIN), "inside": sides}


def _side_name(line: Points, side: int) -> str:
    normal = (complex(*line[1]) - complex(*line[0])) * 1j * side
    return max(SIDES, key=lambda name: (normal / SIDES[name]).real)


def _within_picture(points: list[complex]) -> list[list[float]]:
    """Clip a line or polygon at each edge in turn (Sutherland-Hodgman)."""
    is_line = len(points) == _ENDS
    for outwards in SIDES.values():
        depth = {point: 0.5 - ((point - _MIDDLE) / outwards).real for point in points}
        kept = []
        for start, end in pairwise(points + (points[-1:] if is_line else points[:1])):
            if depth[start] >= 0:
                kept.append(start)
            if depth[start] * depth[end] < 0:
                kept.append(start + (end - start) * depth[start] / (depth[start] - depth[end]))
        points = kept
    return [[x, y] for x, y in dict.fromkeys((round(point.real, 4), round(point.imag, 4)) for point in points)]
