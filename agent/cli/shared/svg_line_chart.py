"""A line chart as SVG, which every browser opens: no library, no script, no font of its own."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from xml.sax.saxutils import escape

WIDTH, HEIGHT = 720, 420
LEFT, RIGHT, TOP, BOTTOM = 72, 24, 56, 56
"""Margins, for the words around the chart."""
TICKS = 5
DOTS_MAX = 60
"""With more points only the line is drawn."""
MARK_ABOVE = 12

Place = Callable[[float, float], tuple[float, float]]


@dataclass(frozen=True, slots=True)
class Chart:
    """What is drawn: one value a round."""

    title: str
    x_label: str
    y_label: str
    points: Sequence[tuple[float, float]]
    """Rising in x; finite."""
    marks: Sequence[tuple[float, float, str]] = ()
    """Points with a word beside them."""
    level: tuple[float, str] | None = None
    """A value to compare with, as a dashed line."""


def svg(chart: Chart) -> str:
    """The chart as a document of its own."""
    xs = [x for x, _ in chart.points]
    ys = [y for _, y in chart.points] + [y for _, y, _ in chart.marks]
    ys += [] if chart.level is None else [chart.level[0]]
    across, up = _ticks(min(xs), max(xs), least=1.0), _ticks(min(ys), max(ys))

    def place(x: float, y: float) -> tuple[float, float]:
        right = (x - across[0]) / (across[-1] - across[0])
        above = (y - up[0]) / (up[-1] - up[0])
        return (
            round(LEFT + right * (WIDTH - LEFT - RIGHT), 1),
            round(HEIGHT - BOTTOM - above * (HEIGHT - TOP - BOTTOM), 1),
        )

    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}"'
        f' height="{HEIGHT}" font-family="system-ui, sans-serif" font-size="13" fill="#333">'
    )
    parts = [
        head,
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="#fff"/>',
        _text(LEFT, 28, chart.title, 'font-size="16" font-weight="600"'),
    ]
    parts += _axes(across, up, place)
    middle = (TOP + HEIGHT - BOTTOM) / 2
    parts += [
        _text((LEFT + WIDTH - RIGHT) / 2, HEIGHT - 14, chart.x_label, 'text-anchor="middle"'),
        _text(18, middle, chart.y_label, f'text-anchor="middle" transform="rotate(-90 18 {middle})"'),
    ]
    if chart.level is not None:
        (start, at), (end, _) = place(across[0], chart.level[0]), place(across[-1], chart.level[0])
        parts.append(_line(start, at, end, at, 'stroke="#888" stroke-dasharray="5 4"'))
        parts.append(_text(end - 4, at - 5, chart.level[1], 'text-anchor="end" fill="#666"'))
    places = [place(x, y) for x, y in chart.points]
    path = " ".join(f"{x},{y}" for x, y in places)
    parts.append(f'<polyline points="{path}" fill="none" stroke="#1f6fb4" stroke-width="2"/>')
    if len(places) <= DOTS_MAX:
        parts += [f'<circle cx="{x}" cy="{y}" r="3" fill="#1f6fb4"/>' for x, y in places]
    for x, y, word in chart.marks:
        at_x, at_y = place(x, y)
        anchor = "end" if at_x > WIDTH / 2 else "start"
        above = at_y - MARK_ABOVE if at_y - MARK_ABOVE > TOP else at_y + 2 * MARK_ABOVE
        parts.append(f'<circle cx="{at_x}" cy="{at_y}" r="5" fill="none" stroke="#c2410c" stroke-width="2"/>')
        parts.append(_text(at_x, above, word, f'text-anchor="{anchor}" fill="#c2410c"'))
    return "\n".join([*parts, "</svg>", ""])


def _axes(across: Sequence[float], up: Sequence[float], place: Place) -> list[str]:
    parts = []
    for x in across:
        at, bottom = place(x, up[0])
        parts.append(_line(at, bottom, at, bottom + 5, 'stroke="#333"'))
        parts.append(_text(at, bottom + 20, f"{x:g}", 'text-anchor="middle"'))
    for y in up:
        (start, at), (end, _) = place(across[0], y), place(across[-1], y)
        parts.append(_line(start, at, end, at, f'stroke="{"#333" if y == up[0] else "#ddd"}"'))
        parts.append(_text(start - 8, at + 4, f"{y:g}", 'text-anchor="end"'))
    return parts


def _ticks(low: float, high: float, *, least: float = 0.0) -> list[float]:
    """Round numbers that enclose both; ``least`` is the smallest distance between two."""
    span = high - low or abs(high) or 1.0
    size = 10 ** math.floor(math.log10(span / TICKS))
    step = max(least, next(size * n for n in (1, 2, 5, 10) if size * n * TICKS >= span))
    first, last = math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9)
    digits = max(0, -math.floor(math.log10(step)))
    return [round(n * step, digits) for n in range(first, max(last, first + 1) + 1)]


def _line(x1: float, y1: float, x2: float, y2: float, more: str) -> str:
    return f'<line x1="{x1}" y1="{y1}" x2="{x2}" y2="{y2}" {more}/>'


def _text(x: float, y: float, text: str, more: str) -> str:
    return f'<text x="{x}" y="{y}" {more}>{escape(text)}</text>'
