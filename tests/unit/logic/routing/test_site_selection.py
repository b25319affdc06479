"""A sender learns the latency and failures of other sites from its own requests."""

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from agent.foundation.ids import SiteId
from agent.logic.routing import site_selection as module
from agent.logic.routing.score import Prediction
from agent.logic.routing.site_eligibility import ALLOWED, Eligibility, Removal
from agent.logic.routing.site_selection import (
    LATE_IN_A_ROW,
    RETRY_AFTER_S_MAX,
    ExpectedLatency,
    SiteLatency,
    expected,
    is_text_better_away,
)
from agent.logic.serving.outlier_detection import COPY_WAIT_S, PAUSE_S
from agent.wire.gateway_control_messages import PeerHealth, PeerModelLateness, RemoteSite
from agent.wire.messagepack_codec import pack, unpack

KEY = bytes(32)


def verdict(number: int, rtt_ms: float = 5.0, **changes: Any) -> Eligibility:
    site = SiteId(bytes([number]) * 32)
    remote = RemoteSite(site, f"s{number}", "r", "edge", "DE", "h", 1, "alive", False, rtt_ms, 0.0, ())
    return replace(Eligibility(site, f"s{number}", False, "DE", ALLOWED, remote, 10_000), **changes)


ONE, TWO = verdict(1), verdict(2, rtt_ms=50.0)


@pytest.fixture
def site_latency() -> SiteLatency:
    return SiteLatency(Random(1))


def order(site_latency: SiteLatency, now_s: float, *verdicts: Eligibility) -> list[str]:
    return [eligibility.name for eligibility, _ in site_latency.order(KEY, verdicts or (ONE, TWO), {}, now_s)]


def sent(idle_ms: float, service_ms: float = 10.0) -> ExpectedLatency:
    return ExpectedLatency(idle_ms, service_ms)


def late(site_latency: SiteLatency, took_ms: float) -> None:
    """Give the first site enough late answers to rule out chance."""
    for _ in range(LATE_IN_A_ROW):
        site_latency.answered(ONE.site, KEY, sent(15.0), took_ms, 0)


def test_late_answers_in_a_row_count_at_once_and_fade(site_latency: SiteLatency) -> None:
    assert order(site_latency, 0) == ["s1", "s2"]
    late(site_latency, 500.0)
    assert order(site_latency, 0) == ["s2", "s1"]
    assert order(site_latency, 60) == ["s1", "s2"]


def test_a_late_answer_or_two_among_timely_ones_are_chance_and_more_are_not(site_latency: SiteLatency) -> None:
    site_latency.answered(ONE.site, KEY, sent(15.0), 15.0, 0)
    for took_ms in (500.0, 400.0):
        site_latency.answered(ONE.site, KEY, sent(15.0), took_ms, 0)
        assert order(site_latency, 0) == ["s1", "s2"]
    site_latency.timed_out(ONE.site, KEY, sent(15.0), 600.0, 0)
    assert order(site_latency, 0) == ["s2", "s1"]
    assert site_latency.predict(KEY, ONE, 0, 0).queue_ms == 385.0, "the least of them"


def test_the_first_answer_of_a_site_may_be_late_by_chance_too(site_latency: SiteLatency) -> None:
    site_latency.answered(ONE.site, KEY, sent(15.0), 500.0, 0)
    assert order(site_latency, 0) == ["s1", "s2"]


def test_one_timely_answer_does_not_wipe_out_a_late_one(site_latency: SiteLatency) -> None:
    late(site_latency, 1015.0)
    site_latency.answered(ONE.site, KEY, sent(15.0), 15.0, 0)
    assert 800 < site_latency.predict(KEY, ONE, 0, 0).queue_ms < 1000


def test_a_removed_site_is_never_asked_however_good(site_latency: SiteLatency) -> None:
    out = verdict(1, removed=Removal("policy", "no"))
    assert order(site_latency, 0, out, TWO) == ["s2"]


def test_a_site_that_cannot_be_reached_comes_last_until_one_request_tries_it(site_latency: SiteLatency) -> None:
    site_latency.unreachable(ONE.site, 0)
    rest_s = PAUSE_S + COPY_WAIT_S
    assert order(site_latency, rest_s - 0.1) == ["s2", "s1"]
    assert order(site_latency, rest_s) == ["s1", "s2"]
    site_latency.sent(ONE.site, rest_s)
    assert order(site_latency, rest_s) == ["s2", "s1"], "one is under way"
    site_latency.reached(ONE.site)
    assert order(site_latency, rest_s) == ["s1", "s2"]


def test_a_long_stall_keeps_no_request_away_after_20_seconds(site_latency: SiteLatency) -> None:
    for _ in range(3):
        site_latency.answered(ONE.site, KEY, sent(15.0), 60_000, 0)
    site_latency.wait_reported(ONE.site, KEY, 60_000, 0)
    assert [order(site_latency, now_s)[0] for now_s in (1, 20)] == ["s2", "s1"]


def test_a_site_that_names_a_time_is_left_alone_until_then(site_latency: SiteLatency) -> None:
    site_latency.busy(ONE.site, 2.0, 0)
    assert order(site_latency, 1.9) == ["s2", "s1"]
    assert not site_latency.is_trusted(ONE.site, 1.9)
    assert order(site_latency, 2.0) == ["s1", "s2"]
    site_latency.busy(ONE.site, 1e9, 0)
    assert site_latency.is_trusted(ONE.site, RETRY_AFTER_S_MAX)


def test_home_is_left_only_for_a_clear_gain_and_not_returned_to_in_haste(site_latency: SiteLatency) -> None:
    assert not site_latency.is_better_away(KEY, 100.0, 95.0)
    assert not site_latency.is_better_away(KEY, 100.0, None)
    assert site_latency.is_better_away(KEY, 100.0, 50.0)
    assert site_latency.is_better_away(KEY, 100.0, 95.0), "no flapping"
    assert not site_latency.is_better_away(KEY, 90.0, 95.0)
    assert not site_latency.is_better_away(KEY, 100.0, 95.0)


@pytest.mark.parametrize("home_ms", [0.5, 10.0, 10.1, 100.0])
def test_other_sites_are_not_compared_only_if_none_could_be_better(site_latency: SiteLatency, home_ms: float) -> None:
    assert site_latency.stays_home(KEY, home_ms) != site_latency.is_better_away(KEY, home_ms, 0.0)
    assert site_latency.is_better_away(KEY, 100.0, 0.0)
    assert site_latency.stays_home(KEY, home_ms) != site_latency.is_better_away(KEY, home_ms, 0.0)


def test_lateness_stands_in_the_place_of_the_gossiped_queue_and_fades_into_it(site_latency: SiteLatency) -> None:
    assert ONE.remote is not None
    loaded = replace(ONE, remote=replace(ONE.remote, load=0.5))
    assert site_latency.predict(KEY, loaded, 1, 0).queue_ms == 50.0
    late(site_latency, 215.0)
    assert site_latency.predict(KEY, loaded, 1, 0).queue_ms == 210.0
    assert 50.0 < site_latency.predict(KEY, loaded, 1, 19).queue_ms < 80.0


def test_a_site_that_answers_sooner_than_its_distance_is_nearer(site_latency: SiteLatency) -> None:
    site_latency.answered(TWO.site, KEY, sent(60.0), 20.0, 0)
    prediction = site_latency.predict(KEY, TWO, 0, 0)
    assert (prediction.rtt_ms, prediction.queue_ms) == (10.0, 0.0)


def test_near_equals_share_the_requests_and_the_worst_of_them_gets_none(site_latency: SiteLatency) -> None:
    sites = [verdict(number, rtt_ms=5.0 + number / 10) for number in range(1, 5)]
    firsts = {order(site_latency, 0, *sites, TWO)[0] for _ in range(200)}
    assert firsts == {"s1", "s2", "s3"}


def test_memory_is_bounded(site_latency: SiteLatency, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LATENESS_MAX", 8)
    monkeypatch.setattr(module, "BUSY_MAX", 4)
    rng = Random(7)
    for step in range(2000):
        site, key = SiteId(rng.randbytes(32)), rng.randbytes(32)
        site_latency.answered(site, key, sent(1.0), 2.0, step)
        site_latency.busy(site, 1.0, step)
        site_latency.busy(site, 1.0, step)
        site_latency.is_better_away(key, 100.0, 1.0)
    sizes = [len(site_latency._lateness), len(site_latency._busy_until), len(site_latency._away)]
    assert sizes == [8, 4, 8]


def test_a_sender_that_waited_in_vain_turns_to_another(site_latency: SiteLatency) -> None:
    for _ in range(LATE_IN_A_ROW):
        site_latency.timed_out(ONE.site, KEY, sent(15.0), 400.0, 0)
    assert order(site_latency, 0) == ["s2", "s1"]


def test_patience_is_what_nineteen_of_twenty_answers_need(site_latency: SiteLatency) -> None:
    assert site_latency.hedge_delay_ms(KEY, ONE, 0) == 15.0 + module.HEDGE_UNKNOWN_MS
    rng = Random(3)
    for step in range(5000):
        site_latency.answered(ONE.site, KEY, sent(15.0), 15.0 + rng.uniform(0, 100), step / 10)
    assert 100 < site_latency.hedge_delay_ms(KEY, ONE, 0) < 120


def test_patience_is_no_longer_for_a_run_time_that_its_answers_have_shown(site_latency: SiteLatency) -> None:
    for _ in range(400):
        site_latency.answered(ONE.site, KEY, sent(15.0), 115.0, 0)
    before_ms = site_latency.hedge_delay_ms(KEY, ONE, 0)
    slower = replace(ONE, service_us=80_000)
    assert site_latency.hedge_delay_ms(KEY, slower, 0) == pytest.approx(before_ms)
    site_latency.answered(ONE.site, KEY, expected(slower, 0), 115.0, 0)
    assert site_latency.hedge_delay_ms(KEY, slower, 0) == pytest.approx(before_ms, rel=0.1)


def test_patience_is_longer_for_a_run_time_that_no_answer_has_shown(site_latency: SiteLatency) -> None:
    for _ in range(400):
        site_latency.answered(ONE.site, KEY, sent(15.0), 15.0, 0)
    assert site_latency.hedge_delay_ms(KEY, replace(ONE, service_us=90_000), 0) >= 95.0 + 90.0 / 4


def test_what_was_learned_can_be_told_and_is_worth_telling_only_for_a_while(site_latency: SiteLatency) -> None:
    late(site_latency, 515.0)
    site_latency.unreachable(TWO.site, 0)
    assert (site_latency.peers_known(1.0), site_latency.pairs_known(1.0)) == (
        (PeerHealth(TWO.site, "open", PAUSE_S + COPY_WAIT_S - 1.0),),
        (PeerModelLateness(ONE.site, KEY, 500.0, 0.9, 10.0, 1.0),),
    )
    site_latency.reached(TWO.site)
    assert not site_latency.peers_known(100.0)
    assert not site_latency.pairs_known(100.0)


def test_what_the_senders_own_requests_take_before_one_is_not_lateness(site_latency: SiteLatency) -> None:
    for before in range(12):
        took_ms = 15.0 + 10.0 * before
        site_latency.answered(ONE.site, KEY, expected(ONE, before), took_ms, 0)
    assert site_latency.predict(KEY, ONE, 0, 0).queue_ms == 0.0
    assert order(site_latency, 0) == ["s1", "s2"]


def test_a_site_that_runs_several_at_once_is_not_nearer_for_it(site_latency: SiteLatency) -> None:
    for before in range(12):
        site_latency.answered(ONE.site, KEY, expected(ONE, before), 15.0, 0)
    assert site_latency.predict(KEY, ONE, 0, 0).rtt_ms == 5.0


def test_what_was_measured_against_another_run_time_says_nothing(site_latency: SiteLatency) -> None:
    by_warm_up = replace(ONE, service_us=8)
    for before in range(12):
        sent_ = expected(by_warm_up, before)
        site_latency.answered(ONE.site, KEY, sent_, 5.0 + 10.0 * (before + 1), 0)
    assert site_latency.predict(KEY, by_warm_up, 0, 0).queue_ms > 90.0
    assert order(site_latency, 0, by_warm_up, TWO) == ["s2", "s1"]
    assert order(site_latency, 0, ONE, TWO) == ["s1", "s2"]
    assert site_latency.predict(KEY, ONE, 0, 0).queue_ms == 0.0


def test_a_site_that_is_late_stays_so_whatever_run_time_it_tells(site_latency: SiteLatency) -> None:
    """A queue makes runs slower as well: the run time that is told goes up and down with it."""
    slower = replace(ONE, service_us=21_000)
    for step in range(20):
        told = slower if step % 2 else ONE
        site_latency.answered(ONE.site, KEY, expected(told, 0), 515.0, step)
        if step >= LATE_IN_A_ROW:
            for now in (ONE, slower):
                assert 450 < site_latency.predict(KEY, now, 0, step).queue_ms <= 500
                assert order(site_latency, step, now, TWO) == ["s2", "s1"]


def test_what_a_member_claims_of_itself_can_be_told(site_latency: SiteLatency) -> None:
    boastful = replace(ONE, service_us=2**62)
    for _ in range(LATE_IN_A_ROW):
        site_latency.answered(ONE.site, bytes(8), expected(boastful, 3), 1.0, 0)
    (pair,) = site_latency.pairs_known(0)
    assert unpack(PeerModelLateness, pack(pair)) == pair


def test_a_conversation_returns_unless_another_site_is_clearly_better(site_latency: SiteLatency) -> None:
    knowing = replace(TWO, knows_prompt=True, wait_us=0, service_us=200_000)
    for service_us, first in ((190_000, "s2"), (100_000, "s1")):
        other = replace(ONE, wait_us=0, service_us=service_us)
        assert order(site_latency, 0.0, other, knowing)[0] == first
    site_latency.unreachable(knowing.site, 0.0)
    assert order(site_latency, 0.0, other, knowing) == ["s1", "s2"]


@pytest.mark.parametrize(
    ("home_knows", "best_knows", "home_ms", "is_away"),
    [
        (False, False, 120, False),
        (False, False, 200, True),
        (False, True, 90, True),
        (False, True, 60, False),
        (True, True, 120, False),
        (True, False, 200, True),
    ],
)
def test_a_text_leaves_home_for_a_clear_gain_or_for_the_site_that_knows_it(
    home_ms: float, *, home_knows: bool, best_knows: bool, is_away: bool
) -> None:
    home = replace(ONE, knows_prompt=home_knows), Prediction(0.0, 0.0, home_ms, 0.0)
    best = replace(TWO, knows_prompt=best_knows), Prediction(0.0, 0.0, 100.0, 0.0)
    assert is_text_better_away(home, best) is is_away
