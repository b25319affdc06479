"""Says which side of a line is the inside, and which lines and zones cannot count as their user means them."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, TypeAlias

Points: TypeAlias = Sequence[Sequence[float]]

SIDES: Final = {"left": -1 + 0j, "right": 1 + 0j, "up": -1j, "down": 1j}
_SLANT_MIN: Final = 0.2
"""A line that is flatter than this has no clear left and right, and a steeper one no clear up and down."""
_EDGES: Final = {"left": (0, 0.0, 0.04), "right": (0, 0.96, 1.0), "upper": (1, 0.0, 0.15), "lower": (1, 0.995, 1.0)}
"""The axis and range in which too little is visible of an object on a line. At the top, that is only its feet."""


def _towards(line: Points, side: str) -> float:
    """Return the cosine between a direction in the picture and the line's normal."""
    normal = (complex(*line[1]) - complex(*line[0])) * 1j
    return (normal / SIDES[side]).real / abs(normal)


def inside_of(line: Points, said: str | None) -> str:
    """Return ``said`` if the line has such a side; otherwise right, or down for a flat line."""
    if said and abs(_towards(line, said)) >= _SLANT_MIN:
        return said
    return max(("right", "down"), key=lambda side: abs(_towards(line, side)))


def inner_side(line: Points, said: str | None) -> int:
    """Return the inside as a ``LineState.side``."""
    return 1 if _towards(line, inside_of(line, said)) > 0 else -1


def shape_warnings(
    lines: Mapping[str, Points], zones: Mapping[str, Points], inside: Mapping[str, str], stay_s_max: Mapping[str, float]
) -> Iterator[str]:
    """Yield what is wrong, with the remedy. Settings cannot refuse these, because shapes may be drawn later."""
    for name, line in lines.items():
        for edge, (axis, low, high) in _EDGES.items():
            if all(low <= end[axis] <= high for end in line):
                yield f"line {name} is so near the {edge} edge that it may miss crossings; move it towards the middle"
        if name in inside and (taken := inside_of(line, inside[name])) != inside[name]:
            yield f'line {name} has no side "{inside[name]}", so "{taken}" counts as in; correct inside.{name}'
    for name in sorted(inside.keys() - lines.keys()):
        yield f"inside.{name} names no line; correct the name, or draw that line"
    for name in sorted(stay_s_max.keys() - zones.keys()):
        yield f"stay_s_max.{name} names no zone; correct the name, or draw that zone"
