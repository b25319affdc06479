"""Jobs that end because sites have given up."""

from agent.foundation.state_machine_interface import NEVER
from agent.logic.bundles.error_summary import SHARD_MISSING
from agent.logic.federation.rounds.job_failure_conditions import (
    AWAY_S,
    FINAL_S,
    GIVEN_UP_S,
    StalledRound,
    is_only_held_up,
)
from agent.logic.federation.rounds.participant import ATTEMPTS_MAX
from agent.logic.federation.rounds.update_collection import CohortMember
from agent.logic.federation.state.events import AttemptEnded
from agent.logic.federation.state.sum_memory import FORGOTTEN_SUMS
from tests.unit.logic.federation.federated_site import ANNA, BERT, CARL, ME
from tests.unit.logic.federation.test_job_state_machine import alone

NAMES = {ME: "me", ANNA: "anna", BERT: "bert", CARL: "carl"}


def test_a_job_whose_sites_have_all_given_up_fails_and_says_why() -> None:
    bench = alone()
    for _ in range(ATTEMPTS_MAX):
        assert not bench.machine.is_over
        bench.step(AttemptEnded(1, "a private path", "training diverged: lower learning_rate"))
        bench.run_to(bench.now + 10.0)
    bench.run_to(bench.now + GIVEN_UP_S)
    assert bench.machine.value is not None
    assert bench.machine.value.state == "failed"
    assert bench.machine.value.reason == (
        f"round 1 has 0 of at least 1 updates: {bench.around.name(ME)} gave up (training diverged: lower learning_rate)"
    )


def test_a_round_in_which_somebody_still_trains_goes_on() -> None:
    at_work = [CohortMember("withdrawn", ANNA, reason="no data"), CohortMember("training", ME)]
    standstill = StalledRound(NAMES.get)
    for now in (0.0, 3600.0, 86_400.0):
        assert standstill.hopeless_because(at_work, {ME, ANNA}, now, is_anyone_away=False) == ""


def test_members_that_are_away_are_waited_for_much_longer() -> None:
    standstill, gone = StalledRound(NAMES.get), [CohortMember("withdrawn", ANNA, reason="no data")]

    def reason(now: float, *, is_anyone_away: bool) -> str:
        return standstill.hopeless_because(gone, {ME}, now, is_anyone_away=is_anyone_away)

    assert reason(1.0, is_anyone_away=True) == ""
    assert reason(1.0 + GIVEN_UP_S, is_anyone_away=True) == ""
    assert reason(1.0 + GIVEN_UP_S, is_anyone_away=False) == "anna gave up (no data)"
    assert reason(1.0 + AWAY_S, is_anyone_away=True)


def test_a_job_waits_for_operators_who_may_still_approve_its_code() -> None:
    given_up = CohortMember("withdrawn", ANNA, reason="diverged")
    unapproved = CohortMember("out", BERT, reason="not approved here", awaits_approval=True)
    worked = CohortMember("fetched", CARL)

    def reason(now: float, *entries: CohortMember) -> str:
        standstill = StalledRound(NAMES.get)
        standstill.hopeless_because(entries, {ANNA}, 0.0, is_anyone_away=False)
        return standstill.hopeless_because(entries, {ANNA}, now, is_anyone_away=False)

    assert reason(GIVEN_UP_S, given_up, worked) == "anna gave up (diverged)"
    assert reason(86_400.0, given_up, worked, unapproved) == ""
    assert reason(GIVEN_UP_S, given_up, unapproved) == ""
    assert reason(AWAY_S, given_up, unapproved) == "anna gave up (diverged)"
    failed = CohortMember("withdrawn", ANNA, reason="KeyError at a.py:3", is_final=True)
    assert reason(FINAL_S, failed, unapproved) == "anna gave up (KeyError at a.py:3)"


def test_a_site_that_is_held_up_does_not_keep_a_job_alive_that_needs_a_failed_one() -> None:
    held_up = CohortMember("withdrawn", ANNA, reason=SHARD_MISSING)
    failed = CohortMember("withdrawn", BERT, reason="diverged")
    assert is_only_held_up([held_up], 2), "the other site may be the holder that is off"
    assert is_only_held_up([held_up, failed, CohortMember("fetched", CARL)], 2)
    assert not is_only_held_up([held_up, failed], 2)


def test_a_site_without_data_is_no_reason_to_end_a_job() -> None:
    out = [CohortMember("out", ANNA, reason="no data set 'x' here"), CohortMember("fetched", ME)]
    assert StalledRound(NAMES.get).hopeless_because(out, {ME}, NEVER, is_anyone_away=False) == ""


def test_a_job_that_cannot_do_without_a_restored_site_ends_and_says_why() -> None:
    entries = [CohortMember("out", ANNA, reason=FORGOTTEN_SUMS), CohortMember("fetched", ME)]
    standstill = StalledRound(NAMES.get)
    standstill.hopeless_because(entries, {ME, ANNA}, 0.0, is_anyone_away=False)
    told = standstill.hopeless_because(entries, {ME, ANNA}, GIVEN_UP_S, is_anyone_away=False)
    assert "was restored" in told


def test_many_reasons_are_told_by_how_many_sites_have_them() -> None:
    gone = [CohortMember("withdrawn", site, reason=why) for site, why in ((ANNA, "b"), (BERT, "a"), (CARL, "a"))]
    standstill = StalledRound(NAMES.get)
    standstill.hopeless_because(gone, (), 0.0, is_anyone_away=False)
    told = standstill.hopeless_because(gone, (), GIVEN_UP_S, is_anyone_away=False)
    assert told == "bert, carl gave up (a); anna gave up (b)"


def test_an_error_of_the_code_that_every_site_meets_ends_the_job_though_members_are_away() -> None:
    failed = [CohortMember("withdrawn", site, reason="KeyError at main.py:3", is_final=True) for site in (ANNA, BERT)]

    def reason(entries: list[CohortMember], now: float) -> str:
        return standstill.hopeless_because(entries, {ME}, now, is_anyone_away=True)

    standstill = StalledRound(NAMES.get)
    assert reason(failed, 0.0) == ""
    assert reason(failed, FINAL_S) == "anna, bert gave up (KeyError at main.py:3)"
    assert reason([*failed, CohortMember("fetched", CARL)], GIVEN_UP_S) == "", "it works at CARL"


def test_an_error_of_the_code_is_not_tried_again() -> None:
    bench = alone()
    bench.step(AttemptEnded(1, "a private text", "KeyError at main.py:3", cause="code"))
    bench.run_to(bench.now + 10.0)
    assert bench.machine.value is not None
    assert bench.machine.value.state == "failed"
    assert "KeyError at main.py:3" in bench.machine.value.reason


def test_data_that_were_never_readable_end_the_job_within_seconds() -> None:
    bench = alone()
    bench.around.away = True
    for _ in range(ATTEMPTS_MAX):
        bench.step(AttemptEnded(1, "a private path", "it cannot be read", cause="site"))
        bench.run_to(bench.now + 2.0)
    bench.run_to(bench.now + FINAL_S)
    assert bench.machine.value is not None
    assert bench.machine.value.state == "failed"
    assert "it cannot be read" in bench.machine.value.reason
