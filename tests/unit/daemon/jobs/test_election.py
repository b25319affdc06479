"""``agent.daemon.jobs.election``: what an operator is told about a job without an aggregator."""

from typing import Any

from agent.daemon.jobs.election import MemberReport, explained
from agent.logic.federation.rounds.aggregator_takeover import (
    CANNOT_AGGREGATE,
    NOT_ALLOWED,
    NOT_APPROVED,
    STILL_FETCHING,
    STILL_READING,
)
from agent.wire.mesh_calls import JobProgressReply


def member(name: str, **standing: Any) -> MemberReport:
    return MemberReport(name, JobProgressReply(None, 30.0, **standing))


def silent(name: str) -> MemberReport:
    return MemberReport(name, silent_because="it does not answer")


def test_members_that_do_not_answer_are_named_if_the_rest_is_no_majority() -> None:
    found = explained("j-1", [member("a"), silent("b"), silent("c")])
    assert found["why"] == "2 of the committee's 3 members must vote, and b, c do not"
    assert "atoll job recover j-1" in found["mend"]
    assert [row["state"] for row in found["committee"]] == ["able", "silent", "silent"]
    assert explained("j-1", [member("a"), member("b"), silent("c")])["cause"] == "under_way"


def test_sites_that_several_members_have_asked_count_once() -> None:
    unable = {"cannot_aggregate": CANNOT_AGGREGATE, "declined": ((NOT_APPROVED, 4),)}
    found = explained("j-1", [member(name, **unable) for name in "abc"])
    assert found["cause"] == "no_candidate"
    assert found["why"].startswith(f'none of the 7 sites asked can aggregate: 4 say "{NOT_APPROVED}"')
    assert "approve" in found["mend"]


def test_collisions_and_slow_majorities_are_told_apart() -> None:
    assert explained("j", [member("a", collisions=3), member("b")])["cause"] == "collisions"
    cut_off = [member("a", has_majority=False), member("b", cannot_aggregate=CANNOT_AGGREGATE)]
    assert explained("j", cut_off)["cause"] == "out_of_reach"


def test_a_member_of_an_older_version_votes_and_may_be_able_to_aggregate() -> None:
    unable = member("a", cannot_aggregate=CANNOT_AGGREGATE)
    found = explained("j", [unable, MemberReport("old"), silent("c")])
    assert (found["cause"], found["committee"][1]["state"]) == ("under_way", "unknown")


def test_nobody_is_asked_for_an_approval_that_may_have_been_given() -> None:
    undecided = [member(name, cannot_aggregate=NOT_APPROVED) for name in "ab"]
    for why in (STILL_READING, STILL_FETCHING):
        assert explained("j", [*undecided, member("c", cannot_aggregate=why)])["mend"].startswith("wait")
    assert explained("j", [*undecided, silent("c")])["mend"].startswith("if the code is approved at c,")
    assert "approve the" not in explained("j", [member("a", cannot_aggregate=NOT_ALLOWED)])["mend"]


def test_nobody_is_told_to_start_or_revoke_a_revoked_member():
    revoked = [MemberReport(name, silent_because="it was revoked or retired") for name in "ab"]
    for reports in (revoked[:1], [*revoked, member("c")]):
        mend = explained("j", reports)["mend"]
        assert "atoll job recover j" in mend
        assert "start" not in mend
        assert "revoke" not in mend
    assert explained("j", [*revoked, silent("c")])["mend"].startswith("start c,")
