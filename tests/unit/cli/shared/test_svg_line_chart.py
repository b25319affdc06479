"""``agent.cli.shared.svg_line_chart``: charts that a browser draws, with ends and words where they belong."""

from xml.etree import ElementTree as ET

import pytest

from agent.cli.shared.svg_line_chart import HEIGHT, WIDTH, Chart, svg

SVG = "{http://www.w3.org/2000/svg}"


def drawn(chart: Chart) -> ET.Element:
    return ET.fromstring(svg(chart))


def words(root: ET.Element) -> list[str]:
    return [text.text or "" for text in root.iter(f"{SVG}text")]


def test_every_round_is_a_point_between_round_numbers() -> None:
    points = [(float(n), n / 10) for n in range(1, 7)]
    root = drawn(Chart("digits", "round", "accuracy", points, [(6.0, 0.6, "best")], (0.1, "chance")))
    assert len(list(root.iter(f"{SVG}circle"))) == 7
    found = words(root)
    assert found[:1] == ["digits"]
    assert {"round", "accuracy", "best", "chance", "1", "6", "0.1", "0.6"} <= set(found)


@pytest.mark.parametrize(
    "points",
    [
        [(1.0, 0.5)],
        [(1.0, 0.0), (2.0, 0.0)],
        [(1.0, 2.0), (2.0, 2.0)],
        [(float(n), 1e-7 * n) for n in range(1, 2001)],
        [(1.0, -3.5), (9999.0, 1e12)],
    ],
)
def test_no_point_lies_outside(points: list[tuple[float, float]]) -> None:
    root = drawn(Chart("a < b & c", "round", "loss", points))
    (line,) = root.iter(f"{SVG}polyline")
    places = [tuple(map(float, point.split(","))) for point in line.attrib["points"].split()]
    assert len(places) == len(points)
    assert all(0 < x < WIDTH and 0 < y < HEIGHT for x, y in places)
    assert words(root)[0] == "a < b & c"
