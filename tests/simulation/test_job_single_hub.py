"""A standing job on a hub and shops behind NAT, while sites are restored, lost, switched off and added."""

from copy import deepcopy
from dataclasses import replace
from random import Random

import job_scenarios
import pytest

from agent.foundation.ids import BOOT_EPOCH_JUMP
from agent.logic.federation import committee_succession, committee_upkeep
from agent.logic.federation.state.events import RecoverRegister
from agent.logic.federation.state.sum_memory import FORGOTTEN_SUMS
from agent.simulation.job_checks import secrecy
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site_effects import SimulatedContext
from agent.simulation.job_world import JobWorld
from agent.wire.catalog_documents import Repeat
from tests.effort import PROVES

SEEDS = range(40 if PROVES else 2)
REST_S = 180
STANDING = replace(
    job_scenarios.CALM,
    committee=1,
    rounds=2,
    sites_min=1,
    idle_sites=0.0,
    outer="momentum",
    repeat=Repeat(0, REST_S / 3600, 4),
    seconds=0.0,
    patience_s=3000.0,
)


class Shops(JobWorld):
    """The hub and the shops run. ``spare`` is a second hub that has not joined yet."""

    def __init__(self, seed=0, shops=2, **changes):
        super().__init__(Random(seed), replace(STANDING, sites=shops + 2, **changes), JobsUnderTest())
        self.first = self.sites[self.index[self.job.committee[0]]]
        self.spare, *self.shops = (site for site in self.sites if site is not self.first)
        for shop in self.shops:
            shop.is_hidden = self.scenario.committee == 1
        self.switch_on(self.first, *self.shops)

    @property
    def value(self):
        return max((choice.value for choice in self.evidence.chosen), key=lambda value: value.progress)

    def switch_on(self, *sites):
        for site in sites:
            self.start(site)

    def switch_off(self, *sites):
        for site in sites:
            self.crash(site)

    def wait(self, seconds):
        self.network.run_until(self.network.now + seconds)

    def until(self, is_done, seconds=600):
        for _ in range(10 * seconds):
            if self.evidence.chosen and is_done():
                return
            self.wait(0.1)
        pytest.fail(f"{self.value}: {[site.machine.committee_change.trouble for site in self.sites if site.machine]}")

    def rest_after(self, cycle):
        self.until(lambda: self.value.completed_cycle >= cycle)
        self.wait(15)

    def backup(self, site):
        return site, deepcopy(site.disk)

    def restore(self, backup):
        site, disk = backup
        self.crash(site)
        site.disk, site.blobs, site.secrets, site.barred_because = deepcopy(disk), set(), set(), "it was restored"
        site.boot_epoch += BOOT_EPOCH_JUMP
        self.evidence.believed[:] = [belief for belief in self.evidence.believed if belief[0] != site.index]
        self.start(site)

    def lose(self, site):
        self._destroy(site)
        self._revoke(site.id)

    def finish(self, *, may_lose_rounds=False):
        self.spare.is_gone |= not self.spare.boot_epoch
        self.scenario = replace(self.scenario, seconds=self.network.now)
        self._calm()
        self.until(lambda: self.value.state == "finished", 3000)
        self.until(lambda: self._show_ended_job() or self._is_complete())
        self._judge_end()
        found = self._report().violations
        assert [text for text in found if not (may_lose_rounds and "went back from round" in text)] == []
        values = [choice.value for choice in self.evidence.chosen]
        versions = {version for value in values for version in value.cycle.versions}
        assert len(versions) == len({version.cycle for version in versions}), "a version was published twice"
        rounds = {(value.round, value.contributions) for value in values}
        assert may_lose_rounds or len(rounds) == len(dict(rounds)), "a round was made twice"

    @property
    def _rounds_expected(self):
        return self.value.round


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("shops", [1, 4])
def test_a_hub_that_is_restored_twice_from_an_old_backup_loses_no_round(seed, shops):
    fleet = Shops(seed, shops)
    fleet.rest_after(1)
    backup = fleet.backup(fleet.first)
    for cycle in (2, 3):
        fleet.rest_after(cycle)
        fleet.switch_off(*fleet.shops)
        fleet.restore(backup)
        fleet.wait(100)
        fleet.switch_on(*fleet.shops)
    fleet.until(lambda: fleet.value.recoveries == 2)
    fleet.wait(5)
    fleet.switch_off(fleet.first)
    fleet.finish()
    assert fleet.value.recoveries == 2, "an ordinary restart needs no recovery"


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("is_restored", [True, False])
def test_the_hub_is_lost_at_any_moment_of_a_cycle_on_a_bad_network(seed, is_restored):
    fleet = Shops(seed, 3, loss=0.05, duplicate=0.05, fetch_failure=0.2, outer="none")
    fleet.first.is_idle = fleet.spare.is_idle = seed % 2 == 1  # then a shop aggregates
    fleet.rest_after(1)
    backup = fleet.backup(fleet.first)
    fleet.until(lambda: fleet.value.cycle.number == 2)
    fleet.wait(fleet.rng.uniform(0, 15))
    if is_restored:
        fleet.restore(backup)
    else:
        fleet.lose(fleet.first)
        fleet.wait(fleet.rng.uniform(0, 20))
        fleet.switch_on(fleet.spare)
    fleet.finish(may_lose_rounds=True)
    assert fleet.value.recoveries == 1
    assert fleet.value.roster.members == ((fleet.first if is_restored else fleet.spare).id,)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_restored_hub_opens_no_second_secure_sum(seed, monkeypatch):
    # As ``SiteJobContext`` does. Other simulations leave this out, to test the protections behind it.
    monkeypatch.setattr(SimulatedContext, "refusal", lambda self, job: FORGOTTEN_SUMS * self.may_have_forgotten(job))
    fleet = Shops(seed, 5, secure_sum=True, sites_min=3)
    fleet.rest_after(1)
    backup = fleet.backup(fleet.first)
    fleet.until(lambda: fleet.value.cycle.number == 2)
    fleet.wait(fleet.rng.uniform(0, 15))
    fleet.restore(backup)
    fleet.until(lambda: fleet.value.completed_cycle >= 3 or "subtracted" in fleet.value.reason, 2000)
    assert not list(secrecy(fleet.evidence))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_shop_succeeds_a_revoked_hub_even_if_it_aggregates_and_hands_over_to_a_new_hub(seed):
    fleet = Shops(seed)
    fleet.first.is_idle = fleet.spare.is_idle = fleet.shops[seed % 2].is_idle = True
    fleet.rest_after(1)
    fleet.lose(fleet.first)
    fleet.rest_after(2)
    fleet.switch_on(fleet.spare)
    fleet.finish()
    assert fleet.value.roster.members == (fleet.spare.id,)


def test_a_successor_tells_an_older_release_its_roster_in_the_two_ways_that_it_needs(monkeypatch):
    seats = SimulatedContext.seats
    monkeypatch.setattr(
        SimulatedContext, "seats", lambda self: [replace(seat, is_outdated=seat.is_hidden) for seat in seats(self)]
    )
    fleet = Shops(shops=1)
    fleet.rest_after(1)
    fleet.lose(fleet.first)
    fleet.switch_on(fleet.spare)
    fleet.rest_after(2)
    (shop,) = fleet.shops
    assert shop.machine.register.accepted().roster.members == shop.machine.committee == (fleet.spare.id,)
    fleet.finish()


def test_a_job_goes_on_while_all_shops_are_switched_off():
    fleet = Shops()
    fleet.rest_after(1)
    fleet.switch_off(*fleet.shops)
    fleet.rest_after(3)
    fleet.finish()


def test_a_hub_that_is_only_offline_has_no_successor():
    fleet = Shops()
    fleet.rest_after(1)
    fleet.switch_off(fleet.first)
    fleet.switch_on(fleet.spare)
    fleet.wait(300)
    fleet.finish()
    assert not fleet.value.recoveries


@pytest.mark.parametrize("seed", SEEDS)
def test_two_candidates_that_do_not_see_each_other_make_one_successor(seed):
    fleet = Shops(seed, 3)
    fleet.rest_after(1)
    left, right, _ = fleet.shops
    left.is_hidden = right.is_hidden = False
    fleet.network.cut([left.index], [right.index])
    fleet.network.cut([right.index], [left.index])
    fleet.lose(fleet.first)
    fleet.wait(200)
    recovered = {choice.value.roster.members for choice in fleet.evidence.chosen if choice.value.recoveries}
    assert len(recovered) == 1
    fleet.finish()


@pytest.mark.parametrize("ending", ["return", "day", "operator"])
def test_a_restored_hub_waits_for_a_shop_that_may_know_more(ending, monkeypatch):
    monkeypatch.setattr(committee_succession, "ABSENT_S", 400)
    fleet = Shops(outer="none")
    early, late = fleet.shops
    fleet.rest_after(1)
    backup = fleet.backup(fleet.first)
    fleet.switch_off(early)
    if ending == "return":
        fleet.rest_after(2)
    fleet.switch_off(late)
    fleet.restore(backup)
    fleet.switch_on(early)
    fleet.wait(200)
    assert "may know later rounds" in fleet.first.machine.committee_change.trouble
    if ending == "return":
        fleet.switch_on(late)
    elif ending == "operator":
        fleet.feed(fleet.first, RecoverRegister((), (fleet.first.id,)))
    fleet.until(lambda: fleet.value.recoveries, 300 if ending == "day" else 40)
    fleet.finish()


def test_only_the_operator_begins_a_job_anew_whose_parameters_are_lost():
    fleet = Shops(shops=0, outer="none")
    fleet.rest_after(1)
    fleet.restore(fleet.backup(fleet.first))
    fleet.wait(300)
    assert not fleet.value.recoveries
    fleet.feed(fleet.first, RecoverRegister((), (fleet.first.id,)))
    fleet.finish(may_lose_rounds=True)


@pytest.mark.parametrize("seed", SEEDS)
def test_the_committee_grows_with_a_second_hub_and_a_hub_from_before_that_votes_again(seed):
    fleet = Shops(seed, loss=0.03)
    fleet.rest_after(1)
    backup = fleet.backup(fleet.first)
    fleet.switch_on(fleet.spare)
    fleet.until(lambda: len(fleet.roster.members) == 3 and not fleet.roster.others)
    fleet.restore(backup)
    fleet.until(lambda: not fleet.first.machine.register.barred_because)
    fleet.wait(5)
    fleet._destroy(fleet.spare)
    fleet.finish()
    assert not fleet.value.recoveries


@pytest.mark.parametrize("seed", SEEDS)
def test_the_hub_is_restored_while_its_committee_grows(seed):
    fleet = Shops(seed, delay_mean_s=0.1)
    fleet.rest_after(1)
    backup = fleet.backup(fleet.first)
    fleet.switch_on(fleet.spare)
    fleet.until(lambda: fleet.roster.generation)
    fleet.wait(fleet.rng.uniform(0, 1))
    fleet.restore(backup)
    fleet.finish()


@pytest.mark.parametrize("is_hub_lost", [True, False])
def test_a_member_that_stays_away_loses_its_seat(is_hub_lost, monkeypatch):
    monkeypatch.setattr(committee_upkeep, "LOST_S", 200)
    fleet = Shops()
    fleet.switch_on(fleet.spare)
    fleet.until(lambda: len(fleet.roster.members) == 3)
    away = fleet.first if is_hub_lost else next(shop for shop in fleet.shops if shop.id in fleet.roster.members)
    fleet.wait(5)
    fleet.switch_off(away)
    fleet.wait(190)
    assert away.id in fleet.roster.members
    fleet.until(lambda: away.id not in fleet.roster.members)
    assert len(fleet.roster.members) == (1 if is_hub_lost else 3)
    fleet.finish()


def test_a_metered_site_aggregates_only_while_no_other_can():
    fleet = Shops()
    fleet.first.is_metered = True
    fleet.rest_after(1)
    assert fleet.first.id not in {choice.value.aggregator for choice in fleet.evidence.chosen}
    fleet.switch_off(*fleet.shops)
    fleet.rest_after(2)
    fleet.switch_on(*fleet.shops)
    fleet.until(lambda: fleet.value.aggregator != fleet.first.id, 150)
    fleet.finish()


@pytest.mark.parametrize("seed", SEEDS)
def test_the_new_hub_votes_alone_once_the_old_one_is_retired(seed):
    fleet = Shops(seed)
    fleet.switch_on(fleet.spare)
    fleet.until(lambda: len(fleet.roster.members) == 3 and not fleet.roster.others)
    fleet.wait(5)
    fleet.lose(fleet.first)
    fleet.until(lambda: fleet.first.id not in fleet.roster.members)
    assert fleet.roster.members == (fleet.spare.id,)
    fleet.finish()


def finished_with_a_restored_shop(seed):
    """The shop knows the end and never votes again, because it does not rejoin a job that is over."""
    fleet = Shops(seed, 1, repeat=None)
    (shop,) = fleet.shops
    backup = fleet.backup(fleet.first)
    fleet.until(lambda: shop.machine.is_over)
    fleet.wait(5)
    fleet.restore(fleet.backup(shop))
    return fleet, backup


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("is_restored", [True, False])
@pytest.mark.parametrize("is_ordered", [True, False])
def test_a_recovered_hub_learns_the_end_from_a_shop_that_cannot_vote(seed, is_restored, is_ordered):
    fleet, backup = finished_with_a_restored_shop(seed)
    end = fleet.value
    hub = fleet.first if is_restored else fleet.spare
    if is_restored:
        fleet.restore(backup)
    else:
        fleet.lose(fleet.first)
        fleet.switch_on(hub)
    if is_ordered:
        fleet.until(lambda: hub.machine.succession.is_needed and fleet.shops[0].id in hub.machine._context.alive())
        fleet.feed(hub, RecoverRegister((), (hub.id,)))
    fleet.until(lambda: hub.machine.is_over, 60)
    assert hub.machine.value == end == fleet.value


def test_a_new_shop_learns_the_end_from_a_shop_that_cannot_vote():
    fleet, _ = finished_with_a_restored_shop(0)
    fleet.switch_off(fleet.first)
    fleet.switch_on(fleet.spare)
    fleet.until(lambda: fleet.spare.machine.is_over)
    assert fleet.spare.machine.value == fleet.value
