"""``requests_at_once`` among simulated sites. The world counts the running requests apart from the machines."""

from functools import partial
from random import Random

import pytest

from agent.features.applications.logic.limits.allowance import METERED
from agent.features.applications.logic.limits.slots import WAIT_S_MAX
from agent.features.applications.logic.limits.terms import CUT_OFF_S
from agent.foundation.state_machine_interface import NEVER
from agent.simulation.limits_world import DELAY_S, LimitsWorld
from agent.wire.limit_messages import Limit

APP = "shop"
ROUND_TRIP_S = 2 * DELAY_S[1]
RECLAIM_S = 5 * ROUND_TRIP_S
"""A claim, a recall with its answer, and another claim; each may first wait for a report that is under way."""


class LossyWorld(LimitsWorld):
    """Loses single messages. After two in a row, a site would rightly take itself to be cut off."""

    lost_at = -NEVER

    def _send(self, *message):
        if self.now - self.lost_at > CUT_OFF_S and self.rng.random() < 0.2:
            self.lost_at = self.now
        else:
            super()._send(*message)


def make_world(size, sites=4, seed=0, kind=LimitsWorld):
    world = kind({APP: {Limit.REQUESTS_AT_ONCE: size}}, sites, seed=seed)
    world.run(5)
    return world


def burst(world, sites, requests, takes_s=60):
    asked = [world.ask(site, APP, takes_s=takes_s) for site in sites for _ in range(requests)]
    world.run(WAIT_S_MAX)
    return asked


def count_admitted(asked):
    return sum(request.is_admitted for request in asked)


def send(world, sites, per_s, for_s, takes_s):
    asked = []
    until = world.now + for_s
    while world.now < until:
        asked.append(world.ask(world.rng.choice(sites), APP, takes_s=takes_s * world.rng.uniform(0.5, 1.5)))
        world.run(world.rng.expovariate(per_s))
    return asked


def run_random_traffic(seed, kind=LimitsWorld):
    """Mix simultaneous bursts, floods, trickles and pauses that end before, around and after a lease."""
    rng = Random(seed)
    size = rng.choice((1, 2, 4, 6, 25))
    world = make_world(size, rng.choice((2, 3, 6)), seed, kind)
    if rng.random() < 0.3:
        world.sites[-1].pace = METERED
    asked = []
    for _ in range(12):
        sites = rng.sample(world.sites, rng.randint(1, len(world.sites)))
        takes_s = rng.choice((0.02, 0.3, 2, 40))
        if rng.random() < 0.5:
            asked += [world.ask(site, APP, takes_s=takes_s) for site in sites for _ in range(rng.randint(1, size))]
        else:
            asked += send(world, sites, rng.choice((1, 10, 80)), 3, takes_s)
        world.run(rng.choice((0, 0.05, 1, 5, rng.uniform(25, 45), 200)))
    world.run(WAIT_S_MAX)
    return world, size, asked


@pytest.mark.parametrize("kind", [LimitsWorld, LossyWorld])
@pytest.mark.parametrize("seed", range(30))
def test_no_more_requests_run_than_the_limit_and_every_request_is_decided(seed, kind):
    world, size, asked = run_random_traffic(seed, kind)
    assert 0 < world.most_running[APP] <= size
    assert all(request.decided_at < NEVER for request in asked)


@pytest.mark.parametrize("seed", range(30))
def test_a_request_is_refused_only_if_the_limit_was_reached_while_slots_could_be_reclaimed(seed):
    _, size, asked = run_random_traffic(seed)
    spans = [(request.asked_at, request.decided_at + request.takes_s * request.is_admitted) for request in asked]
    for request in asked:
        assert request.decided_at - request.asked_at <= 2 * RECLAIM_S
        if request.refusal is not None:
            since = request.asked_at - RECLAIM_S
            assert sum(begun <= request.decided_at and ended >= since for begun, ended in spans) > size


@pytest.mark.parametrize("pause_s", [0, 5, 28, 31, 500])
@pytest.mark.parametrize("seed", range(5))
def test_simultaneous_bursts_at_three_sites_run_exactly_the_limit(seed, pause_s):
    world = make_world(6, seed=seed)
    for _ in range(3):
        assert count_admitted(burst(world, world.sites[1:], 6, takes_s=3)) == 6
        world.run(pause_s)
    assert world.most_running[APP] == 6


@pytest.mark.parametrize(("per_s", "takes_s"), [(100, 0.02), (2, 1), (0.5, 0.1)])
def test_steady_traffic_at_one_site_does_not_wait(per_s, takes_s):
    world = make_world(20)
    send(world, world.sites[1:2], per_s, 10, takes_s)
    reports = world.reports
    asked = send(world, world.sites[1:2], per_s, 120, takes_s)
    assert all(request.is_admitted and request.decided_at == request.asked_at for request in asked)
    assert world.reports - reports <= 20 + 120 / 2


def test_steady_traffic_at_several_sites_within_the_limit_does_not_wait():
    world = make_world(60)
    send(world, world.sites, 40, 30, 0.2)
    asked = send(world, world.sites, 40, 60, 0.2)
    assert all(request.is_admitted for request in asked)
    assert sum(request.decided_at > request.asked_at for request in asked) <= len(asked) / 500


def test_a_site_that_owns_idle_slots_sends_nothing():
    world = make_world(6)
    burst(world, world.sites[1:2], 6, takes_s=1)
    world.run(15)
    reports = world.reports
    world.run(1000)
    assert world.reports == reports


def test_a_flood_at_one_site_leaves_slots_for_a_flood_at_another():
    world = make_world(6)
    send(world, world.sites[1:2], 100, 5, 1)
    asked = {site: [] for site in world.sites[1:3]}
    for _ in range(3000):
        for site, requests in asked.items():
            requests.append(world.ask(site, APP, takes_s=world.rng.uniform(0.5, 1.5)))
        world.run(0.01)
    first, second = map(count_admitted, asked.values())
    assert second == pytest.approx(first, rel=0.3)


def test_the_idle_slots_of_a_lost_site_go_to_a_request_that_waits_for_them():
    world = make_world(6)
    assert count_admitted(burst(world, world.sites[1:2], 6, takes_s=1)) == 6
    world.cut(world.sites[1:2])
    assert count_admitted(burst(world, world.sites[2:3], 6)) == 6


def test_sites_keep_serving_without_their_coordinator_and_return_to_the_limit_with_it():
    world = make_world(6)
    send(world, world.sites[1:3], 20, 30, 0.1)
    world.cut(world.sites[1:], side=1)
    world.cut(world.sites[2:], side=2)
    world.cut(world.sites[3:], side=3)
    world.run(1)
    for site in world.sites[1:]:
        asked = burst(world, [site], 12)
        assert 1 <= count_admitted(asked) <= 6
        assert all(request.decided_at - request.asked_at <= CUT_OFF_S + 1 for request in asked)
    asked = send(world, world.sites[1:], 20, 100, 0.1)
    assert all(request.decided_at == request.asked_at for request in asked), "a site that is cut off does not wait"

    world.cut(world.sites, side=0)
    send(world, world.sites, 100, 20, 0.5)
    world.most_running.clear()
    send(world, world.sites, 100, 20, 0.5)
    assert world.most_running[APP] == 6


@pytest.mark.parametrize("change", ["lower the limit", "restart the coordinator"])
def test_busy_sites_give_up_the_slots_that_are_beyond_the_limit(change):
    world = make_world(12)
    flood = partial(send, world, world.sites[1:], 100, takes_s=0.5)
    flood(10)
    size = 12
    if change == "lower the limit":
        size = 4
        world.set_limits({APP: {Limit.REQUESTS_AT_ONCE: size}})
    else:
        world.restart(world.hubs[0])
    flood(3)
    world.most_running.clear()
    flood(10)
    assert world.most_running[APP] == size
