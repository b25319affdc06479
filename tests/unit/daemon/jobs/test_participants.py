"""The list of a job's participants names the sites that it leaves out, and those that a job waits for."""

from unittest.mock import AsyncMock, Mock

import pytest

from agent.daemon.jobs import participants
from agent.daemon.jobs.participants import ASKED_MAX, JobCohorts
from agent.logic.bundles.error_summary import DISK_FULL
from agent.wire.answers.jobs import ParticipantRow, RoundRow
from agent.wire.membership_records import Feature
from agent.wire.mesh_calls import COHORT_TOLD_MAX, CohortReport, CohortReportEntry, NoticeReply


@pytest.fixture(autouse=True)
def _names(monkeypatch):
    monkeypatch.setattr(participants, "name_of", lambda _, site: site.decode())
    monkeypatch.setattr(participants, "own_reasons", lambda _: [])


async def list_participants(count, state, reported="", features=0):
    sites = [b"shop-%04d" % number for number in range(count)]
    record = Mock(features=features)
    site = Mock(me=b"hub", is_draining=False)
    site.swim.members.return_value = {
        member: Mock(site=member, state=state, record=record, is_drained=False) for member in sites
    }
    site.identities.is_gone.return_value = False
    site.site_jobs.refusal.return_value = "no data"
    machine = Mock(is_over=False, value=None, committee=(), job=Mock(is_paused=False, sites_per_round=0))
    machine.history.content.return_value = None
    entries = tuple(CohortReportEntry(member, reported, "") for member in sites[:COHORT_TOLD_MAX] if reported)
    machine.aggregation.report.return_value = CohortReport(entries, "")
    mesh = Mock(call=AsyncMock(return_value=(None, Mock(NoticeReply))))
    return await JobCohorts(site, mesh, dict).participants(machine)


@pytest.mark.parametrize(
    ("state", "reported", "shown", "reason"),
    [
        ("alive", "", "waiting", "not_asked"),
        ("dead", "", "offline", "silent"),
        ("alive", "training", "queued", "not_asked"),
    ],
)
async def test_sites_beyond_the_limit_are_named(state, reported, shown, reason):
    found = await list_participants(ASKED_MAX + 2, state, reported, Feature.LAUNCHER)
    assert sum(row["state"] == shown for row in found.rows) == ASKED_MAX
    assert [(group["reason"], group["sites"]) for group in found.unanswered] == [(reason, ["shop-0064", "shop-0065"])]


async def test_sites_beyond_the_aggregators_report_are_named():
    found = await list_participants(COHORT_TOLD_MAX + 1, "alive", "fetched")
    assert [group["sites"] for group in found.unanswered] == [["shop-1000"]]


async def test_a_complete_list_names_no_site():
    found = await list_participants(ASKED_MAX, "alive")
    assert not found.unanswered


@pytest.mark.parametrize(
    ("state", "is_drained", "reported", "cause"),
    [
        ("alive", True, ("training", ""), "drained"),
        ("dead", False, ("training", ""), "offline"),
        ("alive", False, ("withdrawn", DISK_FULL), DISK_FULL),
        ("alive", False, ("training", ""), ""),
    ],
)
async def test_a_job_that_no_site_works_on_says_why(monkeypatch, state, is_drained, reported, cause):
    monkeypatch.setattr(participants, "name_some", lambda _, sites: b", ".join(sites).decode())
    site = Mock(me=b"hub", is_draining=False)
    site.swim.members.return_value = {
        b"shop": Mock(site=b"shop", state=state, is_drained=is_drained, record=Mock(features=0))
    }
    site.identities.is_gone.return_value = False
    site.site_jobs.refusal.return_value = "no data"
    job = Mock(is_paused=False, sites_per_round=0, sites_min=2)
    machine = Mock(is_over=False, value=Mock(state="running"), committee=(), job=job)
    machine.history.content.return_value = None
    entries = CohortReportEntry(b"hub", "fetched", ""), CohortReportEntry(b"shop", *reported)
    machine.aggregation.report.return_value = CohortReport(entries, "2 updates")
    found = await JobCohorts(site, Mock(), dict).participants(machine)
    assert found.stalled_because == (cause and f"waiting for 2 updates; shop: {cause}")
    assert (found.rows[-1].state == "training") == (not cause)


def test_an_ended_job_lists_each_site_of_its_rounds_once():
    own = ParticipantRow(site="berlin", name="berlin", state="over", reason="")
    rounds = [
        {"counted": [{"site": "berlin"}, {"site": "lyon"}], "left_out": []},
        {"counted": [{"site": "lyon"}], "left_out": [{"site": "rome", "name": "rome"}]},
    ]
    rows = participants.with_former_participants([own], [*map(RoundRow.read, rounds)], lambda update: update["site"])
    assert [(row["name"], row["state"]) for row in rows] == [("berlin", "over"), ("lyon", "over"), ("rome", "over")]
