"""The hint for sites that wait for results names only keys that would help, and that the job could have."""

from dataclasses import replace

import pytest

from agent.logic.federation.planning.waiting_hint import hint_on_waiting
from agent.logic.federation.training_pace import Pace, SitePace, TimeShares
from agent.wire.membership_records import Endpoint, InboundBlock, SiteRecord
from tests.unit.logic.federation.federated_site import ANNA, job

OPEN = SiteRecord(ANNA, 1, 1, 1, "alive", Endpoint("192.0.2.1", 1, 2), 0.0, 1.0, (), bytes(8))
HIDDEN, METERED = replace(OPEN, closed=int(InboundBlock.MESH)), replace(OPEN, is_metered=True)


def hint_for(trained, pace):
    return hint_on_waiting(trained, pace, [OPEN] * len(pace.sites))


def sites(*waiting, data=0.0, round_s=60.0):
    shares = (TimeShares(0.0, 0.0, data, share, 0.0) for share in waiting)
    found = tuple(SitePace(ANNA, "", None, None, None, 1 - data - share.result, share) for share in shares)
    return Pace(None, None, None, None, round_s, found)


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ({}, "ranges = 3, update_bits = 4, result_bits = 4, overlap = 0.2, or longer rounds (round_steps)"),
        ({"ranges": 2, "update_bits": 4, "result_bits": 8, "proximal": 0.1}, "result_bits = 4, or longer"),
        ({"robust_rule": "trimmed", "sites_per_round": 3}, "update_bits = 4, or longer"),
        ({"correction": "scaffold", "ranges": 3, "round_seconds": 9.0}, "longer rounds (round_seconds)"),
    ],
)
def test_a_slow_exchange(keys, advice):
    hint = hint_for(job(**keys), sites(0.4, 0.5, 0.6))
    assert hint.startswith(f"sites wait for the round's result 50% of the time; in the next job, try {advice}")


@pytest.mark.parametrize(
    ("records", "advice"),
    [
        ([OPEN, OPEN, OPEN, HIDDEN], "ranges = 4, update_bits"),
        ([OPEN, OPEN, HIDDEN, HIDDEN], "update_bits"),
        ([OPEN, OPEN, HIDDEN, METERED], "ranges = 3, update_bits"),
        ([OPEN, METERED, METERED, METERED], "update_bits"),
    ],
)
def test_ranges_are_advised_only_for_sites_that_average_them_without_a_hub(records, advice):
    assert f"try {advice}" in hint_on_waiting(job(), sites(0.5, 0.5, 0.5, 0.5), records)


def test_a_slow_site_is_not_blamed_on_the_links():
    assert "mostly for slower sites" in hint_for(job(), sites(0.02, 0.6, 0.6))


def test_fewer_bits_are_not_advised_for_an_exchange_of_less_than_a_second():
    assert hint_for(job(), sites(0.5, 0.5, round_s=1.0)).endswith("try longer rounds (round_steps)")


def test_no_hint_unless_that_wait_is_known_to_dominate():
    unmeasured = Pace(None, None, None, 0.1, 60.0, (SitePace(ANNA, "", None, None, None, 0.1, None),))
    for found in (sites(0.1, 0.2), sites(0.3, 0.3, data=0.4), unmeasured, sites()):
        assert not hint_for(job(), found)
