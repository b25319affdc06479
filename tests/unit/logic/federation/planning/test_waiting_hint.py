"""The hint for sites that wait for results names only keys that would help, and that the job could have."""

import pytest

from agent.logic.federation.planning.waiting_hint import hint_on_waiting
from agent.logic.federation.training_pace import Pace, SitePace, TimeShares
from tests.unit.logic.federation.federated_site import ANNA, job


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
    hint = hint_on_waiting(job(**keys), sites(0.4, 0.5, 0.6))
    assert hint.startswith(f"sites wait for the round's result 50% of the time; in the next job, try {advice}")


def test_a_slow_site_is_not_blamed_on_the_links():
    assert "mostly for slower sites" in hint_on_waiting(job(), sites(0.02, 0.6, 0.6))


def test_fewer_bits_are_not_advised_for_an_exchange_of_less_than_a_second():
    assert hint_on_waiting(job(), sites(0.5, 0.5, round_s=1.0)).endswith("try longer rounds (round_steps)")


def test_no_hint_unless_that_wait_is_known_to_dominate():
    unmeasured = Pace(None, None, None, 0.1, 60.0, (SitePace(ANNA, "", None, None, None, 0.1, None),))
    for found in (sites(0.1, 0.2), sites(0.3, 0.3, data=0.4), unmeasured, sites()):
        assert not hint_on_waiting(job(), found)
