"""Simulated jobs with ``result_bits`` fetch only small results; they would also end well by fetching everything."""

from collections import Counter
from dataclasses import replace

import pytest
from job_exchange_world import FULL, SMALL, ExchangeWorld, SteadyEffects

from agent.logic.federation.rounds.small_results import RESULTS_KEPT, SmallResults
from agent.logic.federation.state import events
from agent.simulation.job_site_effects import RESULT
from agent.wire.catalog_documents import Repeat

UNDISTURBED = {
    "ranges": SMALL,
    "one range": replace(SMALL, ranges=1, outer="none"),
    "more ranges than sites": replace(SMALL, ranges=16, rounds=3),
    "groups": replace(SMALL, sites=36, ranges=1, rounds=2),
    "standbys": replace(SMALL, committee=1),
    "slow messages and disks": replace(SMALL, committee=5, delay_mean_s=0.1, commit_mean_s=0.1),
    "late updates": replace(SMALL, staleness_max=2),
    "cycles": replace(SMALL, repeat=Repeat(0, 0.0, 3), rounds=2),
}
SNAPSHOT = [("parameters", 8), ("state", 8)]


def full_ones(names):
    """What a site has fetched besides results and the first parameters."""
    return sorted(name for name in names if name[0] != "result" and name[1])


def counted_in(site, rounds):
    return [content.round for content in rounds if site.id in {entry.site for entry in content.entries}]


@pytest.mark.parametrize("name", UNDISTURBED)
def test_no_site_fetches_a_rounds_parameters_and_each_range_comes_once_from_its_owner(name):
    world = ExchangeWorld(1, UNDISTURBED[name])
    rounds = world.checked_rounds()
    assert not world.full_fetches()
    expected = [
        (world.index[part.site], site.index, part.digest)
        for content in rounds
        for part in content.result.ranges
        for site in world.sites
        if site.id != part.site
    ]
    assert sorted((sent.source, sent.target, sent.digest) for sent in world.transfers(RESULT)) == sorted(expected)
    assert world.evidence.leftovers == []


def test_the_count_of_full_fetches_notices_sites_that_compute_nothing(monkeypatch):
    monkeypatch.setattr(SmallResults, "takes_over", lambda *_: False)
    monkeypatch.setattr(SmallResults, "proposed", lambda *_: None)
    world = ExchangeWorld(1, SMALL)
    world.checked_rounds()
    assert len(world.full_fetches()) == SMALL.sites - 1


def test_a_member_that_cannot_compute_fetches_in_full_and_no_other_site_does():
    world = ExchangeWorld(1, SMALL)
    member = world.sites[world.index[world.job.committee[-1]]]
    member.is_idle = True
    world.checked_rounds()
    assert set(world.full_fetches()) == {member.index}
    assert member.index not in {transfer.target for transfer in world.transfers(RESULT)}


def test_only_results_travel_between_regions_until_the_sites_evaluate():
    world = ExchangeWorld(1, replace(SMALL, sites=9, regions=2))
    rounds = world.checked_rounds()
    made = {blob for content in rounds for blob in content.result.after} - {rounds[-1].parameters}
    between = [sent for sent in world.evidence.transfers if world.region(sent.source) != world.region(sent.target)]
    assert made.isdisjoint(transfer.digest for transfer in between)
    assert world.evidence.leftovers == []


@pytest.mark.parametrize("is_member", [False, True])
@pytest.mark.parametrize(("away", "expected"), [(3, []), (19, [("parameters", 16), ("state", 16)])])
def test_a_site_that_returns_fetches_only_results_while_the_committee_keeps_them(away, expected, is_member):
    world = ExchangeWorld(1, replace(SMALL, rounds=away + 5))
    site = world.sites[world.index[world.job.committee[-1]]] if is_member else world.outsider()
    world.at_round = {3: lambda: world.leave(site), 3 + away: lambda: world.come_back(site)}
    rounds = world.checked_rounds()
    assert full_ones(world.names_of_fetched(site, rounds)) == expected
    assert counted_in(site, rounds)[-2:] == [away + 4, away + 5]


class SlowSnapshots(SteadyEffects):
    """The snapshot of round 8 takes about five rounds to fetch from another region, and its state longest."""

    def _takes_s(self, site, digest):
        values = [choice.value for choice in self._fleet.evidence.chosen if choice.value.round == 8]
        is_far = all(digest not in other.blobs for other in self._fleet.latecomers)
        if values and is_far and digest in (values[0].parameters, values[0].carried):
            return 20.0 if digest == values[0].parameters else 40.0
        return super()._takes_s(site, digest)


def join_late(world, sites):
    world.latecomers, world.absent = sites, {site.index for site in sites}
    world.at_round[12] = lambda: [world.come_back(site) for site in sites]
    return world.checked_rounds()


@pytest.mark.parametrize(("effects", "first_counted"), [(SteadyEffects, (12, 13)), (SlowSnapshots, (15, 16, 17))])
def test_a_site_that_joins_fetches_one_snapshot_and_the_results_after_it(effects, first_counted):
    world = ExchangeWorld(1, replace(SMALL, rounds=19), effects)
    site = world.outsider()
    rounds = join_late(world, [site])
    fetched = world.names_of_fetched(site, rounds)
    results = [("result", later.round) for later in rounds[8:] for part in later.result.ranges if part.site != site.id]
    assert sorted(fetched) == sorted(SNAPSHOT + results)
    assert counted_in(site, rounds)[0] in first_counted


def test_the_delegate_of_a_region_that_joins_fetches_a_slow_snapshot_only_once():
    world = ExchangeWorld(2, replace(SMALL, sites=9, regions=2, ranges=1, rounds=19), SlowSnapshots)
    region = min(world.job.regions, key=lambda region: len(set(region.committee) & set(world.job.committee)))
    sites = [world.sites[world.index[member]] for member in region.committee]
    rounds = join_late(world, sites)
    assert region.name in {entry.region for entry in rounds[-1].entries}
    made = {blob for content in rounds[:-1] for blob in content.result.after}
    inside = {site.index for site in sites}
    fetched = [sent for sent in world.transfers(*FULL) if sent.target in inside and sent.source not in inside]
    times = Counter((sent.target, sent.digest) for sent in fetched if sent.digest in made)
    assert {digest for _, digest in times} == set(rounds[7].result.after)
    assert set(times.values()) == {1}


def test_a_site_fetches_in_full_if_no_site_gives_it_the_results():
    class Withheld(SteadyEffects):
        def fetch(self, site, digest, sources):
            is_withheld = site is deprived and self._fleet.evidence.blobs[digest].startswith(RESULT)
            super().fetch(site, digest, () if is_withheld else sources)

    world = ExchangeWorld(1, replace(SMALL, rounds=12, ranges=1), Withheld)
    deprived = world.outsider()
    rounds = world.checked_rounds()
    assert set(world.full_fetches()) == {deprived.index}
    assert len(counted_in(deprived, rounds)) > 2


def test_a_site_whose_arithmetic_differs_warns_and_trains_from_the_committed_parameters():
    index = ExchangeWorld(1, SMALL).outsider().index
    world = ExchangeWorld(1, replace(SMALL, miscalculating=(index,)))
    rounds = world.checked_rounds()
    assert [train.base for site, train in world.attempts if site == index] == [content.base for content in rounds]
    assert set(world.full_fetches()) == {index}
    warned = {site.index for site in world.sites if "other parameters" in site.machine.participant.trouble}
    assert warned == {index}
    assert world.evidence.leftovers == [], "its own parameters are removed"


def test_disks_do_not_fill_over_fifty_rounds():
    most = Counter()

    class Measuring(SteadyEffects):
        def work(self, site, effect):
            super().work(site, effect)
            if isinstance(effect, events.ApplyResult):
                is_member = site.id in effect.job.committee
                for kind in (RESULT, *FULL):
                    held = sum(self._fleet.evidence.blobs[digest].startswith(kind) for digest in site.blobs)
                    most[is_member, kind] = max(most[is_member, kind], held)

    ExchangeWorld(1, replace(SMALL, sites=4, rounds=50), Measuring).checked_rounds()
    parameters, state = FULL
    assert most[True, RESULT] == (RESULTS_KEPT + 1) * SMALL.ranges
    assert most[False, RESULT] == 3 * SMALL.ranges
    assert (most[False, state], most[True, state]) == (2, 4), "two rounds, and at a member two snapshots"
    assert most[False, parameters] <= 3, "also those of the best round"
    assert most[True, parameters] <= 5
