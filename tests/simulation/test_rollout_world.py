"""Rollouts at twenty simulated sites: a good version reaches all in order, a bad one is removed everywhere.

Each rule is kept sharp by a mutant of the machine that must break it.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from agent.foundation.ids import SiteId
from agent.logic.catalog.rollout import LocalVersion, RolloutPeer, SiteRollout
from agent.simulation.rollout_world import RolloutScenario, RolloutWorld, Version, calm
from agent.wire.catalog_documents import Rollout
from agent.wire.membership_records import FailedCheck, Stage
from tests.effort import portion

SEEDS = 12
VERSIONS: tuple[Version, ...] = ("good", "refused", "failing", "slow", "odd")


@pytest.mark.parametrize("version", VERSIONS)
def test_every_rule_holds_through_crashes_cuts_and_loss(version: Version) -> None:
    for seed in range(portion(SEEDS, 12)):
        world = RolloutWorld(seed, RolloutScenario(version)).run()
        assert world.broken == [], f"python -m agent.simulation rollout --version {version} --seed {seed}"


def test_in_calm_a_good_version_takes_the_waves_one_after_the_other() -> None:
    world = RolloutWorld(1, calm("good")).run()
    assert [len(wave) for wave in world.waves] == [1, 7, 12]
    begun = [sorted(world.began_at[site] for site in wave) for wave in world.waves]
    assert begun[1][0] - begun[0][0] > 10.0
    assert begun[2][0] - begun[1][-1] > 10.0


@pytest.mark.parametrize("version", ["refused", "failing", "slow"])
def test_in_calm_a_bad_version_meets_the_first_wave_only_and_is_gone_within_seconds(version: Version) -> None:
    for seed in range(portion(5)):
        world = RolloutWorld(seed, calm(version)).run()
        assert world.exposed <= set(world.waves[0])
        assert world.failed_at is not None
        assert world.back_at - world.failed_at < 3.0


def test_a_site_that_fails_in_the_second_wave_takes_all_back() -> None:
    world = RolloutWorld(1, calm("odd")).run()
    stages = world.stages()
    assert world.odd is not None
    assert stages.pop(world.odd) is Stage.FAILED
    assert set(stages.values()) == {Stage.STOPPED}
    assert world.exposed <= {*world.waves[0], *world.waves[1]}


ACCURATE = replace(RolloutScenario().terms, accuracy_min=0.9, holdout="rows")


@pytest.mark.parametrize(
    "scarcity",
    [
        {"terms": ACCURATE},
        {"terms": ACCURATE, "with_holdout": (15,)},
        {"with_requests": ()},
        {"with_requests": (4, 12, 17)},
        {"terms": ACCURATE, "with_holdout": (15, 16), "with_requests": (12,)},
    ],
)
def test_a_version_passes_only_if_some_site_can_measure_each_condition(scarcity):
    for seed in range(portion(SEEDS, 12)):
        assert RolloutWorld(seed, RolloutScenario(**scarcity)).run().broken == [], seed


class Credulous(SiteRollout):
    """Takes the absence of a failure for success."""

    def step(self, terms, peers, here, now):
        return super().step(replace(terms, waived=self.id), peers, here, now)


@pytest.mark.parametrize(
    ("scarcity", "rule"), [({"terms": ACCURATE}, "measured the accuracy"), ({"with_requests": ()}, "had a request")]
)
def test_a_site_that_needs_no_measurement_breaks_a_rule(scarcity, rule):
    assert rule in RolloutWorld(1, replace(calm("good"), sites=4, **scarcity), Credulous).run().broken[0]


class Deaf(SiteRollout):
    """Does not go back for others."""

    def step(self, terms: Rollout, peers: Mapping[SiteId, RolloutPeer], here: LocalVersion, now: float) -> bool:
        bad = (Stage.FAILED, Stage.STOPPED)
        heard = {site: peer for site, peer in peers.items() if peer.stage not in bad}
        return super().step(terms, heard, here, now)


class Hasty(SiteRollout):
    """Begins whatever the others tell."""

    def _why_not_yet(self, *_: object) -> str:
        return ""


class Blind(SiteRollout):
    """Judges no gate."""

    def _gate(self, *_: object) -> tuple[FailedCheck, str]:
        return FailedCheck.NONE, ""


class Forgetful(SiteRollout):
    """Knows nothing of its outcome after a restart."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments[:3])


@pytest.mark.parametrize(
    ("mutant", "version", "told"),
    [
        (Deaf, "odd", "is still served"),
        (Hasty, "good", "nobody of the wave before had passed"),
        (Hasty, "failing", "began a version that is failing"),
        (Blind, "failing", "is still served"),
        (Forgetful, "failing", "had gone back and is TRYING"),
    ],
)
def test_a_mutant_breaks_its_rule(mutant: type[SiteRollout], version: Version, told: str) -> None:
    runs = (RolloutWorld(seed, RolloutScenario(version), mutant).run() for seed in range(SEEDS))
    assert any(told in rule for world in runs for rule in world.broken)


# --- slow sites ----------------------------------------------------------------------------------
def with_slow(scenario: RolloutScenario, *places: int, until_s: float = math.inf) -> RolloutScenario:
    terms = replace(scenario.terms, patience_s=20.0)
    return replace(scenario, terms=terms, slow=places, slow_until_s=until_s, patience_s=250.0)


@pytest.mark.parametrize("places", [(0,), (3,), (19,), (0, 2, 3, 12, 13)])
def test_slow_sites_hold_up_nobody_for_ever(places: tuple[int, ...]) -> None:
    assert RolloutWorld(0, with_slow(calm("good"), *places)).run().broken == []
    for seed in range(portion(2, 12)):
        assert RolloutWorld(seed, with_slow(RolloutScenario(), *places)).run().broken == [], seed


def test_without_patience_one_slow_site_holds_up_all_later_waves() -> None:
    scenario = with_slow(calm("good"), 3)
    world = RolloutWorld(0, replace(scenario, terms=replace(scenario.terms, patience_s=0.0))).run()
    assert world.began_at.keys().isdisjoint(world.waves[2])


def test_a_slow_site_catches_up_after_the_others_have_ended() -> None:
    world = RolloutWorld(0, with_slow(calm("good"), 3, until_s=100.0)).run()
    assert max(world.began_at.values()) < 100.0
    assert set(world.stages().values()) == {Stage.ENDED}


@pytest.mark.parametrize("version", ["refused", "failing", "slow"])
def test_a_bad_version_fails_at_the_site_that_stands_in_for_a_slow_first_wave(version: Version) -> None:
    world = RolloutWorld(0, with_slow(calm(version), 0)).run()
    assert world.broken == []
    assert world.began_at.keys() == {world.waves[0][0], world.waves[1][0]}


class Impatient(SiteRollout):
    """Waits for nobody once the deadline is over."""

    def _why_unfinished(self, terms: Rollout, planned: Any, number: int, now: float) -> str:
        why = super()._why_unfinished(terms, planned, number, now)
        return why if now < 60.0 else ""


def test_a_wave_of_which_most_are_slow_is_not_enough_evidence() -> None:
    scenario = with_slow(calm("good"), 1, 2, 3, 4, until_s=100.0)
    assert RolloutWorld(0, scenario).run().broken == []
    assert any("half of the wave" in violation for violation in RolloutWorld(0, scenario, Impatient).run().broken)
