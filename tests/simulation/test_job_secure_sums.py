"""Simulated jobs with secure sums, under faults and lying aggregators; each mutant must break a rule."""

import re
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import replace
from random import Random

import job_scenarios
import pytest

from agent.features.privacy.logic.rounds.participant_count import ParticipantCount
from agent.features.privacy.logic.rounds.sum_collection import SumCollection
from agent.features.privacy.logic.rounds.sum_contribution import SumContribution
from agent.features.privacy.logic.secure_sums import agreement
from agent.features.privacy.logic.secure_sums.agreement import SumMember
from agent.logic.federation.committee_repair import CommitteeChange
from agent.logic.federation.inclusion_audit import _chain
from agent.logic.federation.rounds.aggregator import EMPTY_SAMPLED_ROUNDS_MAX, Aggregator
from agent.logic.federation.rounds.participant import Participant
from agent.logic.federation.rounds.sampling import RoundSample
from agent.logic.federation.state import events
from agent.logic.federation.state.events import JobEffect
from agent.logic.federation.state.job_register_transitions import Contributions, JobValue
from agent.simulation.job_chaos import scenario_of
from agent.simulation.job_checks import JobRecording, chain, secrecy
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site import JobScenario, JobSite, Lie
from agent.simulation.job_world import JobReport, JobWorld, simulate
from agent.wire.catalog_documents import Repeat
from agent.wire.mesh_calls import Declined
from agent.wire.secure_sum_messages import SumCohort
from tests.effort import portion

CALM = replace(job_scenarios.CALM, secure_sum=True, sites_min=4, rounds=3)
BAD = replace(job_scenarios.BAD, secure_sum=True, sites_min=4)
REGIONS = replace(BAD, sites=12, regions=3, has_loners=False, gone=0, idle_sites=0, poison=0, sites_min=2, rounds=3)
SEVEN = replace(
    CALM, sites=7, sites_min=3, rounds=2, idle_sites=0, late=0, train_mean_s=0.05, seconds=1.0, patience_s=100.0
)
"""All seven sites are in each cohort, whose threshold is five."""


def last_value(evidence: JobRecording) -> JobValue:
    return max(evidence.chosen, key=lambda choice: choice.ballot).value


def rounds_of(report: JobReport) -> list[Contributions]:
    return [content for _, (_, content) in sorted(chain(report.evidence)[0].items())]


# --- faults --------------------------------------------------------------------------------------
SCENARIOS = {
    "bad": BAD,
    "lossy, slow disks": replace(BAD, loss=0.1, duplicate=0.1, commit_mean_s=0.2),
    "ranges": replace(BAD, ranges=3, outer="momentum"),
    "regions": REGIONS,
    "regions that go on alone": replace(REGIONS, staleness_max=2, local_rounds_max=2, ranges=2),
    "sampled": replace(BAD, sites=12, sites_per_round=5, correction="scaffold"),
    "patience": replace(BAD, patience=1, rounds=6),
    "committee replaced": replace(BAD, sites=10, gone=0, turnover=2),
    "committee lost": replace(BAD, sites=10, gone=0, recover=True),
    "only evaluates": replace(BAD, evaluate_only=True, has_code=True, rounds=1, publish="", poison=0, gone=0),
    "cancelled": replace(BAD, cancel=True),
    "buried": replace(BAD, jobs_kept=0),
    "behind routers": replace(CALM, sites=5, hub="other", seconds=30.0, kills=3, idle_sites=0, late=0),
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_every_rule_holds_under_faults(name: str) -> None:
    for seed in range(1, 1 + portion(10, 10)):
        report = simulate(seed, SCENARIOS[name])
        assert report.violations == [], f"seed {seed}"
        last = last_value(report.evidence)
        assert name == "cancelled" or last.state == "finished" or "subtracted" in last.reason


def secure(one: JobScenario) -> JobScenario:
    """The same faults, with so many sites that every cohort keeps its threshold for good."""
    if one.regions:
        one = replace(one, sites=4 * one.regions + 1, has_loners=False, idle_sites=0, sites_min=1)
        return replace(one, secure_sum=True, poison=0, recover=False)
    lost = one.gone + one.turnover + (one.committee // 2 + 1 if one.recover else 0)
    least = 2 * lost + 3
    return replace(
        one,
        secure_sum=True,
        sites=max(one.sites, least + lost + 2),
        sites_min=least,
        staleness_max=0,
        sites_per_round=one.sites_per_round and least + 1,
        poison=0,
    )


def test_every_rule_holds_under_the_faults_of_each_seed() -> None:
    for seed in range(1, 1 + portion(60, 15)):
        assert simulate(seed, secure(scenario_of(seed))).violations == [], f"seed {seed}"


@pytest.mark.parametrize("ranges", [1, 3])
def test_a_calm_job_has_all_its_sums_and_leaves_nothing_behind(ranges: int) -> None:
    report = simulate(1, replace(CALM, ranges=ranges))
    assert report.violations == []
    assert report.evidence.leftovers == []
    assert all(len(content.entries) >= 4 and content.pooled for content in rounds_of(report))
    assert last_value(report.evidence).final is not None


@pytest.mark.slow
def test_a_sum_holds_at_most_64_sites() -> None:
    report = simulate(1, replace(SEVEN, sites=66, sites_min=64, rounds=1, publish=""))
    assert report.violations == []
    (only,) = rounds_of(report)
    assert len(only.entries) == 64


# --- a fault at each step ------------------------------------------------------------------------
class Stepwise(JobWorld):
    """Calls ``before`` ahead of each effect; a site that it has destroyed does not carry the effect out."""

    def __init__(self, scenario: JobScenario, before: Callable[["Stepwise", JobSite, JobEffect], None]) -> None:
        super().__init__(Random(1), scenario, JobsUnderTest())
        self._before = before

    def _perform(self, site: JobSite, effect: JobEffect) -> None:
        self._before(self, site, effect)
        if site.is_up:
            super()._perform(site, effect)


def step_of(site: JobSite, effect: JobEffect, rounds: int = 0) -> str:
    """Names an effect of the aggregator after so many rounds, once the next cohort is committed."""
    machine = site.machine
    if machine is None or machine.aggregation is None or machine.value is None:
        return ""
    if machine.value.round != rounds or machine.value.sum is None:
        return ""
    what = effect.message if isinstance(effect, events.Ask) else effect
    return f"{'opening' if machine.value.sum.survivors else 'masking'} {type(what).__name__}"


@pytest.mark.parametrize(
    "step",
    [
        "masking MaskRequest",
        "masking FetchBlob",
        "masking AddMasked",
        "masking Keep",
        "masking Prepare",
        "opening SignatureRequest",
        "opening SharesRequest",
        "opening Unmask",
        "opening Keep",
        "opening Accept",
    ],
)
def test_a_successor_finishes_the_sum_and_no_site_trains_again(step: str) -> None:
    lost: list[JobSite] = []

    def kill(world: Stepwise, site: JobSite, effect: JobEffect) -> None:
        if not lost and step_of(site, effect) == step:
            lost.append(site)
            world._destroy(site)

    report = Stepwise(SEVEN, kill).run()
    assert report.violations == []
    first, _ = rounds_of(report)
    counted = {entry.site for entry in first.entries}
    # Once the survivors are named, the dead aggregator's own update is in the sum for good.
    assert (lost[0].id in counted) == step.startswith("opening")
    assert len(counted | {lost[0].id}) == 7
    assert set(Counter(origin[:2] for origin in report.evidence.updates.values()).values()) == {1}


def losing(step: str, sites: int, *, is_revoked: bool = False) -> JobReport:
    """Destroy so many sites outside the committee when the aggregator first takes that step."""

    def kill(world: Stepwise, site: JobSite, effect: JobEffect) -> None:
        if step_of(site, effect) == step and not any(member.is_gone for member in world.sites):
            others = [member for member in world.sites if member.id not in (site.id, *world.job.committee)]
            for other in others[:sites]:
                world._destroy(other)
                if is_revoked:
                    world._revoke(other.id)

    return Stepwise(replace(SEVEN, patience_s=300.0), kill).run()


def test_a_sum_goes_on_without_dropouts_and_names_them() -> None:
    first, _ = rounds_of(losing("masking MaskRequest", 2))
    assert len(first.entries) == 5
    assert ["dropped out of the secure aggregation" in omission.reason for omission in first.left_out] == [True] * 2


def test_a_cohort_that_loses_its_threshold_ends_in_an_empty_round() -> None:
    report = losing("masking MaskRequest", 3)
    assert report.violations == []
    first, second = rounds_of(report)
    assert (first.entries, first.parameters, len(first.left_out)) == ((), first.base, 7)
    assert len(second.entries) == 4


def test_a_sum_with_survivors_is_never_replaced_by_another() -> None:
    waiting = last_value(losing("opening SignatureRequest", 3).evidence)
    assert (waiting.state, waiting.round) == ("running", 0)
    failed = last_value(losing("opening SignatureRequest", 3, is_revoked=True).evidence)
    assert (failed.state, failed.round) == ("failed", 0)
    assert "0 of the 5 shares" in failed.reason


# --- revocations and recoveries ------------------------------------------------------------------
def outsiders(world: JobWorld) -> list[JobSite]:
    return [site for site in world.sites if site.id not in world.job.committee]


def lose(world: JobWorld, sites: list[JobSite]) -> None:
    for site in sites:
        world._destroy(site)
        world._revoke(site.id)


def test_a_site_that_is_revoked_after_its_offer_is_not_in_the_cohort() -> None:
    def revoke(world: Stepwise, site: JobSite, effect: JobEffect) -> None:
        acting = site.machine and site.machine.aggregation
        if acting and isinstance(effect, events.SendReply) and not world.revoked:
            offered = (entry.site for entry in acting.entries.values() if entry.state == "fetched")
            # It runs on, and the views do not show yet that it has gone.
            world.revoked.update([site_id for site_id in offered if site_id not in world.job.committee][:1])

    world = Stepwise(replace(SEVEN, rounds=1), revoke)
    (only,) = rounds_of(world.run())
    assert len(only.entries) == 6
    assert {omission.site for omission in only.left_out} == world.revoked


def test_a_cohort_with_the_key_of_a_revoked_site_does_not_wait_for_ever() -> None:
    def revoke(world: Stepwise, site: JobSite, effect: JobEffect) -> None:
        if step_of(site, effect) == "masking MaskRequest" and not world.revoked:
            lose(world, outsiders(world)[:1])

    failed = last_value(Stepwise(replace(SEVEN, rounds=1), revoke).run().evidence)
    assert failed.state == "failed"
    assert "revoked" in failed.reason


def standing_job_that_loses(sites: int, step: str, rounds: int) -> JobRecording:
    """Revoke so many sites at a step of the sum that follows ``rounds``; a cycle has one round."""

    def revoke(world: Stepwise, site: JobSite, effect: JobEffect) -> None:
        if step_of(site, effect, rounds) == step and not world.revoked:
            lose(world, [outsider for outsider in outsiders(world) if outsider is not site][:sites])

    scenario = replace(SEVEN, rounds=1, repeat=Repeat(0, 0.0, 3), outer="momentum", patience_s=600.0)
    evidence = Stepwise(scenario, revoke).run().evidence
    bases = [cohort.base for cohort in evidence.opened_for]
    assert len(bases) == len(set(bases))
    assert [*secrecy(evidence)] == []
    assert _chain(last_value(evidence), evidence.blobs.get)[1] == []
    return evidence


@pytest.mark.parametrize("rounds", [0, 1])
def test_a_sum_without_survivors_that_cannot_be_completed_fails_only_the_cycle(rounds: int) -> None:
    evidence = standing_job_that_loses(1, "masking MaskRequest", rounds)
    end = last_value(evidence)
    assert (end.state, end.cycle.number, end.cycle.failed) == ("finished", 4, 1)
    failed, following = (chain(evidence)[0][rounds + later][1] for later in (1, 2))
    assert (len(failed.entries), len(failed.left_out), len(following.entries)) == (0, 7, 6)
    assert following.base == failed.base


def test_a_standing_job_never_replaces_a_sum_with_survivors() -> None:
    end = last_value(standing_job_that_loses(3, "opening SignatureRequest", 1))
    assert (end.state, end.round) == ("failed", 1)


def test_a_dropout_that_is_back_stands_in_for_revoked_sites() -> None:
    def replace_sites(world: Stepwise, site: JobSite, effect: JobEffect) -> None:
        step = step_of(site, effect)
        dropout, *others = outsiders(world)
        if step == "masking MaskRequest":
            world.crash(dropout)
        elif step == "opening SignatureRequest" and not world.revoked:
            lose(world, others[:2])
            world.start(dropout)

    report = Stepwise(SEVEN, replace_sites).run()
    assert report.violations == []
    assert [len(content.entries) for content in rounds_of(report)] == [6, 5]


def test_a_sum_fails_if_too_few_signatures_outlive_revocations(monkeypatch: pytest.MonkeyPatch) -> None:
    world, release = Stepwise(replace(SEVEN, patience_s=300.0), lambda *_: None), SumMember.release
    first = outsiders(world)[:3]

    def at_three_sites_first(self: SumMember, *arguments):
        if world.revoked:
            return release(self, *arguments)
        if self._me not in {site.id for site in first}:
            return Declined("not yet")
        world.network.call_at(world.network.now + 5.0, lose, world, first)
        return release(self, *arguments)

    monkeypatch.setattr(SumMember, "release", at_three_sites_first)
    failed = last_value(world.run().evidence)
    assert failed.state == "failed"
    assert "3 of the 5 shares" in failed.reason


def test_a_recovery_finishes_a_sum_that_may_have_been_opened() -> None:
    def lose_the_majority(world: Stepwise, site: JobSite, effect: JobEffect) -> None:
        if step_of(site, effect) == "opening Unmask" and not world.revoked:
            members = [world.sites[world.index[site_id]] for site_id in world.job.committee]
            kept = next(member for member in members if member is not site)
            lost = [member for member in members if member is not kept]
            lose(world, lost)
            world.network.call_at(world.network.now + 3.0, world._recover, {member.index for member in lost})

    report = Stepwise(SEVEN, lose_the_majority).run()
    assert last_value(report.evidence).recoveries == 1
    first, second = rounds_of(report)
    assert (len(first.entries), len(second.entries)) == (7, 5)
    assert first.base != second.base


@pytest.mark.parametrize("step", ["masking AddMasked", "opening Unmask"])
@pytest.mark.parametrize("later_rounds", [0, 1])
@pytest.mark.parametrize("repeat", [None, Repeat(0, 0.0, 1)])
def test_a_recovery_that_goes_back_to_summed_parameters_ends_the_job(
    monkeypatch: pytest.MonkeyPatch, step: str, later_rounds: int, repeat: Repeat | None
) -> None:
    def lose_the_majority(world: Stepwise, site: JobSite, effect: JobEffect) -> None:
        if step_of(site, effect, later_rounds) == step and not world.revoked:
            members = [world.sites[world.index[site_id]] for site_id in world.job.committee]
            kept = next(member for member in members if member is not site)
            lost = [member for member in members if member is not kept]
            lose(world, lost)
            world.network.call_at(world.network.now + 3.0, world._recover, {member.index for member in lost})

    def without_its_files(_: CommitteeChange, known: list[JobValue]) -> JobValue:
        return max((state for state in known if state.sum is None), key=lambda state: state.progress)

    monkeypatch.setattr(CommitteeChange, "_best", without_its_files)
    report = Stepwise(replace(SEVEN, rounds=3, repeat=repeat), lose_the_majority).run()
    assert report.violations == []
    failed = last_value(report.evidence)
    assert (failed.state, failed.round, failed.recoveries) == ("failed", later_rounds, 1)
    assert "a second one could be subtracted" in failed.reason
    bases = [cohort.base for cohort in report.evidence.opened_for]
    assert len(bases) == len(set(bases))


# --- the size of a cohort ------------------------------------------------------------------------
NINE = replace(SEVEN, sites=9, rounds=1, publish="")


def sizes_of_opened_sums(report: JobReport) -> list[int]:
    return [len(subset) for sets in report.evidence.opened_for.values() for subset in sets]


@pytest.mark.parametrize(("cohort", "survivors"), [(3, 3), (5, 5), (6, 4), (7, 5)])
def test_an_aggregator_cannot_open_a_sum_of_fewer_than_the_threshold_of_all_sites(
    monkeypatch: pytest.MonkeyPatch, cohort: int, survivors: int
) -> None:
    open_, add = SumCollection.open, SumCollection._add
    monkeypatch.setattr(
        SumCollection,
        "open",
        lambda self, value, keys, *more, **named: open_(self, value, keys[:cohort], *more, **named),
    )
    monkeypatch.setattr(SumCollection, "_add", lambda self, done, now: add(self, done[:survivors], now))
    report = simulate(1, NINE)
    assert sizes_of_opened_sums(report) == []
    assert last_value(report.evidence).state == "failed"
    assert re.search("needs (at least )?6", last_value(report.evidence).reason)
    monkeypatch.setattr(ParticipantCount, "survivors_min", lambda *_: 0)
    assert survivors in sizes_of_opened_sums(simulate(1, NINE))


SAMPLED = replace(NINE, sites=12, sites_per_round=5)


def test_an_aggregator_cannot_choose_the_sites_of_a_sampled_round(monkeypatch: pytest.MonkeyPatch) -> None:
    line_up = RoundSample.line_up

    def from_the_back(self: RoundSample, sites) -> None:
        line_up(self, sites)
        self._queue.reverse()

    monkeypatch.setattr(RoundSample, "line_up", from_the_back)
    monkeypatch.setattr(Aggregator, "_lacks_sites_for_sum", lambda *_: False)
    for rounds, empty in ((2, 1), (9, EMPTY_SAMPLED_ROUNDS_MAX)):
        report = simulate(1, replace(SAMPLED, rounds=rounds, patience_s=600.0))
        assert sizes_of_opened_sums(report) == []
        assert (last_value(report.evidence).state, len(rounds_of(report))) == ("failed", empty)
    monkeypatch.setattr(ParticipantCount, "survivors_min", lambda *_: 0)
    assert 5 in sizes_of_opened_sums(simulate(1, SAMPLED))


def test_an_honest_aggregator_gives_their_seats_back_to_sites_that_it_took_for_dead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    line_up = RoundSample.line_up

    def without_the_first(self: RoundSample, sites) -> None:
        line_up(self, sites)
        self._queue = deque([*self._queue][3:])

    monkeypatch.setattr(RoundSample, "line_up", without_the_first)
    report = simulate(1, replace(SAMPLED, rounds=3))
    assert report.violations == []
    assert [len(content.entries) for content in rounds_of(report)] == [5, 5, 5]
    assert last_value(report.evidence).final is not None


def test_an_honest_aggregator_waits_for_the_threshold_beyond_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Aggregator, "_is_worth_waiting", lambda *_: False)
    report = simulate(1, replace(NINE, rounds=3, train_mean_s=5.0, patience_s=300.0))
    assert report.violations == []
    assert [6 <= len(content.entries) < 9 for content in rounds_of(report)] == [True] * 3


def test_sites_that_cannot_train_do_not_raise_the_threshold() -> None:
    class Failing(Stepwise):
        def _perform(self, site: JobSite, effect: JobEffect) -> None:
            if isinstance(effect, events.Train) and site.index >= 3:
                ended = events.AttemptEnded(effect.round, "no", "no", is_final=True)
                self.later(site, self.network.now, ended)
            else:
                super()._perform(site, effect)

    report = Failing(replace(NINE, rounds=2), lambda *_: None).run()
    assert [len(content.entries) for content in rounds_of(report)] == [3, 3]


# --- lies ----------------------------------------------------------------------------------------
def leaks(lie: Lie, seeds: int, scenario: JobScenario = SEVEN) -> list[str]:
    lying = replace(scenario, lie=lie, committee=1, gone=0, patience_s=30.0)
    found = ([*secrecy(simulate(seed, lying).evidence)] for seed in range(1, 1 + seeds))
    return next(filter(None, found), [])


@pytest.mark.parametrize("lie", ["cohort", "split", "few", "restart", "backup"])
def test_a_lying_aggregator_opens_at_most_one_sum(lie: Lie) -> None:
    assert leaks(lie, portion(10, 5)) == []
    assert leaks(lie, portion(5), BAD) == []


@pytest.mark.parametrize(
    ("owner", "name", "mutant", "lie", "saying"),
    [
        (SumMember, "_spent", lambda *_: None, "cohort", "masked for 2 cohorts"),
        (SumMember, "_bind", lambda *_: None, "restart", "2 sets of survivors"),
        (agreement, "signers", lambda _, cohort, *__: set(cohort.sites), "split", "2 sets of survivors"),
        (SumCohort, "threshold", property(lambda cohort: len(cohort.keys) // 2 + 1), "split", "2 sets of survivors"),
        (SumCohort, "survivors_min", property(lambda _: 1), "few", "only 2 survivors"),
        (SumContribution, "leave", lambda _: None, "backup", "2 sets of survivors"),
    ],
    ids=[
        "joins a second cohort",
        "signs twice",
        "counts no signatures",
        "forgets the colluders",
        "signs for any number",
        "trusts its backup",
    ],
)
def test_a_site_without_a_safeguard_is_caught(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, mutant: object, lie: Lie, saying: str
) -> None:
    monkeypatch.setattr(owner, name, mutant)
    # These guard against some of the same lies.
    monkeypatch.setattr(ParticipantCount, "survivors_min", lambda *_: 0)
    monkeypatch.setattr(SumMember, "_repeated", lambda *_: None)
    assert any(saying in leak for leak in leaks(lie, 20))


def test_a_signature_that_is_not_on_disk_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    save = SumContribution._save

    def unless_signed(self: SumContribution) -> None:
        if (pledge := self._member.memory.pledge) is None or not pledge.survivors:
            save(self)

    monkeypatch.setattr(SumContribution, "_save", unless_signed)
    assert any("2 sets of survivors" in leak for leak in leaks("restart", 20))


# --- mutants of the rounds -----------------------------------------------------------------------
def test_survivors_that_are_named_before_the_committee_has_their_sum_are_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Aggregator, "sum_advanced", lambda self, _, change, now: self._commit(change, now))
    assert job_scenarios.first_violations(CALM, "committee disks held what it names")


def test_survivors_that_are_not_those_of_the_sum_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    added = SumCollection._added

    def with_all(self: SumCollection, *arguments: object) -> None:
        self._adding = self._cohort.sites
        added(self, *arguments)

    monkeypatch.setattr(SumCollection, "_added", with_all)
    assert job_scenarios.first_violations(BAD, "do not cancel")


def test_metrics_that_leave_beside_the_sum_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    offer = Participant._offer

    def with_metrics(self: Participant, update, value, now) -> None:
        send = self._update_offer.offer
        self._update_offer.offer = lambda sent, at: send(replace(sent, metrics=update.metrics), at)
        offer(self, update, value, now)
        del self._update_offer.offer

    monkeypatch.setattr(Participant, "_offer", with_metrics)
    assert job_scenarios.first_violations(CALM, "tells its own metrics")
