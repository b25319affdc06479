"""Chooses ``ranges``, ``update_bits``, ``result_bits`` and ``overlap``: what keeps sites busy and costs least loss."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from math import inf
from typing import Any, Final

from agent.foundation.frozen_struct import Struct
from agent.logic.federation.planning.round_estimate import (
    VALUE_BYTES,
    Circumstances,
    Links,
    count_ranges,
    estimate_exchange,
    estimate_round,
)
from agent.wire.catalog_documents import RANGES_MAX, Job

Keys = Mapping[str, Any]

CHOSEN_KEYS: Final = ("ranges", "update_bits", "result_bits", "overlap")
NEGLIGIBLE_BYTES: Final = 1 << 20
"""A model of this size crosses even 10 Mbit/s within a second, so no link is measured for it."""
NEGLIGIBLE_S: Final = 1.0
"""Transfers that take less in a round are left as they are."""
BUSY_GOAL: Final = 0.95
GAIN_MIN: Final = 0.02
"""Fewer bits must shorten a round by this share."""
OVERLAP: Final = 0.2
OVERLAP_GAIN_MIN: Final = 0.05
"""Overlap costs about 2 % of the loss, so it must save clearly more time than that."""


class Choice(Struct):
    """The keys to add to a job, and the share of the time in which sites train without and with them."""

    keys: Keys
    busy_before: float
    busy_after: float


def is_negligible(values: int) -> bool:
    """Whether a model is so small that nothing is chosen for it, whatever the links."""
    return values * VALUE_BYTES <= NEGLIGIBLE_BYTES


def choose_exchange(job: Job, found: Circumstances, training_s: float, may_set: Callable[[Keys], bool]) -> Choice:
    """Return the first setting, by its cost in loss, that reaches ``BUSY_GOAL``; otherwise the best one.

    ``may_set``: whether the job file leaves these keys out, and its other keys and the sites allow them.
    """

    def busy_with(keys: Keys) -> float:
        return estimate_round(replace(job, **keys), found, training_s).busy_share

    chosen: Keys = {}
    tried: Keys = {}
    for step, gain_min in _list_steps(job, found):
        if busy_with(chosen) >= BUSY_GOAL or _transfers_s(replace(job, **chosen), found) < NEGLIGIBLE_S:
            break
        for key, value in step.items():
            if may_set({**tried, key: value}):
                tried = {**tried, key: value}
        if busy_with(tried) >= busy_with(chosen) * (1 + gain_min):
            chosen = tried
    return Choice(chosen, busy_with({}), busy_with(chosen))


def _list_steps(job: Job, found: Circumstances) -> Iterator[tuple[Keys, float]]:
    """Yield what to add to the steps before, with the gain for which that is worth it."""
    owners = found.count_owners(max(found.region_sites, default=found.sites))
    ranges = count_ranges(replace(job, ranges=RANGES_MAX), found.values, owners)
    if ranges > 1:
        yield {"ranges": ranges}, GAIN_MIN
    for bits in (8, 4):
        yield {"update_bits": bits, "result_bits": bits}, GAIN_MIN
    yield {"overlap": OVERLAP}, OVERLAP_GAIN_MIN


def _transfers_s(job: Job, found: Circumstances) -> float:
    """Return the part of the exchange that faster links would save."""
    unlimited = replace(found, links=Links(inf, inf, found.links.round_trip_s))
    return estimate_exchange(job, found).seconds - estimate_exchange(job, unlimited).seconds
