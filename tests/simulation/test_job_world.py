"""Simulated jobs under faults; each mutant without a safeguard must break a rule."""

from argparse import ArgumentParser
from dataclasses import replace
from itertools import product
from typing import Literal

import pytest
from job_scenarios import BAD, CALM, LATE, first_violations

from agent.foundation.ids import Digest, SiteId
from agent.logic.election.reader import Reader
from agent.logic.federation.committee_repair import CommitteeChange
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.rounds import aggregator as aggregator_module
from agent.logic.federation.rounds import update_collection as cohort_module
from agent.logic.federation.rounds import update_weighting as counting_module
from agent.logic.federation.rounds.aggregator import Aggregator
from agent.logic.federation.rounds.aggregator_takeover import AggregatorClaim
from agent.logic.federation.rounds.aggregator_watch import AggregatorWatch
from agent.logic.federation.rounds.participant import Participant, Update
from agent.logic.federation.rounds.region_job_bridge import RegionDelegate
from agent.logic.federation.rounds.update_collection import Cohort, CohortMember
from agent.logic.federation.rounds.update_submission import UpdateOffer
from agent.logic.federation.state import job_register as register_module
from agent.logic.federation.state import job_register_transitions as value_module
from agent.logic.federation.state.blob_pins import Replication
from agent.logic.federation.state.effect_queue import Outbox
from agent.logic.federation.state.history import RoundHistory
from agent.logic.federation.state.job_register_transitions import JobValue, State
from agent.simulation import job_site as job_site_module
from agent.simulation.job_chaos import scenario_of
from agent.simulation.job_checks import contents
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site import JobScenario
from agent.simulation.job_world import add_arguments, run, simulate
from agent.wire.mesh_calls import Done
from tests.effort import portion


# --- the real parts ------------------------------------------------------------------------------
@pytest.mark.parametrize(
    "scenario",
    [
        BAD,
        replace(BAD, rounds=6, loss=0.1, duplicate=0.1),
        replace(BAD, sites=14, committee=5, gone=2),
        replace(BAD, sites=5, committee=1, gone=0, sites_min=1, poison=0.0),
        replace(BAD, sites=1, committee=1, gone=0, sites_min=1, poison=0.0),
        replace(BAD, commit_mean_s=0.2),
        replace(BAD, cancel=True),
        replace(BAD, publish=""),
    ],
    ids=["bad", "lossy", "large", "one-vote", "alone", "slow-disk", "cancelled", "no-model"],
)
def test_every_rule_holds_under_faults(scenario: JobScenario) -> None:
    for seed in range(1, 1 + portion(5)):
        report = simulate(seed, scenario)
        assert report.violations == [], f"seed {seed}"
        assert report.finished_at is not None
        assert scenario.cancel or report.rounds == scenario.rounds


def test_a_calm_job_needs_one_epoch_and_leaves_nothing_behind() -> None:
    for seed in range(1, 1 + portion(5)):
        report = simulate(seed, CALM)
        assert report.violations == []
        assert report.evidence.leftovers == []
        assert report.epochs <= 2
        assert report.asks < 100 * CALM.rounds + 400
        late = simulate(seed, replace(CALM, staleness_max=2, outer="momentum", sites_min=3))
        assert late.violations == []
        assert late.evidence.leftovers == []


def test_many_sites_finish_a_job() -> None:
    report = simulate(1, replace(JobScenario(), sites=portion(100, 4), committee=5, gone=2, rounds=2))
    assert report.violations == []
    assert report.rounds == 2


STAR = replace(
    CALM, sites=5, rounds=3, sites_min=4, hub="committee", seconds=1.0, patience_s=120.0, idle_sites=0, late=0
)
"""Sites behind routers: one reaches all others, which do not reach each other."""


@pytest.mark.parametrize("hub", ["committee", "other"])
def test_sites_that_reach_only_one_other_finish_a_job_together(hub: Literal["committee", "other"]) -> None:
    for seed in range(1, 1 + portion(5)):
        report = simulate(seed, replace(STAR, hub=hub))
        assert report.violations == []
        assert report.epochs <= 4
    assert simulate(1, replace(STAR, hub=hub, kills=3, seconds=30.0)).violations == []


def test_sites_that_do_not_ask_who_reaches_both_never_finish(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AggregatorClaim, "_ask_others", AggregatorClaim._claim)
    monkeypatch.setattr(Aggregator, "resigned_because", lambda *_: "")
    monkeypatch.setattr(AggregatorClaim, "_is_cut_off", lambda *_: False)
    # The hub may be elected first; after it was killed, a site that reaches no other is.
    assert first_violations(replace(STAR, kills=3, seconds=30.0), saying="not over")


def test_one_seed_gives_one_trace() -> None:
    trace = simulate(7, BAD).trace
    assert simulate(7, BAD).trace == trace
    assert simulate(8, BAD).trace != trace


def test_the_command_reports_good_seeds(capsys: pytest.CaptureFixture[str]) -> None:
    parser = ArgumentParser()
    add_arguments(parser)
    arguments = ["--runs", "2", "--sites", "5", "--rounds", "2", "--seed", "3"]
    assert run(parser.parse_args(arguments)) == 0
    assert "2 of 2 seeds are good" in capsys.readouterr().out


# --- the same job twice --------------------------------------------------------------------------
TWICE = replace(BAD, again=True)


def test_the_same_job_submitted_twice_ends_twice() -> None:
    for seed in range(1, 1 + portion(5)):
        report = simulate(seed, TWICE)
        assert report.violations == [], f"seed {seed}"
        assert report.finished_at is not None


def test_a_job_that_removes_what_another_needs_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_site_module, "_is_needed", lambda _site_jobs, _effect: False)
    assert first_violations(TWICE, saying="removes what")


# --- mutants: the register's value ---------------------------------------------------------------
def unfenced(_epoch, operation, apply):
    return value_module._idempotent(operation, apply)


def test_a_commit_that_does_not_check_its_epoch_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(value_module, "_fenced", unfenced)
    assert first_violations(saying="not fenced", seeds=range(1, 1001), first=37)


def test_a_best_round_that_is_only_the_newest_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(value_module, "_rank", lambda state, _: (state.round,))
    assert first_violations(saying="is called the best", first=2)


def test_a_second_commit_of_a_round_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def unchecked(round_, parameters, contributions, epoch, operation, **how):
        def apply(now: JobValue) -> JobValue:
            last: State = "exporting" if how["has_end"] else "finished"
            state: State = "running" if round_ < how["rounds"] else last
            return replace(
                now,
                round=round_,
                parameters=parameters,
                contributions=contributions,
                carried=how["carried"],
                state=state,
                operations=(*now.operations, operation)[-8:],
            )

        return unfenced(epoch, operation, apply)

    monkeypatch.setattr(aggregator_module, "commit_round", unchecked)
    restless = replace(BAD, fault_every_s=1.0, rounds=8, seconds=80.0, train_mean_s=0.5)
    assert first_violations(restless, saying="committed twice", seeds=range(1, 1001), first=67)


class ReadsFromOne(Reader):
    def __init__(self, **arguments: object) -> None:
        super().__init__(**arguments)
        self._voters.have = bool


def test_going_on_from_what_one_member_tells_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(register_module, "Reader", ReadsFromOne)
    assert first_violations(saying="no majority had", seeds=range(1, 201), first=68)


def test_a_site_that_does_not_check_the_epoch_of_what_it_hears_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """Answers come in any order: one that is older than what the site has read is no news."""

    def adopt(self: JobMachine, value: JobValue, now: float) -> None:
        if self.value is not None and value.progress < self.value.progress:
            self.value = None
        original(self, value, now)

    original = JobMachine._adopt
    monkeypatch.setattr(JobMachine, "_adopt", adopt)
    slow = replace(BAD, delay_mean_s=0.1, fault_every_s=1.0)
    assert first_violations(slow, saying="went back from round", seeds=range(1, 1001), first=4)


def test_an_aggregator_that_does_not_mind_a_newer_epoch_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JobMachine, "_drop_aggregation", lambda self: None)  # noqa: ARG005
    assert first_violations(saying="aggregators")


def test_an_operation_id_used_again_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """A change that is not in the register is taken for one that is."""
    original = Outbox.number

    def operation(self: Outbox) -> bytes:
        return self._prefix[:8] + bytes([original(self) % 4])

    monkeypatch.setattr(Outbox, "operation", operation)
    assert first_violations(saying="never committed")


# --- the committee changes -----------------------------------------------------------------------
TURNOVER = replace(BAD, sites=10, gone=0, turnover=4, rounds=8, seconds=80.0)
"""Four members of a committee of three are lost for good, one after another, and revoked."""


def test_a_job_outlives_its_first_committee() -> None:
    generations = []
    for seed in range(1, 1 + portion(8, 4)):
        report = simulate(seed, TURNOVER)
        assert report.violations == [], f"seed {seed}"
        assert report.rounds == TURNOVER.rounds
        rosters = [choice.value.roster for choice in report.evidence.chosen]
        generations.append(max(roster.generation for roster in rosters if roster is not None))
    assert max(generations) == 2 * TURNOVER.turnover


def test_a_new_member_that_need_not_hold_the_parameters_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def after_keeping(self: CommitteeChange, by, value, change, now) -> None:  # noqa: ARG001
        self._change(change, now)

    monkeypatch.setattr(CommitteeChange, "_after_keeping", after_keeping)
    assert first_violations(TURNOVER, saying="committee disks hold", seeds=range(1, 1001), first=26)


def test_a_blob_that_is_to_be_removed_is_not_said_to_be_kept() -> None:
    """In this scenario a removal waits for the disk while the aggregator asks whether the blob is held."""
    assert simulate(3549, scenario_of(3549)).violations == []


LOST = replace(BAD, sites=10, gone=0, recover=True, rounds=6, seconds=60.0)
"""A majority of the committee burns at once; what it knew, some other site had read."""


def test_a_job_that_lost_its_majority_goes_on_when_an_operator_takes_it_over() -> None:
    for seed in range(1, 1 + portion(8, 8)):
        report = simulate(seed, LOST)
        assert report.violations == [], f"seed {seed}"
        assert report.rounds == LOST.rounds
        assert max(choice.value.recoveries for choice in report.evidence.chosen) == 1
        assert report.epochs > 2**20


def test_a_job_that_lost_its_majority_does_not_go_on_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CommitteeChange, "recover", lambda *_: None)
    report = simulate(1, replace(LOST, patience_s=60.0))
    assert report.epochs < 2**20
    assert all("long after the last fault" in violation for violation in report.violations)
    assert report.violations


def test_a_recovery_that_leaves_the_parameters_behind_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def have_kept(self: CommitteeChange, members, best, now, then) -> None:  # noqa: ARG001
        then(now)

    monkeypatch.setattr(CommitteeChange, "_have_kept", have_kept)
    assert first_violations(LOST, saying="committee disks hold", seeds=range(1, 1001), first=2)


def test_a_round_kept_by_the_committee_before_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """A commit that is under way when the committee changes must not count for the new one."""
    original = Aggregator._propose

    def propose_late(self: Aggregator, now: float, *, is_retry: bool) -> None:
        if is_retry:
            original(self, now, is_retry=False)
        else:
            self._later("commit", now + 6.0)

    monkeypatch.setattr(Aggregator, "_propose", propose_late)
    calm = replace(CALM, sites=10, turnover=4, rounds=12, seconds=80.0)
    assert not first_violations(calm, "committee disks held", seeds=(1, 2, 3))
    monkeypatch.setattr(aggregator_module, "under", lambda change, _generation: change)
    assert first_violations(calm, "committee disks held", seeds=(1, 2, 3))


# --- mutants: updates ----------------------------------------------------------------------------
def test_an_update_forgotten_when_it_was_offered_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Participant._offer

    def offer(self: Participant, update: Update, value: JobValue, now: float) -> None:
        original(self, update, value, now)
        self._close(update, "counted")

    monkeypatch.setattr(Participant, "_offer", offer)
    assert first_violations(saying="dropped its update")


def test_an_offer_counted_without_its_blob_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def fetch(self: Cohort, place: SiteId, entry: CohortMember, now: float) -> None:
        self._fetched(place, entry, now)

    monkeypatch.setattr(Cohort, "_fetch", fetch)
    assert first_violations(saying="of what it does not hold")


def test_counting_who_arrived_while_the_mean_was_made_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Aggregator._secure_round

    def secure_round(self: Aggregator, *arguments) -> None:
        self._counted = self._cohort.list_updates(
            place for place, entry in sorted(self.entries.items()) if entry.state == "fetched"
        )
        original(self, *arguments)

    monkeypatch.setattr(Aggregator, "_secure_round", secure_round)
    busy = replace(BAD, sites=14, fetch_failure=0.4)
    assert first_violations(busy, saying="not the mean", seeds=range(1, 201), first=45)


def test_a_commit_before_a_majority_keeps_the_parameters_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def end_at_once(self: Replication, now: float) -> None:
        if self._is_open:
            self.stop()
            self._done(now)

    monkeypatch.setattr(Replication, "_end_if_kept", end_at_once)
    assert first_violations(saying="committee disks held")


def test_late_updates_are_counted_once_and_the_optimizer_goes_on_where_it_was() -> None:
    late, seeds = 0, portion(12, 3)
    for seed in range(1, 1 + seeds):
        report = simulate(seed, replace(LATE, rounds=12, seconds=80.0))
        assert report.violations == []
        rounds = contents(report.evidence).values()
        late += sum(bool(entry.round) for content in rounds for entry in content.entries)
    assert late > 10 * seeds / 12


def test_a_late_update_that_is_taken_without_reading_the_rounds_before_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def late_by(_site, round_, _base, open_round, staleness_max, _known):
        late = open_round - round_
        return late if 0 < late <= staleness_max else None

    monkeypatch.setattr(cohort_module, "late_by", late_by)
    assert first_violations(LATE, saying="was counted in round", first=2)


def test_a_late_update_that_counts_in_full_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(counting_module, "weight_of", lambda samples, _late: samples)
    assert first_violations(LATE, saying="not the mean")


def test_an_optimizer_that_begins_anew_with_each_aggregator_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Aggregator._average

    def average(self: Aggregator, sites: tuple[SiteId, ...], now: float) -> None:
        kept = self._value
        if self.epoch != 1:
            self._value = replace(kept, carried=None)
        original(self, sites, now)
        self._value = kept

    monkeypatch.setattr(Aggregator, "_average", average)
    assert first_violations(LATE, saying="not the mean")


CORRECTED = replace(BAD, correction="scaffold", rounds=5)


def test_control_variates_are_those_of_the_round_that_a_site_starts_from() -> None:
    for seed in range(1, 1 + portion(8, 8)):
        for scenario in (CORRECTED, replace(CORRECTED, outer="momentum", ranges=3)):
            report = simulate(seed, scenario)
            assert report.violations == [], f"seed {seed}"
            assert report.rounds == 5


def test_control_variates_of_another_round_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    original, first = Participant._prepare, dict[SiteId, Digest]()

    def prepare(self: Participant, value, base: Digest, carried: Digest | None, now: float) -> None:
        if carried is not None:
            carried = first.setdefault(self._me, carried)
        original(self, value, base, carried, now)

    monkeypatch.setattr(Participant, "_prepare", prepare)
    assert first_violations(CORRECTED, saying="by another round's")


# --- burial --------------------------------------------------------------------------------------
BURIED = replace(BAD, rounds=2, seconds=80.0, jobs_kept=0)


def test_jobs_that_are_buried_at_once_end_everywhere_alike() -> None:
    buried = told = 0
    seeds = portion(20, 6)
    for seed in range(1, seeds + 1):
        for scenario in (BURIED, replace(BURIED, regions=2, sites=9, gone=0)):
            report = simulate(seed, scenario)
            assert report.violations == [], f"seed {seed}"
            buried += report.evidence.buried
            told += len(report.evidence.told)
    assert buried > 7 * seeds
    assert told > seeds / 4, "some were away while all others buried it"


def test_a_site_that_forgets_its_tombstones_is_caught() -> None:
    """It votes in a register that it has given up, as if it had never held it."""
    seeds = (93, *range(1, 1001))  # first one that is known to show it
    found = (simulate(seed, BURIED, JobsUnderTest(tombstones=lambda _: {})) for seed in seeds)
    assert any("went back" in violation for report in found for violation in report.violations)


def test_a_job_that_is_buried_before_its_end_is_decided_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    original = JobMachine.step

    def step(self: JobMachine, event: object, now: float) -> list[object]:
        effects = original(self, event, now)
        if self.value is not None and self.value.round == 1 and self.value.epoch > 2:
            self._end(now)
            self.value = replace(self.value, state="finished")
            self._has_tidied = True
        return effects

    monkeypatch.setattr(JobMachine, "step", step)
    found = (simulate(seed, BURIED) for seed in range(1, 1001))
    assert any(report.violations for report in found)


# --- regions -------------------------------------------------------------------------------------
REGIONS = replace(BAD, sites=13, regions=3, gone=0, sites_min=2, staleness_max=2, local_rounds_max=3)


AWAY = replace(
    REGIONS,
    sites=8,
    regions=2,
    has_loners=False,
    sites_min=1,
    rounds=6,
    idle_sites=0.0,
    poison=0.0,
    staleness_max=4,
    local_rounds_max=6,
    train_mean_s=0.3,
    seconds=60.0,
    kills=8,
    loss=0.1,
)
"""Regions that make several rounds alone in most seeds."""


def test_a_calm_job_of_regions_counts_each_once_a_round_and_leaves_nothing_behind() -> None:
    calm = replace(
        REGIONS,
        fault_every_s=1e9,
        kills=0,
        loss=0,
        duplicate=0,
        fetch_failure=0,
        seconds=20.0,
        attempt_failure=0,
        poison=0,
        work_failure=0,
        idle_sites=0,
        train_mean_s=0.1,
    )
    for seed in range(1, 1 + portion(3)):
        report = simulate(seed, calm)
        assert report.violations == []
        assert report.evidence.leftovers == []
        committed = sorted(contents(report.evidence).values(), key=lambda content: content.round)
        rounds = [[entry.region for entry in content.entries] for content in committed]
        # Training times are random, so even without faults a region misses about one round in fifty.
        assert {"", "region-0", "region-1", "region-2"} in map(set, rounds[-2:])
        assert all(regions.count(region) == 1 for regions in rounds for region in regions if region)


def test_regions_that_were_cut_off_go_on_alone_and_are_counted_late_and_once() -> None:
    late = alone = 0
    seeds = portion(24, 8)
    for seed, scenario in product(range(1, seeds + 1), (REGIONS, AWAY)):
        report = simulate(seed, scenario)
        assert report.violations == [], f"seed {seed}"
        rounds = contents(report.evidence).values()
        late += sum(bool(e.region and e.round) for content in rounds for e in content.entries)
        regions = report.evidence.regions.values()
        alone += sum(not content.above for book in regions for content in contents(book).values())
    assert late > seeds / 3
    assert alone > seeds / 8


def test_a_regions_update_that_is_taken_without_reading_the_rounds_before_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def late_by(_region, offer, open_round, staleness_max, _known):
        late = open_round - offer.round
        return late if 0 < late <= staleness_max else None

    monkeypatch.setattr(cohort_module, "region_late_by", late_by)
    assert first_violations(AWAY, saying="counts, too", seeds=range(1, 1001), first=33)


def test_a_region_whose_every_site_speaks_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cohort, "region", lambda *_: "")
    assert first_violations(REGIONS, saying="", first=7)


def test_a_region_that_goes_on_without_writing_down_what_was_told_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would offer anew what was counted already, from where it had started."""

    def counted(self: RegionDelegate, region: JobValue, value: JobValue) -> int | None:  # noqa: ARG001
        return 0 if region.above is None else region.above.after

    def late_by(_region, offer, open_round, staleness_max, _known):
        late = open_round - offer.round
        return late if 0 < late <= staleness_max else None

    monkeypatch.setattr(RegionDelegate, "_find_last_counted_round", counted)
    monkeypatch.setattr(cohort_module, "region_late_by", late_by)
    assert first_violations(REGIONS, saying="counts, too", seeds=range(1, 1001))


# --- mutants: liveness and silence ---------------------------------------------------------------
def test_a_history_that_stops_at_what_it_knows_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def seek_gap(self: RoundHistory) -> None:
        if self._seeking is None and self._head is not None and self._head[0] not in self._rounds:
            self._seek(self._head[1])

    monkeypatch.setattr(RoundHistory, "_seek_gap", seek_gap)
    assert first_violations(saying="long after the last fault", first=4)


def test_a_retry_without_a_pause_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def retry(self: UpdateOffer, now: float) -> None:
        self._again_at = now

    monkeypatch.setattr(UpdateOffer, "retry", retry)
    assert first_violations(saying="at once") or first_violations(saying="without end")


def test_a_watch_that_asks_again_at_once_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def answered(self: AggregatorWatch, target, reply, now) -> None:
        if self._target == target:
            self._target = None
            if (value := self._value()) is not None:
                self.watch(value, now) if isinstance(reply, Done) else self._look(now, 0.0)

    monkeypatch.setattr(AggregatorWatch, "_answered", answered)
    assert first_violations(saying="without end", seeds=range(1, 1001), first=78)


def test_a_job_that_goes_on_after_its_end_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Participant, "end", lambda self, value: None)  # noqa: ARG005
    assert first_violations(replace(BAD, cancel=True), saying="after the end")
