"""Simulated jobs that sample their sites, have sites without data, or are large enough to be averaged in groups."""

from collections import Counter
from dataclasses import replace
from random import Random

import job_scenarios
import pytest

from agent.logic.federation.rounds import sharded_averaging, update_collection
from agent.logic.federation.rounds.participant import Participant
from agent.logic.federation.rounds.sampling import sampling_order
from agent.logic.federation.rounds.volunteering import Volunteering
from agent.logic.federation.state import events
from agent.logic.federation.state.job_register_transitions import Contributions
from agent.simulation.job_checks import chain
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site import JobScenario, JobSite
from agent.simulation.job_site_effects import SimulatedEffects
from agent.simulation.job_world import JobReport, JobWorld, simulate
from agent.wire.mesh_calls import Notice
from tests.effort import portion

BAD = replace(job_scenarios.BAD, sites=12, sites_per_round=3)
LATE = replace(job_scenarios.LATE, sites=12, sites_per_round=4)
CALM = replace(job_scenarios.CALM, sites=20, late=0.0, rounds=6, idle_sites=0.0)
SAMPLED = replace(CALM, sites_per_round=4, sites_min=4)


class Steady(SimulatedEffects):
    """Every attempt takes three seconds; attempts and fetched updates are counted."""

    def __init__(self, fleet: JobWorld) -> None:
        super().__init__(fleet)
        self.attempts: Counter[int] = Counter()
        self.fetched: Counter[int] = Counter()

    def train(self, site: JobSite, effect: events.Train) -> None:
        self.attempts[effect.round] += 1
        super().train(site, effect)

    def after(self, takes_s, site, action) -> None:  # noqa: ARG002
        super().after(3.0, site, action)

    def fetch(self, site, digest, sources) -> None:
        self.fetched[site.index] += self._fleet.evidence.blobs[digest].startswith((b"update", b"range"))
        super().fetch(site, digest, sources)


class World(JobWorld):
    """Counts the invitations of each site, and lets a test act when one is sent."""

    def __init__(self, seed: int, scenario: JobScenario, effects: type[Steady] = Steady) -> None:
        super().__init__(Random(seed), scenario, JobsUnderTest(effects=effects))
        self.invitations: Counter[int] = Counter()
        self.at_round = {}

    def _ask(self, site: JobSite, effect: events.Ask) -> None:
        message = effect.message
        if isinstance(message, Notice) and message.peers:
            self.invitations[self.index[effect.site]] += 1
            if (action := self.at_round.pop(message.round + 1, None)) is not None:
                self.network.call_at(self.network.now + 1.0, action, site)
        super()._ask(site, effect)

    def first(self, round_: int, count: int = 4) -> set[bytes]:
        able = [site.id for site in self.sites if not site.is_idle and not site.is_gone]
        return set(sampling_order(self.job, round_, able)[:count])


def rounds_of(report: JobReport) -> dict[int, Contributions]:
    assert report.violations == []
    return {number: content for number, (_, content) in chain(report.evidence)[0].items()}


def sites_of(content: Contributions) -> set[bytes]:
    return {entry.site for entry in content.entries}


@pytest.mark.parametrize(
    "scenario",
    [BAD, LATE, replace(BAD, ranges=3), replace(BAD, has_code=True), replace(BAD, sites_min=3)],
    ids=["bad", "late", "ranges", "code", "all-needed"],
)
def test_every_rule_holds_under_faults(scenario: JobScenario) -> None:
    for seed in range(1, 1 + portion(40, 10)):
        report = simulate(seed, scenario)
        assert report.violations == [], f"seed {seed}"
        assert report.rounds == scenario.rounds


def test_each_round_takes_the_first_sites_of_its_order_that_can_train() -> None:
    world = World(1, replace(SAMPLED, idle_sites=0.5))
    rounds = rounds_of(world.run())
    assert [sites_of(rounds[n]) for n in range(2, 7)] == [world.first(n) for n in range(2, 7)]
    assert set(world._effects.attempts.values()) == {4}


@pytest.mark.parametrize("scenario", [CALM, SAMPLED], ids=["all", "sampled"])
def test_a_site_without_the_data_is_asked_once_by_each_aggregator(scenario: JobScenario) -> None:
    world = World(1, replace(scenario, idle_sites=0.5))
    report = world.run()
    assert report.violations == []
    most = max(world.invitations[site.index] for site in world.sites if site.is_idle)
    assert 1 <= most <= report.epochs < scenario.rounds


@pytest.mark.parametrize("is_large", [False, True], ids=["small", "large"])
def test_parameters_are_fetched_from_other_sites_of_the_round_only_if_they_are_large(*, is_large: bool) -> None:
    asked: set[bytes] = set()

    class Sources(Steady):
        def fetch(self, site, digest, sources) -> None:
            if self._fleet.evidence.blobs[digest].startswith(b"initial") and site.id in world.first(1):
                asked.update(sources)
            super().fetch(site, digest, sources)

    class Sized(World):
        def feed(self, site, event, *job) -> None:
            if isinstance(event, events.WorkDone) and is_large:
                event = replace(event, bytes=1 << 30)
            super().feed(site, event, *job)

    world = Sized(1, replace(SAMPLED, rounds=1), Sources)
    rounds_of(world.run())
    committee = set(world.job.committee)
    assert asked - committee == (world.first(1) - committee if is_large else set())


def test_a_successor_counts_the_same_cohort_and_no_site_trains_again() -> None:
    for seed in range(1, 4):
        world = World(seed, SAMPLED)

        def kill(aggregator: JobSite, world: World = world) -> None:
            if aggregator.id not in world.first(3):
                world._destroy(aggregator)

        world.at_round[3] = kill
        rounds = rounds_of(world.run())
        assert sites_of(rounds[3]) == world.first(3)
        assert world._effects.attempts[3] == 4
        if rounds[3].aggregator != rounds[2].aggregator:
            return
    pytest.fail("no aggregator was killed")


def test_the_next_site_replaces_one_that_dies_while_it_trains() -> None:
    world = World(1, SAMPLED)
    before = world.first(3)
    victim = next(s for s in world.sites if s.id in before and s.id not in world.job.committee)
    world.at_round[3] = lambda _: world._destroy(victim)
    counted = sites_of(rounds_of(world.run())[3])
    assert counted == world.first(3)
    assert len(counted - before) == 1


def late_data(*, restarts: bool) -> bool:
    """Whether a site is sampled that has declined, and then gets the data."""
    world = World(1, replace(SAMPLED, sites=8, rounds=12))
    late = next(site for site in world.sites if site.id not in world.job.committee)
    late.is_idle = True

    def bind(_: JobSite) -> None:
        assert world.invitations[late.index] == 1
        late.is_idle = False
        if restarts:
            world.crash(late)
            world.start(late)
        else:
            world.feed(late, events.LookAgain())

    world.at_round[6] = bind
    return any(late.id in sites_of(content) for content in rounds_of(world.run()).values())


@pytest.mark.parametrize("restarts", [False, True], ids=["approval", "restart"])
def test_a_site_that_has_declined_comes_in_once_it_can_train(
    *, restarts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert late_data(restarts=restarts)
    monkeypatch.setattr(Volunteering, "consider", lambda *_: None)
    assert not late_data(restarts=restarts)


def test_a_site_that_trains_without_a_seat_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Participant.invited

    def invited(self: Participant, round_: int, now: float) -> None:
        original(self, round_, now)
        original(self, round_ + 1, now)

    monkeypatch.setattr(Participant, "invited", invited)
    assert job_scenarios.first_violations(BAD, "was not sampled")


def test_code_that_fails_everywhere_ends_the_job_before_all_sites_have_tried_it() -> None:
    class Failing(Steady):
        def train(self, site: JobSite, effect: events.Train) -> None:
            self.attempts[effect.round] += 1
            ended = events.AttemptEnded(effect.round, "it failed", cause="code")
            self._fleet.later(site, self._fleet.network.now + 1.0, ended)

    world = World(1, replace(SAMPLED, sites=60, seconds=40.0, patience_s=0.0), Failing)
    assert world.run().evidence.chosen[-1].value.state == "failed"
    assert 32 <= world._effects.attempts[1] <= 36


def test_a_job_does_not_fail_while_it_still_asks_for_sites_with_data() -> None:
    slow = replace(CALM, sites=80, rounds=1, delay_mean_s=0.3, sites_per_round=1, sites_min=1)

    class FailingFirst(Steady):
        def _is_wrong_start(self, site: JobSite, effect: events.Train) -> bool:  # noqa: ARG002
            return site.id == first

    world = World(1, slow, FailingFirst)
    first, *_, last = sampling_order(world.job, 1, world.index)
    for site in world.sites:
        site.is_idle = site.id not in (first, last)
    assert sites_of(rounds_of(world.run())[1]) == {last}


def test_no_site_of_a_large_round_fetches_all_updates() -> None:
    world = World(1, replace(CALM, sites=64, rounds=1, seconds=5.0))
    report = world.run()
    assert len(rounds_of(report)[1].entries) == 64
    assert report.evidence.leftovers == []
    assert max(world._effects.fetched.values()) <= 24


@pytest.mark.parametrize(
    "scenario",
    [
        replace(BAD, sites_per_round=0),
        replace(LATE, sites_per_round=8),
        replace(BAD, sites_per_round=0, correction="scaffold"),
        replace(BAD, sites_per_round=0, sites=16, regions=2, gone=0, staleness_max=2),
    ],
    ids=["bad", "late", "scaffold", "regions"],
)
def test_means_of_groups_keep_every_rule_under_faults(scenario: JobScenario, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (sharded_averaging, update_collection):
        monkeypatch.setattr(module, "UPDATES_AT_ONE_SITE", 3)
    grouped = 0
    for seed in range(1, 1 + portion(40, 10)):
        report = simulate(seed, scenario)
        assert report.violations == [], f"seed {seed}"
        grouped += any(blob.startswith(b"range") for blob in report.evidence.blobs.values())
    assert grouped


def test_an_aggregator_stays_if_it_cannot_reach_a_site_that_it_does_not_need() -> None:
    class Slow(Steady):
        def after(self, takes_s, site, action) -> None:  # noqa: ARG002
            SimulatedEffects.after(self, 30.0, site, action)

    class Unreachable(World):
        def _ask(self, site: JobSite, effect: events.Ask) -> None:
            if isinstance(effect.message, Notice) and effect.message.peers and effect.site == lost:
                self.later(site, self.network.now + 1.0, events.Replied(effect.call, None))
                epochs.add(effect.message.epoch)
            else:
                super()._ask(site, effect)

    world, epochs = Unreachable(1, replace(SAMPLED, rounds=1), Slow), set[int]()
    lost = min(world.first(1) - set(world.job.committee))
    assert {rounds_of(world.run())[1].epoch} == epochs
