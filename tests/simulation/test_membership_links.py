"""Sites that measure their links: distant ones take little traffic, and a LAN keeps its pace."""

from itertools import permutations

import pytest

from agent.logic.membership.events import PERIODIC, GossipReceived, IsolationChanged, MemberChanged
from agent.logic.membership.settings import Settings
from agent.simulation.fleet import phases
from agent.simulation.fleet.scenario import FleetScenario
from agent.simulation.fleet.world import Fleet as WholeSites
from agent.simulation.membership_chaos import MembershipUnderTest
from agent.simulation.membership_nat_chaos import NatChaos
from agent.simulation.membership_nat_world import NatWorld
from agent.simulation.membership_world import MembershipWorld, site_id
from agent.simulation.network import Faults

GOSSIP_BYTES_PER_S_MAX = 100
"""A quarter of 1 GB a month; homes and calls need the rest."""


class Fleet(MembershipWorld):
    """Hubs in one LAN, and shops that each have a link of their own."""

    def __init__(self, hubs, shops, round_trip_s, settings=None, waited_s=0.0):
        faults = Faults(0.0, 0.0, 0.0002, 0.0002)
        super().__init__(seed=3, settings=settings or Settings.auto(), faults=faults, measures_bytes=True)
        sites = [site_id(index) for index in range(hubs + shops)]
        self.hubs, self.shops, self.alarms, self._waited_s = sites[:hubs], sites[hubs:], [], waited_s
        self.set_links(round_trip_s)
        for index in range(len(sites)):
            self.add(index, sites[:1] if index else ())
        self.run(120)
        self.alarms.clear()

    def set_links(self, round_trip_s):
        for pair in permutations([*self.hubs, *self.shops], 2):
            self.network.delays[pair] = sum(site in self.shops for site in pair) * round_trip_s / 2

    def step(self, me, event):
        if isinstance(event, GossipReceived) and self._waited_s:
            late = GossipReceived(event.sender, event.message, self._waited_s)
            self.network.call_at(self.now + self._waited_s, super().step, me, late)
        else:
            super().step(me, event)

    def _carry_out(self, site, effect):
        if isinstance(effect, MemberChanged | IsolationChanged):
            self.alarms.append(effect)
        super()._carry_out(site, effect)

    def bytes_per_s(self, site, seconds=120):
        counted = self.sites[site]
        counted.bytes_sent = counted.bytes_received = 0
        self.run(seconds)
        return (counted.bytes_sent + counted.bytes_received) / seconds

    def states(self, site):
        return {self.swim(hub).members()[site].state for hub in self.hubs if hub != site}


@pytest.mark.parametrize(("hubs", "shops", "round_trip_s"), [(1, 1, 0.04), (8, 1, 0.04), (1, 4, 2.0), (2, 3, 2.0)])
def test_idle_shop_takes_little_traffic_and_is_not_suspected(hubs, shops, round_trip_s):
    fleet = Fleet(hubs, shops, round_trip_s)
    assert fleet.bytes_per_s(fleet.shops[0]) < GOSSIP_BYTES_PER_S_MAX
    assert not fleet.alarms
    assert fleet.swim(fleet.shops[0]).own_link_s == pytest.approx(round_trip_s, abs=0.005)
    assert not fleet.swim(fleet.shops[0]).is_metered


def test_lan_setting_shows_the_round_trip_but_keeps_its_timeouts():
    fleet = Fleet(1, 1, 0.3, Settings.lan())
    swim = fleet.swim(fleet.shops[0])
    assert swim.own_link_s == pytest.approx(0.3, abs=0.005)
    assert swim.slowest_link_s() == swim.ack_delay_s() == 0


def test_wan_setting_keeps_its_pace_but_allows_for_a_slow_link():
    fleet = Fleet(2, 2, 2.0, Settings.wan())
    assert fleet.bytes_per_s(fleet.shops[0]) > GOSSIP_BYTES_PER_S_MAX
    assert not fleet.alarms


def test_lan_with_shops_notices_a_failure_at_the_pace_of_a_lan():
    fleet = Fleet(4, 4, 2.0)
    fleet.kill(fleet.hubs[1], host=True)
    fleet.run(6.5)
    assert fleet.states(fleet.hubs[1]) == {"dead"}


@pytest.mark.parametrize(("round_trip_s", "within_s"), [(0.06, 26), (2.0, 60)])
def test_lost_shop_is_declared_dead_and_then_costs_the_others_little(round_trip_s, within_s):
    fleet = Fleet(2, 3, round_trip_s)
    lost, others = fleet.shops[0], [*fleet.hubs, *fleet.shops[1:]]
    fleet.network.cut([lost], others)
    fleet.network.cut(others, [lost])
    fleet.run(within_s)
    assert fleet.states(lost) == {"dead"}
    assert fleet.swim(lost).is_isolated
    fleet.run(150)
    fleet.syncs.clear()
    fleet.run(120)
    assert "lost member" not in fleet.syncs
    fleet.network.heal()
    assert fleet.until_converged(within_s) is not None


def test_slow_answers_of_another_shop_cause_no_calls():
    fleet = Fleet(1, 3, 0.06)
    for pair in fleet.network.delays:
        fleet.network.delays[pair] += fleet.shops[0] in pair
    fleet.run(180)
    fleet.syncs.clear()
    fleet.run(180)
    assert set(fleet.syncs) <= {PERIODIC}


def test_link_that_gets_slower_and_faster_is_followed():
    fleet = Fleet(3, 1, 0.0)
    hub, shop = fleet.swim(fleet.hubs[0]), fleet.shops[0]
    for round_trip_s in (2.0, 0.5, 0.0):
        fleet.set_links(round_trip_s)
        fleet.run(90)
        assert hub.members()[shop].record.link_ms == pytest.approx(1000 * round_trip_s, rel=0.3)
        assert hub.link_s(shop) == pytest.approx(round_trip_s, abs=0.005)
        assert hub.members()[shop].is_distant == bool(round_trip_s)
        assert hub.record.link_ms == 0
        assert fleet.states(shop) == {"alive"}


def test_busy_processors_do_not_make_a_lan_look_slow():
    fleet = Fleet(3, 0, 0.0, waited_s=0.09)
    swim = fleet.swim(fleet.hubs[0])
    assert all(member.rtt_s > 0.15 and not member.is_distant for member in swim.members().values())
    assert swim.slowest_link_s() < 0.005


def test_slow_shops_that_start_together_declare_nobody_dead_before_their_links_are_announced():
    plan = FleetScenario(12, seed=3, link="auto", hidden_share=10 / 12, rtt_s=(0.0005, 0.001), loss=0.005)
    plan.router_rtt_s = 2.0
    fleet = WholeSites(plan)
    phases.start(fleet)
    fleet.run(25)
    assert not fleet.wrong_deaths


class ChaosThatCountsDistantMembers(NatChaos):
    distant = 0

    def _end(self):
        swims = map(self.world.swim, self.world.running())
        self.distant = sum(member.is_distant for swim in swims for member in swim.members().values())
        super()._end()


def test_distant_sites_behind_nat_keep_every_rule_under_random_faults():
    parts = MembershipUnderTest(world=NatWorld, settings=Settings.auto())
    chaos = ChaosThatCountsDistantMembers(9, sites=10, seconds=70, parts=parts)
    assert not chaos.live().broken
    assert chaos.distant
