"""Draws the figures of ``bench_fleet.py`` against the number of sites, one small plot for each."""

import math
from collections.abc import Sequence
from xml.sax.saxutils import escape

from report import Row

COLUMNS, WIDTH, HEIGHT = 3, 330, 200
LEFT, RIGHT, TOP, BOTTOM = 48, 24, 44, 30
BLUE, GREY = "#1f6fb4", "#777"


def svg(rows: Sequence[Row]) -> str:
    """One plot for each row; its ``others`` are the values at other sizes, and ``sites`` is its own size."""
    width, height = COLUMNS * WIDTH, math.ceil(len(rows) / COLUMNS) * HEIGHT
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}"'
        ' font-family="system-ui, sans-serif" font-size="12" fill="#333">'
    )
    parts = [head, f'<rect width="{width}" height="{height}" fill="#fff"/>']
    for number, row in enumerate(rows):
        line, column = divmod(number, COLUMNS)
        parts += [f'<g transform="translate({column * WIDTH} {line * HEIGHT})">', *_plot(row), "</g>"]
    return "\n".join([*parts, "</svg>", ""])


def _plot(row: Row) -> list[str]:
    values = {int(name.split()[0].replace(",", "")): n for name, n in row.get("others", {}).items()}
    values[row["sites"]] = row["value"]
    points = sorted((sites, n) for sites, n in values.items() if n is not None)
    low, high = math.log(min(values)), math.log(max(values))
    top = _round_up(max([row.get("goal", 0), *(n for _, n in points)]))

    def x(sites: int) -> float:
        return round(LEFT + (math.log(sites) - low) / (high - low or 1) * (WIDTH - LEFT - RIGHT), 1)

    def y(value: float) -> float:
        return round(HEIGHT - BOTTOM - max(value, 0) / top * (HEIGHT - TOP - BOTTOM), 1)

    def level(value: float, style: str) -> str:
        return f'<path d="M{LEFT} {y(value)}H{WIDTH - RIGHT}" {style}/>'

    title = escape(f"{row['name']}, {row['unit']}".rstrip(", "))
    parts = [f'<text x="8" y="24" font-weight="600">{title}</text>']
    for value in (0, top / 2, top):
        parts.append(level(value, 'stroke="#ddd"'))
        parts.append(f'<text x="{LEFT - 6}" y="{y(value) + 4}" text-anchor="end">{value:g}</text>')
    if row.get("goal"):
        parts.append(level(row["goal"], f'stroke="{GREY}" stroke-dasharray="5 4"'))
        parts.append(f'<text x="{LEFT + 2}" y="{y(row["goal"]) - 4}" fill="{GREY}">goal</text>')
    parts += [f'<text x="{x(n)}" y="{HEIGHT - 12}" text-anchor="middle">{n:,}</text>' for n in values]
    path = " ".join(f"{x(sites)},{y(n)}" for sites, n in points)
    parts.append(f'<polyline points="{path}" fill="none" stroke="{BLUE}" stroke-width="2"/>')
    return parts + [f'<circle cx="{x(sites)}" cy="{y(n)}" r="3" fill="{BLUE}"/>' for sites, n in points]


def _round_up(value: float) -> float:
    size = 10 ** math.floor(math.log10(value or 1))
    return next(size * n for n in (1, 2, 3, 4, 6, 8, 10) if size * n >= value)
