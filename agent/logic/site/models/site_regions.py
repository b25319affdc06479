"""Groups sites into the regions between which a file should travel only once.

Sites with different region labels are in different regions. Sites with one label are split by their network
coordinates, which come from measured round trips: each joins the first site before it that is close and has founded a
region (leader clustering). Labels, coordinates and the order are known to all, so sites mostly agree without a message.
"""

import math
from collections.abc import Iterable
from typing import Final

from agent.foundation.ids import SiteId
from agent.logic.membership.coordinates import Coordinate

RADIUS_S: Final = 0.03
"""The round trip of about 2,000 km. Access links do not count: a DSL line is slow in every direction."""
PER_LABEL_MAX: Final = 32
"""Enough for the earth. Further sites join the first region, which limits the work for each site."""

Region = tuple[str, int]
"""A label, and a number among the regions with this label."""


def group_regions(sites: Iterable[tuple[SiteId, str, bytes]]) -> dict[SiteId, Region]:
    """Return the region of each site, given its label and its packed coordinate."""
    centers: dict[str, list[tuple[float, ...]]] = {}
    found = {}
    for site, label, packed in sites:
        number = 0
        if not Coordinate.is_vague(packed) and (coordinate := Coordinate.unpack(packed)) is not None:
            number = _join(centers.setdefault(label, []), coordinate.place)
        found[site] = label, number
    return found


def _join(centers: list[tuple[float, ...]], place: tuple[float, ...]) -> int:
    for number, center in enumerate(centers):
        if math.dist(center, place) <= RADIUS_S:
            return number
    if len(centers) >= PER_LABEL_MAX:
        return 0
    centers.append(place)
    return len(centers) - 1
