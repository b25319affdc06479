"""One site's part in a rollout: when it begins, passes, and rolls back."""

import math
from dataclasses import replace
from typing import Literal

import pytest

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.catalog.rollout import (
    LocalVersion,
    RolloutPeer,
    RolloutState,
    SiteRollout,
    has_ended_elsewhere,
    in_order,
    is_rollout,
    late_sites,
    restored,
    rollout_id,
    waves,
)
from agent.logic.catalog.rollout_checks import RequestCounts
from agent.wire.catalog_documents import Deployment, Rollout
from agent.wire.membership_records import Condition, FailedCheck, RolloutProgress, Stage

VERSION = "m:2"
ID = b"rollout8"
TERMS = Rollout("1", 1, (5.0, 50.0), observe_s=10.0)
SITES = in_order(VERSION, [SiteId(bytes([number]) * 32) for number in range(20)])
FIRST, SECOND, LAST = SITES[0], SITES[1], SITES[19]
READY = LocalVersion("ready")


def peers(
    me: SiteId,
    stages: dict[SiteId, Stage] | None = None,
    presence: dict[SiteId, Literal["alive", "suspect", "away"]] | None = None,
) -> dict[SiteId, RolloutPeer]:
    found = {}
    for number, site in enumerate(SITES):
        stage = (stages or {}).get(site)
        trial = None if stage is None else RolloutProgress(ID, stage)
        if site != me:
            found[site] = RolloutPeer(site, f"s{number}", (presence or {}).get(site, "alive"), trial)
    return found


def stage_of(one: SiteRollout) -> Stage:
    return one.state.stage


def part(me: SiteId, stage: Stage = Stage.WAITING) -> SiteRollout:
    return SiteRollout(me, ID, VERSION, RolloutState(stage))


def test_the_waves_are_shares_of_all_sites_and_the_first_has_one_at_least() -> None:
    sizes = [len(wave) for wave in waves(TERMS, VERSION, SITES)]
    assert sizes == [1, 9, 10]
    assert [len(wave) for wave in waves(replace(TERMS, waves=()), VERSION, SITES)] == [20]
    assert [len(wave) for wave in waves(TERMS, VERSION, SITES[:2])] == [1, 1]
    assert [len(wave) for wave in waves(TERMS, VERSION, SITES[:1])] == [1]


def test_the_order_is_the_same_whoever_asks_and_another_one_for_another_version() -> None:
    assert in_order(VERSION, reversed(SITES)) == SITES
    assert in_order("m:3", SITES) != SITES


def test_the_first_wave_begins_at_once_and_serves_both_versions() -> None:
    one = part(FIRST)
    assert one.step(TERMS, peers(FIRST), LocalVersion("absent"), 0.0)
    assert stage_of(one) is Stage.TRYING
    assert one.serves_new
    assert one.keeps_previous


def test_a_later_wave_waits_for_everybody_alive_before_it() -> None:
    one = part(LAST)
    assert not one.step(TERMS, peers(LAST), LocalVersion("absent"), 0.0)
    assert not one.serves_new
    assert one.why_waiting.startswith("wave 3 of 3 waits for s0")
    one.step(TERMS, peers(LAST, {FIRST: Stage.PASSED}), LocalVersion("absent"), 0.5)
    assert one.why_waiting == "wave 3 of 3 waits for s1, s2, s3 and 6 more"
    all_but_one: dict[SiteId, Stage] = dict.fromkeys(SITES[:9], Stage.PASSED)
    one.step(TERMS, peers(LAST, all_but_one), LocalVersion("absent"), 1.0)
    assert one.why_waiting == "wave 3 of 3 waits for s9"
    assert one.step(TERMS, peers(LAST, dict.fromkeys(SITES[:10], Stage.PASSED)), READY, 2.0)
    assert stage_of(one) is Stage.TRYING


def test_the_dead_are_not_waited_for_and_a_suspect_is() -> None:
    passed: dict[SiteId, Stage] = dict.fromkeys(SITES[:9], Stage.PASSED)
    waiting = part(LAST)
    waiting.step(TERMS, peers(LAST, passed, {SITES[9]: "suspect"}), READY, 0.0)
    assert stage_of(waiting) is Stage.WAITING
    waiting.step(TERMS, peers(LAST, passed, {SITES[9]: "away"}), READY, 1.0)
    assert stage_of(waiting) is Stage.TRYING


@pytest.mark.parametrize("presence", ["away", "suspect"])
def test_a_wave_of_which_nobody_is_alive_does_not_pass(presence: Literal["away", "suspect"]) -> None:
    one = part(SECOND)
    one.step(TERMS, peers(SECOND, {FIRST: Stage.PASSED}, {FIRST: presence}), READY, 0.0)
    assert stage_of(one) is Stage.WAITING
    assert one.why_waiting == "nobody of wave 1 is alive: s0"


def test_a_paused_rollout_begins_nowhere_and_goes_on_where_it_has_begun() -> None:
    paused = replace(TERMS, is_paused=True)
    one = part(FIRST)
    one.step(paused, peers(FIRST), READY, 0.0)
    assert one.why_waiting == "the rollout is paused"
    begun = part(FIRST, Stage.TRYING)
    begun.step(paused, peers(FIRST), READY, 0.0)
    begun.step(paused, peers(FIRST), READY, 10.0)
    assert stage_of(begun) is Stage.PASSED


def test_observation_begins_when_the_version_is_ready_and_anew_when_it_was_lost() -> None:
    one = part(FIRST, Stage.TRYING)
    one.step(TERMS, peers(FIRST), LocalVersion("loading"), 0.0)
    assert one.wake_at() == NEVER
    one.step(TERMS, peers(FIRST), READY, 100.0)
    assert one.wake_at() == 110.0
    one.step(TERMS, peers(FIRST), LocalVersion("loading"), 105.0)
    one.step(TERMS, peers(FIRST), READY, 106.0)
    assert not one.step(TERMS, peers(FIRST), READY, 115.9)
    assert one.step(TERMS, peers(FIRST), READY, 116.0)
    assert stage_of(one) is Stage.PASSED


def test_a_version_that_is_refused_or_crashes_fails_at_once_and_for_good() -> None:
    for state, gate in (("refused", FailedCheck.REFUSED), ("crashed", FailedCheck.CRASH)):
        one = part(FIRST, Stage.TRYING)
        one.step(TERMS, peers(FIRST), LocalVersion(state, "golden: no"), 0.0)  # type: ignore[arg-type]
        assert one.state == RolloutState(Stage.FAILED, gate, "golden: no")
        assert one.trial == RolloutProgress(ID, Stage.FAILED, gate=gate)
        assert not one.step(TERMS, peers(FIRST), READY, 1.0)
        assert not one.serves_new


def test_only_what_the_new_version_did_since_it_began_is_judged() -> None:
    one = part(FIRST, Stage.TRYING)
    one.step(TERMS, peers(FIRST), LocalVersion("ready", tried=RequestCounts(500, 400)), 0.0)
    one.step(TERMS, peers(FIRST), LocalVersion("ready", tried=RequestCounts(600, 400)), 1.0)
    assert stage_of(one) is Stage.TRYING
    assert one.trial == RolloutProgress(ID, Stage.TRYING, 64, measured=Condition.ERRORS)
    one.step(TERMS, peers(FIRST), LocalVersion("ready", tried=RequestCounts(700, 410)), 2.0)
    assert stage_of(one) is Stage.FAILED
    assert one.state.gate is FailedCheck.ERRORS


@pytest.mark.parametrize("stage", [Stage.WAITING, Stage.TRYING], ids=["at its turn", "after a restart"])
def test_errors_count_that_come_before_the_site_has_seen_that_the_version_is_ready(stage: Stage) -> None:
    rollout = part(FIRST, stage)
    rollout.step(TERMS, peers(FIRST), LocalVersion("loading"), 0.0)
    rollout.step(TERMS, peers(FIRST), LocalVersion("ready", tried=RequestCounts(6, 6)), 0.5)
    assert (stage_of(rollout), rollout.state.gate) == (Stage.FAILED, FailedCheck.ERRORS)


def test_a_site_that_has_passed_is_still_judged_until_the_rollout_has_ended() -> None:
    one = part(FIRST, Stage.PASSED)
    one.step(TERMS, peers(FIRST), READY, 0.0)
    one.step(TERMS, peers(FIRST), LocalVersion("ready", tried=RequestCounts(10, 10)), 1.0)
    assert stage_of(one) is Stage.FAILED


@pytest.mark.parametrize("stage", [Stage.FAILED, Stage.STOPPED])
@pytest.mark.parametrize("presence", ["alive", "suspect", "away"])
def test_whatever_anybody_tells_of_a_failure_stops_everybody(
    stage: Stage, presence: Literal["alive", "suspect", "away"]
) -> None:
    for mine in (Stage.WAITING, Stage.TRYING, Stage.PASSED, Stage.ENDED, Stage.UNABLE):
        one = part(SECOND, mine)
        assert one.step(TERMS, peers(SECOND, {LAST: stage}, {LAST: presence}), READY, 0.0)
        assert stage_of(one) is Stage.STOPPED
        assert "s19" in one.state.reason
        assert not one.serves_new


def test_it_has_ended_when_everybody_alive_has_passed_and_only_then_is_the_previous_let_go() -> None:
    everybody: dict[SiteId, Stage] = dict.fromkeys(SITES, Stage.PASSED)
    one = part(FIRST, Stage.PASSED)
    one.step(TERMS, peers(FIRST, everybody | {LAST: Stage.TRYING}), READY, 0.0)
    assert one.keeps_previous
    one.step(TERMS, peers(FIRST, everybody | {LAST: Stage.UNABLE}), READY, 1.0)
    assert stage_of(one) is Stage.ENDED
    assert one.serves_new
    assert not one.keeps_previous


def test_who_comes_when_it_has_ended_fails_alone() -> None:
    ended: dict[SiteId, Stage] = dict.fromkeys(SITES, Stage.ENDED)
    late = part(SECOND, Stage.TRYING)
    late.step(TERMS, peers(SECOND, ended), LocalVersion("refused", "no"), 0.0)
    assert stage_of(late) is Stage.ALONE
    one = part(FIRST, Stage.ENDED)
    assert not one.step(TERMS, peers(FIRST, {SECOND: Stage.ALONE}), READY, 1.0)


def test_a_failure_while_a_single_site_believes_it_ended_is_everybodys() -> None:
    one = part(SECOND, Stage.TRYING)
    one.step(TERMS, peers(SECOND, {FIRST: Stage.ENDED}), LocalVersion("refused", "no"), 0.0)
    assert stage_of(one) is Stage.FAILED


def test_a_site_that_cannot_serve_it_takes_no_part_until_it_can() -> None:
    one = part(FIRST)
    one.step(TERMS, peers(FIRST), LocalVersion("unable", "no gpu"), 0.0)
    assert stage_of(one) is Stage.UNABLE
    assert one.why_waiting == "no gpu"
    second = part(SECOND)
    second.step(TERMS, peers(SECOND, {FIRST: Stage.UNABLE}), READY, 0.0)
    assert stage_of(second) is Stage.TRYING, "it is first now"
    one.step(TERMS, peers(FIRST), LocalVersion("absent"), 1.0)
    assert stage_of(one) is Stage.TRYING


def test_too_few_requests_in_a_wave_keep_the_next_one_waiting() -> None:
    terms = replace(TERMS, requests_min=100)
    one = part(SECOND)
    others = peers(SECOND)
    others[FIRST] = replace(others[FIRST], trial=RolloutProgress(ID, Stage.PASSED, 64))
    one.step(terms, others, READY, 0.0)
    assert one.why_waiting == "wave 1 has served 64 requests of 100"
    others[FIRST] = replace(others[FIRST], trial=RolloutProgress(ID, Stage.PASSED, 128))
    one.step(terms, others, READY, 1.0)
    assert stage_of(one) is Stage.TRYING


def test_a_restart_keeps_an_outcome_and_begins_an_observation_anew() -> None:
    for stage in Stage:
        is_kept = stage not in (Stage.WAITING, Stage.UNABLE)
        found = restored(ID, {ID: RolloutState(stage)})
        assert (found.stage is stage) == (is_kept or stage is Stage.WAITING)
    assert restored(b"another8", {ID: RolloutState(Stage.FAILED)}) == RolloutState()
    one = part(FIRST, Stage.PASSED)
    one.step(TERMS, peers(FIRST), LocalVersion("loading", tried=RequestCounts(0)), math.pi)
    assert stage_of(one) is Stage.PASSED


def test_pausing_is_the_same_attempt_and_another_version_or_attempt_is_not() -> None:
    def named(version: str = "2", **changes: object) -> bytes:
        terms = replace(TERMS, **changes)  # type: ignore[arg-type]
        return rollout_id(Deployment("m", version, ("a",), rollout=terms))

    assert named() == named(is_paused=True) == named(observe_s=99.0)
    assert len({named(), named("3"), named(attempt=2), named(previous="0")}) == 4


def test_without_a_previous_version_there_is_nothing_to_roll_out() -> None:
    assert is_rollout(Deployment("m", "2", (), rollout=TERMS))
    assert not is_rollout(Deployment("m", "2", ()))
    assert not is_rollout(Deployment("m", "1", (), rollout=TERMS))
    assert not is_rollout(Deployment("m", "2", (), rollout=Rollout()))
    assert not is_rollout(Deployment("m", "2", (), is_active=False, rollout=TERMS))


def test_a_site_outside_takes_the_new_version_for_granted_when_it_has_ended() -> None:
    assert has_ended_elsewhere({Stage.PASSED, Stage.ENDED})
    assert not has_ended_elsewhere({Stage.PASSED})
    assert not has_ended_elsewhere({Stage.ENDED, Stage.FAILED})


def test_a_few_slow_sites_are_waited_for_until_nobody_has_passed_for_a_while() -> None:
    last, stages = part(LAST), dict.fromkeys(SITES[:7], Stage.PASSED)
    assert not last.step(TERMS, peers(LAST, stages), READY, 0.0)
    assert (last.wake_at(), last.patience_left_s(10.0)) == (610.0, 600.0)
    stages[SITES[7]] = Stage.PASSED
    assert not last.step(TERMS, peers(LAST, stages), READY, 500.0)
    assert not last.step(TERMS, peers(LAST, stages), READY, 1109.0)
    assert last.why_waiting == "wave 3 of 3 waits for s8, s9"
    assert last.step(TERMS, peers(LAST, stages), READY, 1110.0)
    everybody = [*peers(LAST, stages).values(), last.as_peer("s19")]
    late = late_sites([everybody[:1], everybody[1:10], everybody[10:]])
    assert [peer.name for peer in late] == ["s8", "s9"]


@pytest.mark.parametrize(
    ("terms", "passed"),
    [
        (TERMS, 5),  # five of the second wave's nine are slow
        (replace(TERMS, patience_s=0.0), 9),
        (replace(TERMS, requests_min=1), 9),
    ],
)
def test_no_deadline_makes_up_for_missing_evidence(terms: Rollout, passed: int) -> None:
    last, known = part(LAST), peers(LAST, dict.fromkeys(SITES[:passed], Stage.PASSED))
    for now in (0.0, 1e3, 1e6):
        assert not last.step(terms, known, READY, now)
    assert last.patience_left_s(1e6) is None


def test_a_pause_does_not_use_up_the_patience() -> None:
    last, known = part(LAST), peers(LAST, dict.fromkeys(SITES[:9], Stage.PASSED))
    last.step(TERMS, known, READY, 0.0)
    last.step(replace(TERMS, is_paused=True), known, READY, 1.0)
    assert not last.step(TERMS, known, READY, 5000.0)


@pytest.mark.parametrize("presence", ["alive", "suspect", "away"])
def test_only_the_next_site_stands_in_for_a_slow_first_wave_and_only_if_that_is_alive(
    presence: Literal["alive", "suspect", "away"],
) -> None:
    begun = []
    for site in SITES[1:]:
        one, known = part(site), peers(site, {FIRST: Stage.TRYING}, {FIRST: presence})
        if any(one.step(TERMS, known, READY, now) for now in (0.0, 610.0, 1e6)):
            begun.append(site)
    assert begun == ([SECOND] if presence == "alive" else [])


@pytest.mark.parametrize(("requests_min", "reports"), [(0, 0), (100, 8)])
def test_a_site_of_a_large_rollout_reports_numbers_only_while_they_are_awaited(requests_min: int, reports: int) -> None:
    sites = in_order(VERSION, [SiteId(bytes([number]) * 32) for number in range(100)])
    known = {site: RolloutPeer(site, "s", "alive") for site in sites[1:]}
    first, told = part(sites[0], Stage.PASSED), set()
    for requests in range(300):
        here = LocalVersion("ready", tried=RequestCounts(requests))
        first.step(replace(TERMS, requests_min=requests_min), known, here, requests)
        told.add(first.trial)
    assert len(told - {RolloutProgress(ID, Stage.PASSED)}) == reports


def test_a_site_that_returns_does_not_wait_for_those_that_the_others_have_left_behind() -> None:
    stages = dict.fromkeys(SITES, Stage.ENDED) | {SITES[3]: Stage.TRYING, SITES[12]: Stage.TRYING}
    assert part(LAST).step(TERMS, peers(LAST, stages), READY, 0.0)
    assert part(LAST, Stage.PASSED).step(TERMS, peers(LAST, stages), READY, 0.0)
    boasting = dict.fromkeys(SITES[:9], Stage.PASSED) | {SITES[12]: Stage.ENDED}
    assert not part(LAST).step(TERMS, peers(LAST, boasting), READY, 0.0)
