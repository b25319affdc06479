"""The limits of an application among simulated sites. What was billed is counted apart from the machines."""

from functools import partial

import pytest

from agent.features.applications.logic.limits.allowance import METERED
from agent.features.applications.logic.limits.terms import DAY_S
from agent.foundation.state_machine_interface import NEVER
from agent.simulation.limits_day import run_day
from agent.simulation.limits_world import LimitsWorld
from agent.wire.limit_messages import Limit

APP = "shop"


def make_limits(**limits):
    return {APP: {Limit[key.upper()]: size for key, size in limits.items()}}


def make_world(sites=4, loss=0.0, **limits):
    world = LimitsWorld(make_limits(**limits), sites, loss=loss)
    world.run(5)
    return world


def send(world, sites, per_s, for_s, **request):
    """Send requests at random times to random sites, and return how many were admitted."""
    asked = []
    until = world.now + for_s
    while world.now < until:
        asked.append(world.ask(world.rng.choice(sites), APP, **request))
        world.run(world.rng.expovariate(per_s))
    return count_admitted(world, asked)


def count_admitted(world, asked):
    """Let time pass only while one of the requests waits for a slot."""
    for request in asked:
        while request.decided_at == NEVER:
            world.run(0.01)
    return sum(request.is_admitted for request in asked)


def burst(world, site, requests, **request):
    return count_admitted(world, [world.ask(site, APP, **request) for _ in range(requests)])


@pytest.mark.slow
def test_a_days_quota_is_used_to_within_two_percent_and_idle_sites_are_silent():
    day = run_day(sites=100, applications=8, smallest_requests=60)
    assert max(map(abs, day.errors)) <= 0.02
    assert day.idle_bytes == 0


@pytest.mark.parametrize("key", ["requests_per_minute", "requests_at_once", "requests_per_day"])
@pytest.mark.parametrize("size", [1, 20])
def test_one_site_gets_the_whole_limit_in_its_first_burst(key, size):
    world = make_world(100, **{key: size})
    assert burst(world, world.sites[7], 50) == size


def test_the_whole_rate_follows_an_application_to_another_site():
    world = make_world(requests_per_minute=600)
    send(world, world.sites[1:2], 20, 120)
    assert send(world, world.sites[2:3], 20, 120) == pytest.approx(1200, rel=0.03)


@pytest.mark.parametrize(("sites", "size", "per_s"), [(3, 2, 1), (3, 60, 5), (50, 10, 3), (50, 200, 10)])
def test_many_sites_together_keep_a_rate(sites, size, per_s):
    world = make_world(sites, loss=0.02, requests_per_minute=size)
    send(world, world.sites, per_s, 240)
    assert send(world, world.sites, per_s, 360) == pytest.approx(6 * size, abs=1 + sites / 4)


def test_an_application_within_its_limits_is_never_refused():
    world = make_world(20, requests_per_minute=300, tokens_per_minute=30_000, requests_per_day=10_000)
    for _ in range(1000):
        assert world.ask(world.rng.choice(world.sites), APP, tokens=100, held=200, takes_s=1).is_admitted
        world.run(world.rng.expovariate(4))


def test_a_small_quota_is_exact_for_requests_that_take_turns_at_the_sites():
    world = make_world(requests_per_day=10)
    refusals = []
    for number in range(16):
        refusals.append(world.ask(world.sites[number % 4], APP).refusal)
        world.run(0.5)
    assert refusals[:10] == [None] * 10
    assert all(refusal.is_used_up for refusal in refusals[10:])


@pytest.mark.parametrize("size", [1, 10])
def test_sites_share_the_places_for_requests_at_once(size):
    world = make_world(requests_at_once=size)
    send(world, world.sites, 50, 10, takes_s=3)
    running = []
    for tenth in range(600):
        world.at(world.now + tenth / 10, lambda: running.append(world.running[APP]))
    send(world, world.sites, 50, 60, takes_s=3)
    assert world.most_running[APP] == size
    assert 0.85 * size < sum(running) / len(running) <= size


def test_the_places_of_a_lost_site_become_free_but_not_those_of_a_long_request():
    world = make_world(requests_at_once=2)
    send(world, world.sites[2:3], 1, 3)
    world.run(2)
    assert send(world, world.sites[1:2], 5, 3, takes_s=1000) == 2
    assert send(world, world.sites[2:3], 1, 100) == 0
    world.cut(world.sites[1:2])
    assert send(world, world.sites[2:3], 1, 40, takes_s=1000) == 2


def send_wave(world, sites, requests):
    admitted = count_admitted(world, [world.ask(site, APP, takes_s=4) for site in sites for _ in range(requests)])
    world.run(4.5)
    return admitted


@pytest.mark.parametrize("former_sites", [1, 30])
def test_all_places_follow_an_application_to_another_site(former_sites):
    world = make_world(40, requests_at_once=9)
    for _ in range(5):
        send_wave(world, world.sites[:former_sites], 9)
    waves = [send_wave(world, world.sites[-1:], 9) for _ in range(6)]
    assert waves == [9] * 6


def test_sites_whose_bursts_come_together_do_not_each_take_all_places():
    world = make_world(requests_at_once=9)
    waves = []
    for _ in range(6):
        waves.append(send_wave(world, world.sites[1:], 9))
        world.run(40)
    assert waves == [9] * 6


def test_a_burst_of_long_answers_stays_within_the_tokens():
    world = make_world(tokens_per_day=10_000)
    ask = partial(world.ask, world.sites[1], APP, tokens=500, held=1000, takes_s=30)
    refusals = [ask().refusal for _ in range(50)]
    assert refusals.count(None) == 10
    assert not refusals[-1].is_used_up
    send(world, world.sites[1:2], 1, 300, tokens=500, held=1000, takes_s=30)
    assert world.tokens[APP] == 10_000
    assert ask().refusal.is_used_up


def test_a_site_that_is_cut_off_keeps_to_its_share_also_across_a_restart():
    world = make_world(requests_per_day=1000)
    left = 1000 - send(world, world.sites, 5, 40)
    world.run(15)
    alone = world.sites[3:]
    world.cut(alone)
    served = send(world, alone, 5, 100)
    assert served == pytest.approx(left / 4, rel=0.25)
    world.restart(alone[0])
    assert send(world, alone, 5, 20) == 0
    world.cut(alone, 0)
    send(world, world.sites, 5, 200)
    assert world.requests[APP] == pytest.approx(1000, abs=2)


def test_a_site_that_is_cut_off_keeps_its_share_of_a_rate():
    world = make_world(requests_per_minute=120)
    send(world, world.sites, 8, 120)
    world.cut(world.sites[3:])
    assert send(world, world.sites[3:], 4, 600) == pytest.approx(300, rel=0.25)


def test_a_site_that_has_never_had_a_grant_uses_a_tenth_of_a_quota():
    world = make_world(requests_per_day=1000)
    world.cut(world.sites[3:])
    assert send(world, world.sites[3:], 5, 100) == 100


@pytest.mark.parametrize("fault", ["kill all", "lose the coordinator", "restore", "split and heal"])
def test_a_quota_survives(fault):
    world = make_world(6, requests_per_month=1000)
    send(world, world.sites, 5, 100)
    sites = world.sites
    if fault == "kill all":
        for site in sites:
            world.restart(site)
    elif fault == "split and heal":
        world.cut(sites[:2])
        send(world, sites, 5, 60)
        world.cut(sites[:2], 0)
    elif fault == "restore":
        world.run(15)
        sites[2].last.clear()
        sites[2].billed.clear()
        world.restart(sites[2])
    else:
        sites = sites[1:]
        send(world, sites, 5, 25)
        world.cut(world.hubs)
    send(world, sites, 5, 200)
    # This world keeps no copies of usage. Only the last grants tell of a lost site, and they are up to 10 s old.
    uncounted = 5 * 10 if fault == "lose the coordinator" else 10
    assert 1000 <= world.requests[APP] <= 1000 + uncounted


def test_a_quota_that_is_set_later_counts_what_was_billed_and_can_be_raised():
    world = make_world(requests_per_minute=1000)
    send(world, world.sites, 2, 100)
    world.set_limits(make_limits(requests_per_month=100))
    world.run(5)
    assert send(world, world.sites, 2, 20) == 0
    world.set_limits(make_limits(requests_per_month=300))
    send(world, world.sites, 1, 200)
    assert world.requests[APP] == 300


@pytest.mark.parametrize("key", ["requests_per_day", "requests_per_month"])
@pytest.mark.parametrize("error_s", [0, 200, -200, 40 * DAY_S])
def test_a_quota_is_renewed_once_by_the_coordinators_clock(key, error_s):
    world = make_world(**{key: 30})
    world.sites[1].clock_error_s = error_s
    world.run(DAY_S - 300)
    assert send(world, world.sites, 0.5, 280) in (30, 31)
    refusal = world.ask(world.sites[1], APP).refusal
    assert world.now + refusal.retry_after_s == pytest.approx(DAY_S, abs=1)
    assert send(world, world.sites, 0.5, 600) in (30, 31)


def test_a_coordinator_whose_clock_has_jumped_finds_the_count_again():
    world = make_world(requests_per_day=100)
    before = send(world, world.sites, 1, 50)
    world.hubs[0].clock_error_s = 3 * DAY_S
    send(world, world.sites, 1, 20)
    world.hubs[0].clock_error_s = 0
    assert send(world, world.sites, 1, 200) == pytest.approx(100 - before, abs=15)


def test_a_metered_site_reports_once_a_minute_and_not_at_all_when_idle():
    world = make_world(requests_per_day=1_000_000)
    world.sites[1].pace = METERED
    send(world, world.sites[1:2], 2, 600)
    world.run(10_000)
    assert world.reports in (11, 12)


def test_refusals_for_an_ended_quota_cost_no_messages():
    world = make_world(requests_per_day=5)
    send(world, world.sites, 2, 60)
    reports = world.reports
    send(world, world.sites, 10, 60)
    assert world.reports == reports


def test_a_metered_site_does_not_hold_back_its_reports_while_a_quota_ends():
    world = make_world(3, tokens_per_day=10_000)
    world.sites[2].pace = METERED
    send(world, world.sites, 15, 30, tokens=50, held=60, takes_s=0.5)
    assert world.tokens[APP] == pytest.approx(10_000, rel=0.02)


@pytest.mark.parametrize(("size", "per_s", "takes_s"), [(4, 50, 1.5), (4, 100, 0.2), (20, 200, 0.3)])
def test_sites_that_keep_refusing_requests_never_take_the_same_free_place(size, per_s, takes_s):
    world = make_world(3, requests_at_once=size)
    running = []
    while world.now < 120:
        world.ask(world.rng.choice(world.sites), APP, takes_s=takes_s * world.rng.uniform(0.5, 1.5))
        if world.now > 15:
            running.append(world.running[APP])
        world.run(world.rng.expovariate(per_s))
    assert max(running) == size
    assert sum(running) / len(running) > 0.85 * size


@pytest.mark.parametrize("after_s", [1, 100])
def test_an_unused_site_refuses_requests_while_all_places_are_taken(after_s):
    world = make_world(3, requests_at_once=4)
    assert burst(world, world.sites[1], 4, takes_s=after_s + 1) == 4
    world.run(after_s)
    assert burst(world, world.sites[2], 2) == 0
    world.run(5)
    assert burst(world, world.sites[0], 1) == 1


def test_three_sites_with_equal_demand_stay_within_five_places_when_their_bursts_come_together():
    world = make_world(requests_at_once=5)
    for _ in range(10):
        for site in world.sites[1:]:
            world.ask(site, APP, takes_s=0.1)
        world.run(1)
    for site in world.sites[1:]:  # each learns that all places are free, and that the others are busy
        world._hurry(site, APP)
    world.run(1)
    assert send_wave(world, world.sites[1:], 6) == 5
