"""Draws Atoll's figures beside those of other programs, one small bar chart for each."""

from collections.abc import Sequence
from itertools import zip_longest
from typing import NamedTuple
from xml.sax.saxutils import escape

from figures import Figure

OURS = "Atoll"
"""The name of the bar that stands out."""
WIDTH, NAMES, LONGEST = 480, 200, 200
"""Widths of a plot, of its column of names, and of its longest bar."""
TOP, LINE, BOTTOM = 48, 20, 8
BLUE, GREY = "#1f6fb4", "#aaa"


class Plot(NamedTuple):
    """One figure; each bar has a name, and a line for its range."""

    title: str
    is_more_better: bool
    bars: Sequence[tuple[str, Figure]]


def svg(plots: Sequence[Plot]) -> str:
    """The plots in two columns. All bars start at zero."""
    parts, top = [], 0
    for both in zip_longest(plots[::2], plots[1::2]):
        line = [plot for plot in both if plot]
        for column, plot in enumerate(line):
            parts += [f'<g transform="translate({column * WIDTH} {top})">', *_plot(plot), "</g>"]
        top += TOP + LINE * max(len(plot.bars) for plot in line) + BOTTOM
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {2 * WIDTH} {top}"'
        ' font-family="system-ui, sans-serif" font-size="12" fill="#333">'
    )
    paper = f'<rect width="{2 * WIDTH}" height="{top}" fill="#fff"/>'
    return "\n".join([head, paper, *parts, "</svg>", ""])


def _plot(plot: Plot) -> list[str]:
    greatest = max(_greatest(figure) for _, figure in plot.bars) or 1
    parts = [
        f'<text x="8" y="22" font-weight="600">{escape(plot.title)}</text>',
        f'<text x="8" y="38" fill="#666">{"more" if plot.is_more_better else "less"} is better</text>',
    ]
    for number, (name, figure) in enumerate(plot.bars):
        y = TOP + number * LINE
        length = round(figure.value / greatest * LONGEST, 1)
        end = NAMES + _greatest(figure) / greatest * LONGEST
        color = BLUE if name == OURS else GREY
        parts += [
            f'<text x="{NAMES - 6}" y="{y + 11}" text-anchor="end">{escape(name)}</text>',
            f'<rect x="{NAMES}" y="{y}" width="{length}" height="14" fill="{color}"/>',
            f'<text x="{end + 6:.1f}" y="{y + 11}">{escape(figure.format_value())}</text>',
        ]
        if figure.range:
            start = NAMES + figure.range[0] / greatest * LONGEST
            parts.append(f'<path d="M{start:.1f} {y + 7}H{end:.1f}" stroke="#000"/>')
    return parts


def _greatest(figure: Figure) -> float:
    return max(figure.range or [figure.value])
