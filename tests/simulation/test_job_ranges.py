"""Simulated jobs whose means several sites compute in ranges."""

from dataclasses import replace

import job_scenarios
import pytest

from agent.logic.federation.rounds.aggregator import Aggregator
from agent.logic.federation.rounds.sharded_averaging import RangeCoordinator, RangesEnded
from agent.simulation.job_checks import contents
from agent.simulation.job_site import JobScenario
from agent.simulation.job_world import simulate
from agent.wire.mesh_calls import RangeNotSummed, SumRange
from tests.effort import portion

BAD = replace(job_scenarios.BAD, ranges=4)
CALM = replace(job_scenarios.CALM, ranges=3)
LATE = replace(job_scenarios.LATE, ranges=4)
REGIONS = replace(BAD, sites=13, regions=3, gone=0, staleness_max=2, local_rounds_max=3)


@pytest.mark.parametrize("scenario", [BAD, LATE, REGIONS], ids=["bad", "late", "regions"])
def test_every_rule_holds_under_faults(scenario: JobScenario) -> None:
    for seed in range(1, 1 + portion(8, 8)):
        report = simulate(seed, scenario)
        assert report.violations == [], f"seed {seed}"
        assert report.rounds == scenario.rounds


def test_a_calm_job_makes_the_same_rounds_as_one_aggregator_and_leaves_nothing_behind() -> None:
    regional = replace(CALM, sites=12, regions=2)
    for seed in range(1, 1 + portion(4, 4)):
        for scenario in (CALM, replace(CALM, staleness_max=2, outer="momentum"), regional):
            report = simulate(seed, scenario)
            assert report.violations == []
            assert report.evidence.leftovers == []
            counted = contents(report.evidence).values()
            assert all(len(content.entries) >= 2 for content in counted)


def first_violations(saying: str, first: int = 1) -> list[str]:
    return job_scenarios.first_violations(BAD, saying, range(1, 1001), first)


def test_a_range_that_is_made_of_another_list_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """Mutant: a helper that is asked for the same range of the same round again returns its former result."""
    monkeypatch.setattr(SumRange, "__eq__", lambda own, other: (own.round, own.part) == (other.round, other.part))
    assert first_violations("ranges of several means were joined")


def test_a_list_that_changes_while_it_is_summed_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """Mutant: only some ranges are made again without an update that is missing."""
    original = RangeCoordinator._answered

    def answered(self: RangeCoordinator, one, site, reply, now):
        if isinstance(reply, RangeNotSummed) and len(one.counted) > 1:
            bad = {*reply.missing, *reply.spoiled}
            one.counted = (
                tuple(each for each in one.counted if each.offer.parts[one.part] not in bad) or one.counted[:1]
            )
            self._put_off(one, now)
            return
        original(self, one, site, reply, now)

    monkeypatch.setattr(RangeCoordinator, "_answered", answered)
    assert first_violations("of several means", first=2)


def test_a_round_that_says_it_counted_what_no_range_had_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Aggregator._ranges_ended

    def shared(self: Aggregator, ended: RangesEnded, now: float) -> None:
        if ended.ranges and len(self._counted) > 1:
            self._counted = self._counted[1:]
        original(self, ended, now)

    monkeypatch.setattr(Aggregator, "_ranges_ended", shared)
    assert first_violations("are not the mean of what it counts")
