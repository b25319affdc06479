"""Regions follow labels, and within a label the places of network coordinates."""

from agent.logic.membership.coordinates import DIMENSIONS, Coordinate
from agent.logic.site.models.site_regions import group_regions


def at(seconds, height_s=0.001, error=0.1):
    return Coordinate((seconds, *[0.0] * (DIMENSIONS - 1)), height_s, 0.0, error).pack()


def test_labels_and_distances_separate_sites_but_slow_access_links_and_vague_coordinates_do_not():
    sites = [
        ("first", "eu", at(0.0)),
        ("mobile", "eu", at(0.01, height_s=0.2)),
        ("new", "eu", at(0.3, error=1.4)),
        ("unmeasured", "eu", b""),
        ("overseas", "eu", at(0.1)),
        ("beside it", "eu", at(0.11)),
        ("labelled", "us", at(0.0)),
    ]
    assert list(group_regions(sites).values()) == [*[("eu", 0)] * 4, ("eu", 1), ("eu", 1), ("us", 0)]
