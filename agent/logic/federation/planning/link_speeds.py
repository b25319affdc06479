"""Tells from tests between pairs of sites how fast a typical site's link is, and which link is the slowest.

A test is as slow as the slower of its source's uplink and its receiver's downlink, so it is a lower bound for both.
"""

from collections.abc import Sequence
from statistics import median_low
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.wire.answers.jobs import MeasuredTransfer

CLEARLY_FASTER: Final = 2.0
"""Two tests of the same link differ by less than this factor."""


class LinkSpeeds(Struct):
    """What the tests show."""

    sites: int
    """Those that have taken part in a test."""
    typical_bytes_per_s: float
    slowest: MeasuredTransfer
    """It counts although both its sites may be fast in the other direction, as with a slow uplink."""
    slowest_site: str | None
    """None: the tests do not tell which end of ``slowest`` is the cause."""


def judge_links(transfers: Sequence[MeasuredTransfer]) -> LinkSpeeds:
    """Give each site the best of its tests, so that a slow site does not make its partners look slow."""
    best: dict[str, float] = {}
    for transfer in transfers:
        for site in (transfer.source, transfer.receiver):
            best[site] = max(best.get(site, 0.0), transfer.bytes_per_s)
    slowest = min(transfers, key=lambda transfer: transfer.bytes_per_s)
    never_faster = [
        site for site in (slowest.source, slowest.receiver) if best[site] < CLEARLY_FASTER * slowest.bytes_per_s
    ]
    return LinkSpeeds(
        len(best), median_low(best.values()), slowest, never_faster[0] if len(never_faster) == 1 else None
    )
