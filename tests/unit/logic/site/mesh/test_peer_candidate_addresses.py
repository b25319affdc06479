"""Discovered addresses are limited in number, treated fairly, and retried with back-off."""

from random import Random

import pytest

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.site.mesh.peer_candidate_addresses import (
    AGAIN_MIN_S,
    AGE_MAX_S,
    ANSWERED_MAX,
    ATTEMPTS_MAX,
    CONFIGURED_MAX,
    HELLO_RETRY,
    PER_SENDER_MAX,
    UNTRUSTED_MAX,
    Discovery,
)
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.membership_records import Endpoint

SITE, OTHER = SiteId(b"\1" * 32), SiteId(b"\2" * 32)


def endpoint(number: int = 1, host: str = "") -> Endpoint:
    return Endpoint(host or f"10.{number // 62500}.{number // 250 % 250}.{number % 250}", 7411, 7412)


def site(number: int) -> SiteId:
    return SiteId(number.to_bytes(32, "big"))


def discovery() -> Discovery:
    return Discovery(Random(1))


def announce(hints: Discovery, number: int, now: float = 0.0, sender: str = "") -> None:
    """An advert of the host that has the address, unless another ``sender`` says so."""
    where = endpoint(number)
    hints.learn(where, "mdns", site(number), now, sender=sender or where.host, sequence=1)


def test_a_failed_greeting_is_repeated_ever_more_slowly_but_for_ever() -> None:
    hints, now, waits = discovery(), 0.0, []
    hints.learn(endpoint(), "seed", None, now)
    for _ in range(20):
        assert [hint.endpoint for hint in hints.take_due(now, set())] == [endpoint()]
        assert hints.take_due(now, set()) == [], "one at a time"
        hints.attempt_ended(endpoint(), "Connection refused", None, now, cause=UnreachableReason.REFUSED)
        waits.append(hints.wake_at() - now)
        now = hints.wake_at()
    assert waits[0] < 1.1
    assert waits[-1] <= HELLO_RETRY.max_s
    (hint,) = hints.hints
    assert (hint.cause, hint.detail, hint.attempts) == (UnreachableReason.REFUSED, "Connection refused", 20)
    assert hints.outcomes == {("seed", UnreachableReason.REFUSED): 20}


def test_a_changed_network_makes_every_failed_hint_due_at_once() -> None:
    hints, now = discovery(), 0.0
    hints.learn(endpoint(), "seed", None, now)
    for _ in range(8):
        now = hints.wake_at()
        hints.take_due(now, set())
        hints.attempt_ended(endpoint(), "no route", None, now, cause=UnreachableReason.NO_ROUTE)
    assert hints.wake_at() > now + 10
    hints.retry_soon(now)
    assert hints.wake_at() == now


def test_whoever_hears_nobody_greets_those_it_had_met_at_once() -> None:
    hints = discovery()
    hints.learn(endpoint(), "mdns", SITE, 0)
    hints.take_due(0, {(endpoint().host, 7411)})
    hints.retry_soon(1)
    assert hints.take_due(1, set()) == []
    hints.retry_soon(1, is_alone=True)
    assert len(hints.take_due(1, set())) == 1


def test_a_living_member_is_not_greeted() -> None:
    hints = discovery()
    hints.learn(endpoint(), "book", SITE, 0)
    assert hints.take_due(0, {(endpoint().host, 7411)}) == []
    assert hints.hints[0].cause is UnreachableReason.MET


def test_a_seed_by_name_is_met_when_who_answered_there_is_alive() -> None:
    hints, where = discovery(), endpoint(host="seed.example.org")
    hints.learn(where, "seed", None, 0)
    assert len(hints.take_due(0, set())) == 1
    hints.attempt_ended(where, "", SITE, 0)
    assert hints.take_due(HELLO_RETRY.max_s + 1, set(), {SITE}) == []
    assert len(hints.take_due(3 * HELLO_RETRY.max_s, set(), set())) == 1, "dead: greeted again"


def test_a_seed_that_is_this_site_says_so_and_is_left_alone() -> None:
    hints, where = discovery(), endpoint(host="me.example.org")
    hints.learn(where, "seed", None, 0)
    hints.take_due(0, set())
    hints.attempt_ended(where, "", SITE, 0, is_me=True)
    assert hints.take_due(HELLO_RETRY.max_s + 1, set(), {SITE}) == []
    assert hints.hints[0].cause is UnreachableReason.MYSELF


def test_one_address_by_several_mechanisms_is_one_hint_with_all_their_names() -> None:
    hints = discovery()
    announce(hints, 1)
    assert hints.hints[0].is_untrusted
    hints.learn(endpoint(), "seed", None, 1)
    assert hints.hints[0].mechanisms == {"mdns", "seed"}
    assert not hints.hints[0].is_untrusted


@pytest.mark.parametrize(("who", "sequence"), [(OTHER, 1), (SITE, 9)])
def test_an_announcement_with_news_is_followed_soon_but_not_faster_than_it_should(who: SiteId, sequence: int) -> None:
    hints = discovery()
    hints.learn(endpoint(), "mdns", SITE, 0, sender="s", sequence=1)
    for now in (0.0, 1.0, 3.0, 7.0):
        hints.take_due(now, set())
        hints.attempt_ended(endpoint(), "refused", None, now)
    assert hints.wake_at() > 10
    hints.learn(endpoint(), "mdns", SITE, 7.1, sender="s", sequence=1)
    assert hints.wake_at() > 10, "nothing new"
    hints.learn(endpoint(), "mdns", who, 7.1, sender="s", sequence=sequence)
    assert hints.wake_at() == 7.0 + AGAIN_MIN_S


def test_a_false_claim_does_not_hide_who_has_answered_there() -> None:
    hints = discovery()
    announce(hints, 1)
    hints.take_due(0, set())
    hints.attempt_ended(endpoint(1), "", site(1), 0)
    hints.learn(endpoint(1), "mdns", OTHER, 1, sender="liar", sequence=99)
    assert hints.hints[0].site == site(1)
    assert hints.take_due(2 * HELLO_RETRY.max_s, set(), {site(1)}) == []


def flood(hints: Discovery, count: int, now: float, senders: int, start: int = 10_000) -> None:
    for number in range(start, start + count):
        announce(hints, number, now, sender=f"sender-{number % senders}")


def loose(hints: Discovery) -> int:
    return sum(hint.is_untrusted for hint in hints.hints)


def fail_all(hints: Discovery, now: float) -> None:
    for hint in hints.take_due(now, set()):
        hints.attempt_ended(hint.endpoint, "no answer", None, now, cause=UnreachableReason.TIMED_OUT)


def test_ten_thousand_lies_of_one_host_leave_room_for_everybody_else() -> None:
    hints = discovery()
    flood(hints, 10_000, 0.0, senders=1)
    assert loose(hints) == PER_SENDER_MAX
    announce(hints, 1)
    assert endpoint(1) in [hint.endpoint for hint in hints.take_due(0, set())], "greeted at once"
    assert hints.turned_away == 10_000 - PER_SENDER_MAX


@pytest.mark.slow
def test_ten_thousand_lies_of_many_hosts_are_few_kept_and_honest_ones_still_get_in() -> None:
    hints = discovery()
    flood(hints, 10_000, 0.0, senders=100)
    assert loose(hints) == UNTRUSTED_MAX
    fail_all(hints, 1.0)
    announce(hints, 1, 1.0)
    assert endpoint(1) in [hint.endpoint for hint in hints.take_due(1.0, set())]
    assert loose(hints) <= UNTRUSTED_MAX


@pytest.mark.slow
def test_the_host_with_most_hints_gives_way_even_before_any_has_failed() -> None:
    hints = discovery()
    flood(hints, 10_000, 0.0, senders=8)
    announce(hints, 1)
    assert endpoint(1) in [hint.endpoint for hint in hints.hints]


def test_what_a_host_says_of_its_own_address_is_tried_first() -> None:
    hints = discovery()
    flood(hints, 40, 0.0, senders=40)
    announce(hints, 1)
    assert hints.take_due(0, set())[0].endpoint == endpoint(1)


@pytest.mark.slow
def test_lies_displace_neither_what_is_configured_nor_who_has_answered() -> None:
    hints = discovery()
    for number in range(4):
        hints.learn(endpoint(number), "seed", None, 0)
    for number in range(4, 8):
        announce(hints, number)
    for hint in hints.take_due(0, set()):
        hints.attempt_ended(hint.endpoint, "", site(1), 0)
    for number in range(20):
        flood(hints, 500, float(number), senders=100, start=10_000 + 500 * number)
        fail_all(hints, float(number))
    kept = {hint.endpoint for hint in hints.hints}
    assert {endpoint(number) for number in range(8)} <= kept
    assert len(hints.hints) <= 8 + UNTRUSTED_MAX


def test_few_loose_hints_are_greeted_at_once_and_a_full_table_does_not_spin() -> None:
    hints = discovery()
    flood(hints, 100, 0.0, senders=100)
    assert len(hints.take_due(0, set())) == ATTEMPTS_MAX
    assert hints.take_due(0, set()) == []
    assert hints.wake_at() == NEVER, "the end of a greeting is what wakes it"
    hints.learn(endpoint(1), "seed", None, 0)
    assert len(hints.take_due(0, set())) == 1, "configured ones wait for nobody"


def test_the_members_of_a_large_lan_do_not_pile_up() -> None:
    hints = discovery()
    for number in range(200):
        announce(hints, number, float(number))
        for hint in hints.take_due(float(number), set()):
            hints.attempt_ended(hint.endpoint, "", site(number), float(number))
    assert len(hints.hints) == ANSWERED_MAX
    assert ANSWERED_MAX + UNTRUSTED_MAX == 64


def test_a_loose_hint_is_forgotten_when_its_announcement_has_expired() -> None:
    hints = discovery()
    announce(hints, 1)
    announce(hints, 2, AGE_MAX_S + 1)
    assert [hint.endpoint for hint in hints.hints] == [endpoint(2)]


def test_the_configured_ones_are_bounded_too() -> None:
    hints = discovery()
    for number in range(1000):
        hints.learn(endpoint(number), "book", site(number), 0)
    assert len(hints.hints) == CONFIGURED_MAX


def test_the_end_of_a_greeting_that_nobody_hinted_at_is_nothing() -> None:
    hints = discovery()
    hints.attempt_ended(endpoint(), "", SITE, 0)
    assert hints.hints == []


def test_a_site_that_hears_nobody_goes_through_its_peer_book_slowly_but_wholly() -> None:
    hints, tried_at = discovery(), {}
    for number in range(100):
        hints.learn(endpoint(number), "book", site(number), 0.0)
    while (now := hints.wake_at()) < 60:
        for hint in hints.take_due(now, set()):
            tried_at.setdefault(hint.endpoint, now)
            hints.attempt_ended(hint.endpoint, "no answer", None, now)
    assert sum(at < 1.0 for at in tried_at.values()) <= 10
    assert len(tried_at) == 100


def test_a_seed_that_was_too_slow_gets_more_time() -> None:
    hints = discovery()
    hints.learn(endpoint(), "seed", None, 0.0)
    (hint,) = hints.take_due(0.0, set())
    first_s = hint.timeout_s
    hints.attempt_ended(endpoint(), "late", None, first_s, cause=UnreachableReason.TIMED_OUT)
    assert hint.timeout_s >= 3 * first_s


def test_failing_calls_to_a_lost_member_do_not_put_off_the_search_for_its_successor() -> None:
    hints, tried_at = discovery(), []
    hints.learn(endpoint(), "token", None, 0.0)
    for now in range(300):
        hints.attempt_ended(endpoint(), "another site answers", None, now, is_for_one_site=True)
        if hints.take_due(now, set()):
            tried_at.append(now)
            hints.attempt_ended(endpoint(), "refused", None, now)
    assert len(tried_at) >= 300 / HELLO_RETRY.max_s
