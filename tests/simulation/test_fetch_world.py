"""Many sites fetch a model at once: how long it takes, and who sends how much. Times are in copies' times."""

from dataclasses import replace

import pytest

from agent.simulation.swarm.world import Outcome, Plan, SwarmWorld
from tests.effort import portion

SEEDS = range(1, 1 + portion(4, 4))
SLOW = Plan(20, 256, megabits_per_s=10)
"""One copy takes 54 s."""
SHIPS = frozenset({5, 6})
TWO_REGIONS = Plan(
    6,
    1024,
    regions=2,
    between_regions_s=0.16,
    placed={1: 0, 2: 0, 3: 1, 4: 1, 5: 0, 6: 0},
    hidden=SHIPS,
    access_s={5: 0.6, 6: 0.05},
)
"""Two sites and two ships are with the origin. One copy takes 21 s, and the three open sites there must send five."""


def run(plan: Plan, **changes) -> Outcome:
    return SwarmWorld(replace(plan, **changes)).run()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("sites", [2, 8, 16])
def test_all_sites_upload_and_the_origin_sends_hardly_more_than_one_copy(sites, seed):
    outcome = run(SLOW, sites=sites, chunks=384, seed=seed)
    assert outcome.last < 1.5
    assert outcome.sent[0] < 1.2
    assert min(outcome.sent) > 0.3
    assert outcome.report_share < 0.02


@pytest.mark.parametrize("seed", SEEDS)
def test_a_tenth_of_the_sites_fail(seed):
    outcome = run(SLOW, sites=40, chunks=512, failing_share=0.1, seed=seed)
    assert outcome.last < 1.5
    assert outcome.sent[0] < 1.3
    assert outcome.restarts == 0


@pytest.mark.parametrize(("sites", "has_labels"), [(12, True), (30, True), (30, False)])
def test_a_model_crosses_into_each_region_about_once(sites, has_labels):
    outcome = run(SLOW, sites=sites, regions=3, has_labels=has_labels)
    assert max(outcome.crossed) < 1.3
    assert outcome.crossed[0] < 0.05, "the origin is there"
    assert outcome.sent[0] < 2.0
    assert outcome.last < 2.0


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("files", [1, 8])
def test_in_a_small_cluster_nothing_crosses_back_and_ships_upload_nothing(files, seed):
    outcome = run(TWO_REGIONS, files=files, chunks=1024 // files, seed=seed)
    assert outcome.crossed[0] < 0.02
    assert outcome.crossed[1] < 1.2
    assert max(outcome.sent[ship] for ship in SHIPS) < 0.02
    assert outcome.sent[0] < 2.0
    assert outcome.last < 2.3


def test_round_trips_alone_keep_a_satellite_link_from_uploading():
    outcome = run(TWO_REGIONS, regions=1, placed={}, hidden=frozenset(), has_labels=False, has_coordinates=False)
    assert outcome.sent[5] < 0.02
    assert outcome.last < 2.0


@pytest.mark.parametrize("has_coordinates", [True, False])
def test_nothing_crosses_back_without_labels_either(has_coordinates):
    outcome = run(TWO_REGIONS, has_labels=False, has_coordinates=has_coordinates)
    assert outcome.crossed[0] < 0.05
    assert outcome.sent[0] < 2.0


def test_sites_behind_nat_upload_if_the_open_ones_are_all_abroad():
    outcome = run(SLOW, sites=8, regions=2, hidden=frozenset({2, 4, 6, 8}))
    assert outcome.crossed[0] < 0.05
    assert outcome.sent[0] < 2.0


def test_sites_behind_nat_upload_if_they_are_the_majority():
    outcome = run(SLOW, sites=8, hidden=frozenset(range(1, 9)))
    assert outcome.sent[0] < 1.2
    assert outcome.last < 1.5


@pytest.mark.parametrize(
    ("trouble", "last"), [({"failures": {0: 8.0}}, 2.0), ({"uplinks": {0: 0.3}}, 4.0), ({"uplinks": {0: 3.0}}, 4.0)]
)
def test_a_holder_in_another_region_takes_over_from_a_dead_or_slow_origin(trouble, last):
    outcome = run(TWO_REGIONS, unlisted_holders=frozenset({4}), **trouble)
    assert outcome.last < last
    assert outcome.restarts == 0


def test_sites_that_spare_the_origin_return_to_it_when_its_other_readers_die():
    outcome = run(TWO_REGIONS, failures={1: 5.0, 2: 5.0})
    assert outcome.last < 3.5, "the origin alone must send three copies"
    assert outcome.restarts == 0


def test_shards_take_no_longer_than_one_file():
    whole = run(SLOW, sites=8, chunks=1024, megabits_per_s=100)
    shards = run(SLOW, sites=8, chunks=128, files=8, megabits_per_s=100)
    assert shards.last < 1.1 * whole.last
    assert shards.sent[0] < 1.2


def test_the_death_of_all_who_read_the_origin_makes_nobody_start_over():
    outcome = run(SLOW, sites=30, failures=dict.fromkeys(range(1, 9), 20.0))
    assert outcome.last < 2.0
    assert outcome.restarts == 0


def test_sites_in_front_that_never_fetch_hold_up_nobody():
    assert run(SLOW, sites=30, idle=frozenset(range(1, 17))).last < 2.0


def test_a_fetch_whose_origin_dies_finds_a_holder_that_nobody_knows():
    outcome = run(SLOW, sites=30, idle=frozenset(range(2, 30)), failures={0: 20.0}, unlisted_holders=frozenset({30}))
    assert outcome.last < 2.0
    assert outcome.restarts == 0


def test_nobody_waits_for_slow_uplinks():
    outcome = run(SLOW, uplinks={1: 0.25, 2: 0.5, 12: 0.064})
    assert outcome.last < 2.0, "one copy takes the fastest of them 20"
    assert outcome.sent[0] < 2.0


def test_a_site_with_a_slow_downlink_delays_only_itself():
    finished = run(SLOW, downlinks={1: 2.0}).finished
    assert 5.0 < finished.pop(1) < 6.0
    assert max(finished.values()) < 1.7


def test_metered_sites_and_those_behind_nat_upload_nothing_while_others_can():
    metered, hidden = frozenset({1, 2, 9}), frozenset({3, 4, 15})
    outcome = run(SLOW, metered=metered, hidden=hidden)
    assert not any(outcome.sent[site] for site in metered | hidden)
    assert outcome.last < 2.5


@pytest.mark.parametrize("sites", [8, 20])
def test_a_metered_origin_sends_about_one_copy(sites):
    outcome = run(SLOW, sites=sites, metered=frozenset({0}))
    assert outcome.sent[0] < 1.3
    assert outcome.last < 2.0


def test_sites_that_do_not_stream_get_and_give():
    outcome = run(SLOW, not_streaming=frozenset(range(1, 21, 2)))
    assert outcome.last < 2.0
    assert min(outcome.sent) > 0.2


@pytest.mark.parametrize("coded_share", [0.05, 0.5])
def test_a_holder_that_does_not_stream_does_not_spoil_the_savings_on_a_slow_link(coded_share):
    old = frozenset({2})
    outcome = run(SLOW, sites=2, downlinks={1: 2.0}, not_streaming=old, unlisted_holders=old, coded_share=coded_share)
    assert outcome.sent[2] < 0.03
    assert outcome.last < 5 * coded_share + 0.2


def test_a_small_difference_is_not_fetched_whole_from_a_peer_that_does_not_stream():
    outcome = run(SLOW, sites=4, uplinks={0: 5.0}, downlinks={1: 0.5}, not_streaming=frozenset({2}), coded_share=0.02)
    assert outcome.sent[2] < 0.01


def test_a_holder_that_does_not_stream_takes_over_from_one_that_did():
    old = frozenset({2})
    assert run(SLOW, sites=2, not_streaming=old, unlisted_holders=old, coded_share=0.5, failures={0: 5.0}).last < 1.3


def test_a_liar_costs_each_reader_one_request():
    outcome = run(SLOW, sites=10, liars=frozenset({3, 4}))
    assert outcome.last < 2.0
    assert max(outcome.sent[3:5]) * SLOW.chunks <= 10


@pytest.mark.parametrize(
    ("megabits_per_s", "round_trip_s", "chunks"),
    [(0.064, 0.7, 40), (10, 0.001, 200), (300, 0.1, 4000), (25_000, 0.001, 1 << 18), (25_000, 0.7, 1 << 20)],
)
def test_one_source_fills_any_link(megabits_per_s, round_trip_s, chunks):
    plan = Plan(1, chunks, megabits_per_s=megabits_per_s, round_trip_s=round_trip_s, spread_s=0.0)
    outcome = run(plan, message_chunks=1 + chunks // 8192)
    assert outcome.last < 1.15
    assert outcome.restarts == 0
    assert outcome.report_share < 0.02
