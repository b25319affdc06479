"""Members that are reached by TLS but not by UDP, or the reverse, are reported."""

from dataclasses import replace

import pytest

from agent.foundation.ids import SiteId
from agent.logic.membership.member import Member, State
from agent.logic.site.mesh.blocked_port_detection import UDP_EXPECTED_S, Reachability
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.limits import MEMBERS_MAX
from agent.wire.membership_records import Endpoint, Signed, SiteRecord

SITE = SiteId(b"\1" * 32)
RECORD = SiteRecord(SITE, 1, 1, 1, "alive", Endpoint("10.0.0.1", 7411, 7412), 0.0, 1.0, (), b"\0" * 8)
MEMBER = Member(SITE, "alive", RECORD, Signed(b"", b"\0" * 64), 0.01, 0.0, is_relayed=False)


def reachability(cause: UnreachableReason) -> Reachability:
    found = Reachability()
    found.record_call(SITE, 1.0, cause, "words")
    return found


def test_a_member_reached_both_ways_has_no_fault_and_one_never_called_neither() -> None:
    assert reachability(UnreachableReason.ANSWERED).fault(MEMBER, 100.0) is None
    assert Reachability().fault(MEMBER, 100.0) is None
    assert Reachability().last_call(SITE) is None


def test_datagrams_that_do_not_come_back_are_named() -> None:
    answered = reachability(UnreachableReason.ANSWERED)
    assert answered.fault(replace(MEMBER, is_relayed=True), 1.0) is UnreachableReason.UDP_BLOCKED
    silent = replace(MEMBER, rtt_s=None)
    assert answered.fault(silent, 1.0) is None, "too early to say"
    assert answered.fault(silent, UDP_EXPECTED_S + 1) is UnreachableReason.UDP_BLOCKED


def test_calls_that_fail_while_datagrams_come_back_are_named() -> None:
    assert reachability(UnreachableReason.TIMED_OUT).fault(MEMBER, 100.0) is UnreachableReason.TLS_BLOCKED


def test_a_call_that_failed_while_a_member_was_down_is_forgotten_when_it_is_back() -> None:
    failed = reachability(UnreachableReason.REFUSED)
    back = replace(MEMBER, changed_at=2.0)
    assert failed.fault(back, 100.0) is None
    assert failed.current_call(back) is None
    suspect = replace(back, state="suspect")
    assert failed.current_call(suspect) is not None, "it goes down: the call failed because of that"
    failed.record_call(SITE, 3.0, UnreachableReason.REFUSED, "words")
    assert failed.fault(back, 100.0) is UnreachableReason.TLS_BLOCKED


@pytest.mark.parametrize(
    "cause",
    [
        UnreachableReason.WE_REVOKED,
        UnreachableReason.WE_EXPIRED,
        UnreachableReason.EXPIRED,
        UnreachableReason.TURNED_AWAY,
    ],
)
def test_who_answers_and_refuses_is_no_firewall(cause: UnreachableReason) -> None:
    assert reachability(cause).fault(MEMBER, 100.0) is cause


@pytest.mark.parametrize("state", ["dead", "left"])
def test_of_the_dead_nothing_is_expected(state: State) -> None:
    assert reachability(UnreachableReason.TIMED_OUT).fault(replace(MEMBER, state=state), 100.0) is None


def test_it_is_bounded() -> None:
    found = Reachability()
    for number in range(MEMBERS_MAX + 1):
        found.record_call(SiteId(number.to_bytes(32, "big")), 0.0, UnreachableReason.ANSWERED, "")
    assert found.last_call(SiteId(bytes(32))) is None
    assert found.last_call(SiteId((1).to_bytes(32, "big"))) is not None
