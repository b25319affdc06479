"""An older site never begins a job whose classes must move, unless the job trains and its author is warned."""

from dataclasses import replace

import pytest

from agent.daemon.jobs.moved_classes import decide_move, report_readiness
from agent.foundation.errors import Malformed, Refused
from agent.foundation.fleet_answers import FleetAnswers
from agent.logic.election.committee_selection import CommitteeCandidate
from tests.unit.workers.recipes_bench import JOB

SEATS = {name: CommitteeCandidate(name.encode(), "north", "edge") for name in ("a", "b", "c", "new")}
READY = FleetAnswers({"new": {"has_data": True, "can_begin": True}})
UNAPPROVED = FleetAnswers({"new": {"has_data": True, "can_begin": False}})
WITHOUT_DATA = FleetAnswers({"new": {"has_data": False, "can_begin": False}})
UNKNOWN = FleetAnswers(not_asked=["new"])


def decide(found, **fields):
    return decide_move(replace(JOB, **fields), "a, b, c", found, SEATS)


@pytest.mark.parametrize(("before", "after"), [(b"a b c", b"a b new"), (b"new a b", b"new a b"), (b"a", b"a")])
def test_a_ready_site_joins_a_committee_of_several(before, after):
    plan = decide(READY, committee=tuple(before.split()))
    assert plan.job.committee == tuple(after.split())
    assert plan.keeps_guard
    assert not plan.warning


@pytest.mark.parametrize("found", [UNAPPROVED, WITHOUT_DATA, UNKNOWN])
def test_training_does_not_depend_on_a_site_that_is_not_ready(found):
    plan = decide(found)
    assert not plan.keeps_guard
    assert "runs at a, b, c" in plan.warning


@pytest.mark.parametrize("found", [UNAPPROVED, UNKNOWN])
def test_an_evaluation_always_keeps_the_guard(found):
    plan = decide(found, evaluate_only=True)
    assert plan.keeps_guard
    assert "may fail" in plan.warning


def test_the_warning_names_the_upgraded_site_and_what_it_lacks():
    assert "when new can respond" in decide(UNKNOWN).warning
    assert "allow the code" not in decide(UNKNOWN).warning
    assert "end a drain at new" in decide(UNAPPROVED).warning


def test_an_evaluation_that_no_site_can_begin_is_refused():
    with pytest.raises(Refused, match="confuse the classes"):
        decide(WITHOUT_DATA, evaluate_only=True)


@pytest.mark.parametrize("arguments", [{}, {"body": 1}, {"body": "ä"}, {"body": ""}, {"body": "AAAA"}])
def test_a_question_without_a_job_is_refused(arguments):
    with pytest.raises(Malformed):
        report_readiness(None, arguments)
