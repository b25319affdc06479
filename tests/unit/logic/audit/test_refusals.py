"""Refusals in the audit log: equal ones share an entry, and the report of what left is not about them."""

from agent.foundation.ids import SiteId
from agent.logic.audit.egress_report import EgressReport
from agent.logic.audit.hash_chain import AuditEntry
from agent.logic.audit.refusals import AGAIN_S, REFUSALS_MAX, Refusals, RefusedRequests, decision_about, refusal_in

HERE = SiteId(bytes(31) + b"\1")


def test_equal_refusals_share_an_entry() -> None:
    refusals = Refusals()
    for _ in range(3):
        refusals.note("digits:1", "shop", "only in DE")
    refusals.note("digits:1", "camera", "only in DE")
    assert list(refusals.take(5.0)) == [
        RefusedRequests("digits:1", "shop", "only in DE", 3),
        RefusedRequests("digits:1", "camera", "only in DE", 1),
    ]
    refusals.note("digits:1", "shop", "only in DE")
    assert not list(refusals.take(6.0))
    assert list(refusals.take(5.0 + AGAIN_S)) == [RefusedRequests("digits:1", "shop", "only in DE", 1)]


def test_different_refusals_are_limited_and_forgotten_when_they_are_over() -> None:
    refusals = Refusals()
    for number in range(REFUSALS_MAX + 9):
        refusals.note(f"m:{number}", "shop", "no")
    *single, others = refusals.take(0.0)
    assert len(single) == REFUSALS_MAX
    assert (others.subject, others.count) == ("others", 9)
    assert not list(refusals.take(AGAIN_S))
    refusals.note("new:1", "shop", "no")
    assert [refusal.subject for refusal in refusals.take(AGAIN_S + 1)] == ["new:1"]


def test_an_entry_says_what_was_refused_and_is_not_reported_as_data_that_left() -> None:
    refusal = RefusedRequests("digits:1", "site a: b", "only in DE, FR; the site is in US: no", 12)
    decision = decision_about(refusal, HERE)
    assert refusal_in(decision) == RefusedRequests("digits:1", "site a b", "only in DE, FR; the site is in US: no", 12)
    report = EgressReport()
    report.add(AuditEntry(1, bytes(32), 0, decision))
    assert report.lines(lambda _: None, ()) == []


def test_long_reasons_are_cut_to_what_an_entry_holds() -> None:
    decision = decision_about(RefusedRequests("m" * 300, "w" * 300, "y" * 999), HERE)
    assert len(decision.subject) == len(decision.detail) == 200
    assert refusal_in(decision) is not None
