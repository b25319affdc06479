"""Makes the world outline of the page's map, ``agent/features/web_ui/daemon/page/static/world.json``.

Usage: python packaging/world_outline.py COUNTRIES ZONES

COUNTRIES is ``countries-50m.json`` of the npm package world-atlas 2.0.2: Natural Earth's country boundaries 1:50m,
which are in the public domain. ZONES is ``zone.tab`` of the time zone database, also in the public domain; it has a
place in each country, where sites without a place of their own are shown.

The file has lines in Mercator's projection, in units of ``UNIT`` degrees at the equator. A line is its first point and
a text with two characters for each further one: the steps east and south, as character codes around ``ZERO``.
"""

import json
import math
import re
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

OUT = Path(__file__).parents[1] / "agent/features/web_ui/daemon/page/static/world.json"
BYTES_MAX = 60_000
UNIT = 0.05
ZERO, STEP_MAX = 80, 45
SOUTH_MIN = -58.0
"""Antarctica would take a third of the map."""
SMALL_ZONES_MAX = 5
"""The database begins with the most important town, except in countries with more time zones than that."""
CREDIT = "Natural Earth; time zone database"

Point = tuple[float, float]


def project(longitude: float, latitude: float) -> Point:
    """Mercator, in units; y grows to the south."""
    clipped = max(-85.0, min(85.0, latitude))
    south = -math.degrees(math.log(math.tan(math.pi / 4 + math.radians(clipped) / 2)))
    return longitude / UNIT, south / UNIT


def read_lines(topology: dict[str, Any]) -> tuple[list[list[Point]], list[list[Point]]]:
    """Coasts, which are closed, and borders between countries (TopoJSON, section 2)."""
    (scale_x, scale_y), (left, bottom) = (topology["transform"][key] for key in ("scale", "translate"))
    arcs = []
    for arc in topology["arcs"]:
        x = y = 0
        line = []
        for step_x, step_y in arc:
            x, y = x + step_x, y + step_y
            line.append((x * scale_x + left, y * scale_y + bottom))
        arcs.append(line)
    coasts, on_coast = [], set()
    for shape in topology["objects"]["land"]["geometries"]:
        for polygon in shape["arcs"]:
            for ring in polygon:
                on_coast |= {index if index >= 0 else ~index for index in ring}
                parts = [arcs[index] if index >= 0 else arcs[~index][::-1] for index in ring]
                coasts.append([point for part in parts for point in part[:-1]] + [parts[0][0]])
    borders = [arc for number, arc in enumerate(arcs) if number not in on_coast]
    return coasts, borders


def unwrapped(line: list[Point]) -> list[Point]:
    """Draw what crosses the date line on, instead of back around the world."""
    longitude, found = line[0][0], []
    for east, north in line:
        longitude += (east - longitude + 180) % 360 - 180
        found.append((longitude, north))
    return found


def simplify(line: list[Point], tolerance: float) -> list[Point]:
    """Leave out points that are less than ``tolerance`` from the rest (Douglas and Peucker 1973)."""
    kept, waiting = {0, len(line) - 1}, [(0, len(line) - 1)]
    while waiting:
        first, last = waiting.pop()
        (x0, y0), (x1, y1) = line[first], line[last]
        length = math.hypot(x1 - x0, y1 - y0)
        worst, at = tolerance, 0
        for index in range(first + 1, last):
            x, y = line[index]
            away = abs((x1 - x0) * (y0 - y) - (x0 - x) * (y1 - y0)) / length if length else math.hypot(x - x0, y - y0)
            if away > worst:
                worst, at = away, index
        if at:
            kept.add(at)
            waiting += [(first, at), (at, last)]
    return [line[index] for index in sorted(kept)]


def packed(line: list[Point]) -> list[Any]:
    """The first point, and the steps to the others; long ones are divided."""
    points = [(round(x), round(y)) for x, y in line]
    text = ""
    for (x0, y0), (x1, y1) in pairwise(points):
        count = math.ceil(max(abs(x1 - x0), abs(y1 - y0)) / STEP_MAX)
        x, y = x0, y0
        for number in range(1, count + 1):
            to_x, to_y = (x0 + round((x1 - x0) * number / count), y0 + round((y1 - y0) * number / count))
            text += chr(ZERO + to_x - x) + chr(ZERO + to_y - y)
            x, y = to_x, to_y
    return [*points[0], text]


def centres(zones: str) -> dict[str, list[int]]:
    """Latitude and longitude of a town in each country: near its middle if it is large, else the most important one."""
    towns: dict[str, list[Point]] = {}
    for line in zones.splitlines():
        if found := re.match(r"([A-Z]{2})\t([+-]\d{4})\d*([+-]\d{5})", line):
            latitude, longitude = (int(part[:-2]) + int(part[0] + part[-2:]) / 60 for part in found.groups()[1:])
            towns.setdefault(found[1], []).append((latitude, longitude))
    middles = {}
    for country, places in towns.items():
        middle = tuple(sum(parts) / len(places) for parts in zip(*places, strict=True))
        chosen = places[0]
        if len(places) > SMALL_ZONES_MAX:
            chosen = min(places, key=lambda place: math.dist(place, middle))
        middles[country] = [round(part) for part in chosen]
    return middles


def main(countries: str, zones: str) -> None:
    """Write the file with as much detail as fits into ``BYTES_MAX``."""
    coasts, borders = read_lines(json.loads(Path(countries).read_text()))
    coasts = [line for line in coasts if max(latitude for _, latitude in line) > SOUTH_MIN]
    drawn = [[[project(*point) for point in unwrapped(line)] for line in lines] for lines in (coasts, borders)]
    for tolerance in (0.5 * 1.1**step for step in range(60)):
        land, inner = ([simplify(line, tolerance) for line in lines] for lines in drawn)
        world = {
            "credit": CREDIT,
            "unit": UNIT,
            "land": [packed(line) for line in land if extent(line) > 3 * tolerance],
            "borders": [packed(line) for line in inner if extent(line) > 1],
            "countries": centres(Path(zones).read_text()),
        }
        text = json.dumps(world, separators=(",", ":"))
        if len(text) < BYTES_MAX:
            OUT.write_text(text + "\n")
            print(f"{OUT}: {len(text)} bytes, tolerance {tolerance * UNIT:.2f} degrees")
            return


def extent(line: list[Point]) -> float:
    """The longer side of the rectangle around a line."""
    xs, ys = [x for x, _ in line], [y for _, y in line]
    return max(max(xs) - min(xs), max(ys) - min(ys))


if __name__ == "__main__":
    main(*sys.argv[1:])
