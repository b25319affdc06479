"""Simulated jobs get an aggregator over slow links and disks, and leave alone the sites that have no part in them."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest
from job_scenarios import CALM

from agent.logic.election.round_trips import RoundTrips
from agent.logic.federation.end_announcement import EndAnnouncement
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.rounds.aggregator_nomination import Nominations
from agent.logic.federation.state import events
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site import JobScenario, JobSite
from agent.simulation.job_world import JobWorld
from tests.effort import portion

QUIET = replace(CALM, sites=40, committee=5, late=0.0, idle_sites=0.0, train_mean_s=0.2, work_s=(0.01, 0.02))
SAMPLED = replace(QUIET, sites_per_round=3, rounds=3)


class World(JobWorld):
    """All sites start at once; every call is counted."""

    def __init__(self, seed: int, scenario: JobScenario) -> None:
        super().__init__(Random(seed), scenario, JobsUnderTest())
        self.sent: Counter[tuple[int, str]] = Counter()
        self.received: Counter[tuple[int, str]] = Counter()
        self.members = [member for member in self.sites if member.id in self.job.committee]
        self.others = [member for member in self.sites if member.id not in self.job.committee]
        self._is_starting = True
        for site in self.sites:
            self.start(site)
        self._is_starting = False
        self.views_change()

    def views_change(self) -> None:
        if not self._is_starting:
            super().views_change()

    def _ask(self, site: JobSite, effect: events.Ask) -> None:
        kind = type(effect.message).__name__
        self.sent[site.index, kind] += 1
        self.received[self.index[effect.site], kind] += 1
        super()._ask(site, effect)

    def within(self, seconds: float, is_done: Callable[[], object]) -> bool:
        until = self.network.now + seconds
        while not is_done() and self.network.now < until:
            self.network.run_until(self.network.now + 0.05)
        return bool(is_done())

    def aggregator(self) -> JobSite | None:
        return next((site for site in self.sites if site.machine and site.machine.aggregation), None)

    def total(self, kind: str) -> int:
        return sum(n for (_, what), n in self.sent.items() if what == kind)

    def is_over(self) -> bool:
        return all(site.is_over() for site in self.sites if site.is_up)

    def never_invited(self) -> list[JobSite]:
        invited = {site for site, _ in self.evidence.asked}
        return [other for other in self.others if other.id not in invited]


def machine(site: JobSite) -> JobMachine:
    assert site.machine is not None
    return site.machine


def test_a_large_fleet_elects_within_ten_seconds_over_slow_links_and_disks() -> None:
    slow = replace(QUIET, sites=portion(1000, 10), delay_mean_s=0.3, commit_mean_s=0.2)
    for seed in range(portion(50)):
        world = World(seed, slow)
        assert world.within(10.0, world.aggregator), f"seed {seed}"
        assert world.total("Prepare") < 60


STARVED = replace(QUIET, sites=12, delay_mean_s=4.0, commit_mean_s=3.0)


def test_timeouts_grow_until_starved_machines_elect(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(portion(20)):
        world = World(seed, STARVED)
        assert world.within(300.0, world.aggregator), f"seed {seed}"
    monkeypatch.setattr(RoundTrips, "unanswered", lambda *_: None)
    monkeypatch.setattr(RoundTrips, "answered", lambda *_: None)
    world = World(0, STARVED)
    assert not world.within(100.0, world.aggregator)


def with_unable_committee(seed: int, scenario: JobScenario) -> World:
    world = World(seed, scenario)
    for site in world.members:
        site.is_idle = True
    return world


def test_a_committee_that_cannot_aggregate_nominates_a_site_and_its_successor() -> None:
    for seed in range(portion(20)):
        world = with_unable_committee(seed, replace(SAMPLED, rounds=100))
        assert world.within(6.0, world.aggregator)
        world.network.run_until(world.network.now + 3.0)
        first = world.aggregator()
        assert first is not None
        world.crash(first)
        assert world.within(7.0, world.aggregator)
        assert len({site for site, kind in world.received if kind == "Nominate"}) <= 4


def test_the_only_site_that_can_aggregate_is_found() -> None:
    world = with_unable_committee(1, replace(SAMPLED, sites=100))
    for site in world.others[1:]:
        site.is_idle = True
    assert world.within(40.0, world.aggregator)


def test_other_sites_claim_one_by_one_if_the_committee_stays_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    """A committee of an older version nominates no site."""
    monkeypatch.setattr(Nominations, "ask", lambda *_: None)
    for seed in range(portion(10)):
        world = with_unable_committee(seed, replace(QUIET, sites=portion(500)))
        assert not world.within(5.0, world.aggregator)
        assert world.within(25.0, world.aggregator)
        world.network.run_until(world.network.now + 1.0)
        assert len({site for site, kind in world.sent if kind == "Prepare"}) <= 3


@pytest.mark.parametrize("scenario", [SAMPLED, replace(QUIET, rounds=3, idle_sites=0.8)], ids=["sampled", "no-data"])
def test_bystanders_call_no_site_until_they_are_told_of_the_end(scenario: JobScenario) -> None:
    world = World(1, scenario)
    assert world.within(30.0, lambda: any(c.value.state == "exporting" for c in world.evidence.chosen))
    idle = [other for other in world.others if other.is_idle] or world.never_invited()
    assert len(idle) > 20
    assert not {site for site, _ in world.sent} & {other.index for other in idle}
    assert world.within(10.0, world.is_over)
    result = world.evidence.chosen[-1].value.exported
    assert result is not None
    for site in idle:
        assert getattr(machine(site).value, "exported", None) == result
        assert world.sent[site.index, "Notice"] <= 3
        assert not site.rows("rounds")


def test_a_site_stops_following_when_its_round_is_committed() -> None:
    world = World(1, replace(SAMPLED, sites=100, rounds=1000))
    assert world.within(40.0, lambda: any(c.value.round == 12 for c in world.evidence.chosen))
    rounds = Counter(site for site, _ in world.evidence.asked)
    for site in world.others:
        assert world.sent[site.index, "Watch"] <= 2 * rounds[site.id]
        assert len(site.rows("rounds")) <= 2 * rounds[site.id]


def test_a_bystander_that_is_not_told_of_the_end_finds_it_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(EndAnnouncement, "pass_on", lambda *_: None)
    world = World(1, SAMPLED)
    assert not world.within(40.0, world.is_over)
    assert world.within(120.0, world.is_over)


def test_a_bystander_that_was_cut_off_at_the_end_reads_it_when_it_is_back() -> None:
    world = World(1, SAMPLED)
    away = world.others[0]
    away.is_idle = True
    rest = [site.index for site in world.sites if site is not away]
    world.network.run_until(2.5)
    world.network.cut([away.index], rest)
    world.network.cut(rest, [away.index])
    world.views_change()
    assert not world.within(35.0, away.is_over)
    world._heal()
    assert world.within(4.0, away.is_over)


def test_an_operator_at_a_bystander_sees_the_round_and_on_request_all_before() -> None:
    world = World(1, replace(QUIET, sites=12, rounds=1000, idle_sites=0.5))
    site = next(other for other in world.others if other.is_idle)
    assert world.within(40.0, lambda: any(c.value.round == 5 for c in world.evidence.chosen))
    assert machine(site).value is None
    world.feed(site, events.Observed())
    assert world.within(2.0, lambda: site.rows("rounds"))
    assert [row["round"] >= 5 for row in site.rows("rounds")] == [True]
    world.feed(site, events.Observed(wants_rounds=True))
    assert world.within(5.0, lambda: len(site.rows("rounds")) >= 5)
    assert not world.sent[site.index, "Watch"]

    world.feed(site, events.Observed(is_watching=True))
    seen = len(site.rows("rounds"))
    assert world.within(15.0, lambda: len(site.rows("rounds")) > seen + 3)
    world.network.run_until(world.network.now + 35.0)
    watches = world.sent[site.index, "Watch"]
    world.network.run_until(world.network.now + 10.0)
    assert world.sent[site.index, "Watch"] == watches


def test_a_bystander_learns_how_far_a_cancelled_job_had_come() -> None:
    world = World(1, replace(SAMPLED, rounds=1000))
    assert world.within(40.0, lambda: any(c.value.round == 3 for c in world.evidence.chosen))
    world._cancel()
    world.network.run_until(world.network.now + 10.0)
    bystanders = world.never_invited()
    assert bystanders
    assert all(getattr(machine(bystander).value, "round", 0) >= 2 for bystander in bystanders)
