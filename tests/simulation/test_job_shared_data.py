"""Simulated jobs with a shared dataset. The trainers count their samples themselves (``job_checks``)."""

from collections import Counter
from dataclasses import replace
from itertools import pairwise
from random import Random
from statistics import median

import job_scenarios
import pytest

from agent.logic.bundles.error_summary import SHARD_MISSING
from agent.logic.federation.rounds.sample_leasing import SampleLeasing
from agent.logic.federation.samples.position_set import PositionSet
from agent.logic.federation.samples.site_leases import SiteLeases
from agent.logic.federation.state import events
from agent.simulation.job_chaos import live
from agent.simulation.job_checks import chain
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site import JobScenario, SharedData
from agent.simulation.job_world import JobWorld, simulate
from agent.wire.catalog_documents import ROUNDS_MAX
from agent.wire.mesh_calls import Volunteer
from tests.effort import portion

STEPS = SharedData(shards=(200,) * 30 + (0,), round_steps=20, speeds=(40.0,))
TIMED = SharedData(shards=(2000,) * 40, round_seconds=10.0)
CALM = replace(job_scenarios.CALM, sites=4, late=0.0, idle_sites=0.0, rounds=6, seconds=5.0, shared=STEPS)


class World(JobWorld):
    """Counts the calls, and lets a test act when a site begins to train."""

    def __init__(self, seed, scenario):
        super().__init__(Random(seed), scenario, JobsUnderTest())
        self.calls = Counter()
        self.at_round = {}

    def _ask(self, site, effect):
        self.calls[type(effect.message)] += 1
        super()._ask(site, effect)

    def _perform(self, site, effect):
        if isinstance(effect, events.Train) and (action := self.at_round.pop(effect.round, None)):
            action()
        super()._perform(site, effect)

    def aggregator(self):
        return next(site for site in self.sites if site.machine is not None and site.machine.aggregation)

    def checked_rounds(self):
        report = self.run()
        assert report.violations == []
        return [content for _, (_, content) in sorted(chain(report.evidence)[0].items())]

    def samples(self, rounds):
        return Counter(s for content in rounds for entry in content.entries for s in self.evidence.used[entry.update])


def whole_passes(data):
    shards = list(enumerate(data.shards))
    return Counter((epoch, shard, at) for epoch in range(data.passes) for shard, size in shards for at in range(size))


def test_two_hundred_sites_with_failures_use_each_sample_once_in_each_epoch():
    data = SharedData(shards=(150,) * 300 + (0,), passes=2, round_seconds=20.0, speeds=(5.0, 6.0, 10.0, 1.0))
    faults = JobScenario(seconds=240.0, kills=3, gone=2, fault_every_s=25.0, fetch_failure=0.002, poison=0.002)
    world = World(1, replace(faults, sites=200, committee=5, rounds=ROUNDS_MAX, staleness_max=1, shared=data))
    rounds = world.checked_rounds()
    assert world.samples(rounds) == whole_passes(data)
    assert len({content.epoch for content in rounds}) > 1, "an aggregator was replaced between two rounds"
    assert sum(bool(content.left_out) for content in rounds) > 1
    counted = [{entry.site for entry in content.entries} for content in rounds]
    assert max(map(len, counted)) > 100
    assert any(later - before for before, later in pairwise(counted)), "sites have joined"
    made = sum(map(len, world.evidence.used.values()))
    assert made > whole_passes(data).total(), "updates were lost, and their samples were trained on again"


@pytest.mark.parametrize("seed", [*range(1, portion(300, 20) + 1), 343])
def test_each_sample_counts_once_whatever_fails(seed):
    """With 343, the only site that knows the last round is down when the job state is to be recovered."""
    assert live(seed, is_shared=True).broken == ()


def test_the_checks_notice_samples_that_are_counted_twice(monkeypatch):
    monkeypatch.setattr(PositionSet, "overlaps", lambda _self, _positions: False)
    monkeypatch.setattr(SiteLeases, "report", lambda *_: ())
    monkeypatch.setattr(SampleLeasing, "_resume", lambda *_: None)
    scenario = replace(job_scenarios.BAD, rounds=8, shared=STEPS)
    assert job_scenarios.first_violations(scenario, "samples were counted twice")


def test_sites_get_samples_in_proportion_to_their_speed_and_train_for_the_whole_round():
    world = World(1, replace(CALM, shared=TIMED))
    rounds = world.checked_rounds()
    for content in rounds[1:]:
        assert len(content.entries) == 4
        for entry in content.entries:
            assert entry.samples == pytest.approx(10 * TIMED.speeds[world.index[entry.site]], rel=0.15)
        assert content.took_ms < 12_000, "no site waits for the slow one"


def test_code_that_takes_all_samples_at_once_gets_as_many_as_fit_into_a_round():
    rounds = World(1, replace(CALM, shared=replace(TIMED, takes_all=True))).checked_rounds()
    seconds = [entry.work.seconds for content in rounds[2:] for entry in content.entries]
    assert len(seconds) == 16
    assert seconds == pytest.approx([10] * 16, rel=0.25)


def test_in_steady_state_no_site_waits_for_a_shard_or_asks_for_samples_and_each_shard_is_fetched_once():
    world = World(1, replace(CALM, rounds=12, shared=replace(STEPS, fetch_s=1.0)))
    world.at_round[2] = world.calls.clear
    rounds = world.checked_rounds()
    assert [wait_s for _, round_, wait_s, _ in world.evidence.attempts if round_ > 1] == [0.0] * 44
    assert not world.calls[Volunteer]
    used = {(entry.site, span.shard) for content in rounds for entry in content.entries for span in entry.spans}
    assert len(used) == len({shard for _, shard in used}) == 20
    assert world.evidence.fetched_shards.total() <= 20 + 4, "those of the next round are on their way"


def test_an_epoch_begins_only_when_the_one_before_is_used_up_and_no_site_idles():
    data = replace(STEPS, shards=(500, 333, 90))
    world = World(1, replace(CALM, rounds=9, shared=data))
    rounds = world.checked_rounds()
    assert {entry.samples for content in rounds for entry in content.entries} == {80}
    for count in range(1, 10):
        epochs = Counter(epoch for epoch, _, _ in world.samples(rounds[:count]))
        whole, rest = divmod(count * 4 * 80, sum(data.shards))
        assert epochs == {**dict.fromkeys(range(whole), sum(data.shards)), whole: rest}


@pytest.mark.parametrize("data", [replace(STEPS, shards=(643,)), replace(TIMED, shards=(2, 1))])
def test_a_job_ends_after_whole_passes_also_if_too_few_sites_have_samples_for_its_last_round(data):
    data = replace(data, passes=1)
    world = World(1, replace(CALM, sites_min=4, rounds=ROUNDS_MAX, shared=data))
    rounds = world.checked_rounds()
    assert world.samples(rounds) == whole_passes(data)
    assert [len(content.entries) for content in rounds] == [4] * (len(rounds) - 1) + [1]


def test_the_last_samples_go_to_another_site_if_theirs_is_lost():
    data = replace(STEPS, shards=(323,), passes=1, speeds=(0.5,))
    world = World(1, replace(CALM, rounds=ROUNDS_MAX, committee=3, shared=data))

    def lose_the_only_trainer():
        number, _, _, _ = world.evidence.attempts[-1]
        world._destroy(world.sites[number])

    world.at_round[2] = lambda: world.network.call_at(world.network.now + 1.0, lose_the_only_trainer)
    assert world.samples(world.checked_rounds()) == whole_passes(data)
    assert sum(round_ == 2 for _, round_, _, _ in world.evidence.attempts) == 2


def test_a_site_that_joins_gets_samples_for_the_round_that_needs_it():
    world = World(1, replace(CALM, sites=5, sites_min=4, seconds=40.0, shared=replace(STEPS, shards=(300,), passes=2)))
    start, absent = world.start, [site for site in world.sites if site.id not in world.job.committee]
    world.start = lambda site: start(site) if site not in absent or world.network.now >= 30.0 else None
    assert len(world.checked_rounds()[0].entries) >= 4


@pytest.mark.parametrize("round_", [1, 3])
@pytest.mark.parametrize("after_s", [0.5, 2.2])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_dead_aggregator_loses_no_update_of_another_site(round_, after_s, restarts):
    """One site is slow, so that the others have their updates by 2.2 s, and keep them over a restart."""
    data = replace(STEPS, speeds=(40.0, 40.0, 40.0, 40.0, 20.0), fetch_s=0.0)
    world = World(2, replace(CALM, sites=5, sites_min=4, seconds=60.0, shared=data))
    spared = set()

    def kill():
        aggregator = world.aggregator()
        world._destroy(aggregator)
        spared.update(site.index for site in world.sites if site is not aggregator)
        for site in world.sites:
            if restarts and site.is_up and site.machine.participant.activity == "offered":
                world.crash(site)
                world.start(site)

    world.at_round[round_] = lambda: world.network.call_at(world.network.now + after_s, kill)
    content = world.checked_rounds()[round_ - 1]
    assert {world.index[entry.site] for entry in content.entries} == spared
    assert content.epoch > 1
    attempts = Counter(site for site, number, _, _ in world.evidence.attempts if number == round_)
    assert set(attempts.values()) == {1}


def test_a_site_that_begins_a_timed_round_late_finishes_with_the_others():
    world = World(1, replace(CALM, sites=5, seconds=60.0, shared=TIMED))
    start, joiner = world.start, next(site for site in world.sites if site.id not in world.job.committee)
    world.start = lambda site: start(site) if site is not joiner else None
    world.at_round[3] = lambda: world.network.call_at(world.network.now + 3.0, start, joiner)
    content = world.checked_rounds()[2]
    seconds = {entry.site: entry.work.seconds for entry in content.entries}
    assert seconds[joiner.id] < 7 < median(seconds.values())
    assert content.took_ms < 13_000


def test_a_site_that_is_always_too_late_holds_no_epoch_back():
    data = replace(STEPS, shards=(200,) * 4, speeds=(40.0, 40.0, 40.0, 0.1))
    world = World(1, replace(CALM, rounds=12, shared=data))
    epochs = Counter(epoch for epoch, _, _ in world.samples(world.checked_rounds()))
    assert [epochs[0], epochs[1], epochs[2]] == [800] * 3


def test_late_updates_count_with_their_own_samples():
    data = replace(STEPS, speeds=(40.0, 40.0, 40.0, 5.0), passes=1)
    scenario = replace(CALM, rounds=ROUNDS_MAX, staleness_max=8, shared=data)
    report = simulate(1, scenario)
    assert report.violations == []
    assert any(entry.round for _, content in chain(report.evidence)[0].values() for entry in content.entries)


LAST_BATCH = replace(STEPS, shards=(323,), passes=1, speeds=(0.5,))
"""One site gets all that is left for round 2, and the others have nothing to do."""


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_the_last_samples_go_to_another_site_if_theirs_stays_alive_but_stops_taking_part(seed):
    world = World(seed, replace(CALM, rounds=ROUNDS_MAX, shared=LAST_BATCH))
    train = world._effects.train

    def drain(site, effect):
        if effect.round == 2 and not any(other.is_idle for other in world.sites):
            site.is_idle = True
            world.later(site, world.network.now + 1.0, events.AttemptEnded(2, "interrupted"))
        else:
            train(site, effect)

    world._effects.train = drain
    assert world.samples(world.checked_rounds()) == whole_passes(LAST_BATCH)


def test_a_shard_that_no_site_can_read_fails_a_job_with_epochs_and_is_not_skipped():
    world = World(1, replace(CALM, rounds=ROUNDS_MAX, shared=replace(STEPS, shards=(200,) * 6, passes=1)))
    train = world._effects.train

    def read(site, effect):
        if any(span.shard == 3 for span in effect.spans):
            world.later(site, world.network.now + 0.1, events.AttemptEnded(effect.round, "damaged", "damaged"))
        else:
            train(site, effect)

    world._effects.train = read
    last = world.run().evidence.chosen[-1].value
    assert (last.state, "gave up (damaged)" in last.reason) == ("failed", True)
    assert last.totals.samples <= 5 * 200


@pytest.mark.parametrize(("sites_min", "lost"), [(1, {3}), (2, {0, 1, 2, 3, 4, 5}), (4, {3})])
def test_a_job_outlasts_the_holders_of_its_shards(sites_min, lost):
    data, back_at = replace(STEPS, shards=(200,) * 6, passes=1), 1500.0
    world = World(1, replace(CALM, rounds=ROUNDS_MAX, sites_min=sites_min, seconds=back_at, shared=data))
    train = world._effects.train

    def fetch(site, effect):
        if world.network.now < back_at and any(span.shard in lost for span in effect.spans):
            world.later(site, world.network.now + 30.0, events.AttemptEnded(effect.round, "", SHARD_MISSING))
        else:
            train(site, effect)

    world._effects.train = fetch
    assert world.samples(world.checked_rounds()) == whole_passes(data)


def test_the_samples_of_a_site_whose_updates_are_all_refused_go_to_the_others():
    data = replace(STEPS, shards=(200,) * 6, passes=2)
    world = World(1, replace(CALM, rounds=ROUNDS_MAX, shared=data))
    hold, faulty = world._effects.hold, world.sites[1]

    def spoil(site, digest, content):
        if origin := site is faulty and world.evidence.updates.get(digest):
            maker, round_, _, _ = origin
            if maker == faulty.id:
                world._effects._poisoned[round_] = digest
        hold(site, digest, content)

    world._effects.hold = spoil
    rounds = world.checked_rounds()
    assert world.samples(rounds) == whole_passes(data)
    assert faulty.id not in {entry.site for content in rounds for entry in content.entries}
