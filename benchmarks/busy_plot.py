"""Draws the share of the time in which sites train against the speed of their links."""

import math
from collections.abc import Sequence
from itertools import cycle, groupby
from xml.sax.saxutils import escape

from headlines import Row

TITLE = "Time spent training, by the speed of the links"
WIDTH, HEIGHT = 760, 360
LEFT, RIGHT, TOP, BOTTOM = 56, 290, 44, 48
"""The margins; the legend is in the right one."""
STYLES = (("#1f6fb4", "none"), ("#2b7d3f", "8 3"), ("#b8520b", "none"), ("#666", "3 3"))
"""The colour and the dashes of each line."""


def svg(rows: Sequence[Row]) -> str:
    """One line for each table, through its rows that have the key ``mbit_per_s``."""
    points = [row for row in rows if "mbit_per_s" in row]
    rates = sorted({point["mbit_per_s"] for point in points})
    right, bottom = WIDTH - RIGHT, HEIGHT - BOTTOM

    def x(rate: float) -> float:
        return round(LEFT + math.log(rate / rates[0]) / (math.log(rates[-1] / rates[0]) or 1) * (right - LEFT), 1)

    def y(percent: float) -> float:
        return round(bottom - percent / 100 * (bottom - TOP), 1)

    font = 'font-family="system-ui, sans-serif" font-size="12" fill="#333"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" {font}>',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="#fff"/>',
        f'<text x="8" y="24" font-weight="600">{TITLE}</text>',
        f'<text x="{(LEFT + right) / 2}" y="{HEIGHT - 10}" text-anchor="middle">Mbit/s</text>',
        *(f'<text x="{x(rate)}" y="{bottom + 18}" text-anchor="middle">{rate:,}</text>' for rate in rates),
    ]
    for percent in range(0, 101, 20):
        parts.append(f'<path d="M{LEFT} {y(percent)}H{right}" stroke="#ddd"/>')
        parts.append(f'<text x="{LEFT - 8}" y="{y(percent) + 4}" text-anchor="end">{percent} %</text>')
    lines = zip(groupby(points, lambda point: point["table"]), cycle(STYLES))
    for number, ((name, line), (colour, dashes)) in enumerate(lines):
        places = sorted((x(point["mbit_per_s"]), y(point["value"])) for point in line)
        path, legend_y = " ".join(f"{across},{down}" for across, down in places), TOP + 22 * number
        stroke = f'stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"'
        parts += [
            f'<polyline points="{path}" fill="none" {stroke}/>',
            *(f'<circle cx="{across}" cy="{down}" r="3" fill="{colour}"/>' for across, down in places),
            f'<path d="M{right + 20} {legend_y}h28" {stroke}/>',
            f'<text x="{right + 56}" y="{legend_y + 4}">{escape(name)}</text>',
        ]
    return "\n".join([*parts, "</svg>", ""])
