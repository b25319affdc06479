"""When quotas are renewed, and what a refusal says."""

from datetime import UTC, datetime
from random import Random
from zoneinfo import ZoneInfo

import pytest

from agent.features.applications.logic.limits.allowance import Allowance
from agent.features.applications.logic.limits.coordinator import Coordinator, StoredUsage
from agent.features.applications.logic.limits.responses import make_error
from agent.features.applications.logic.limits.terms import DAILY
from agent.wire.limit_messages import Grant, Limit, LimitReports

NOON = datetime.fromisoformat("2026-11-10T12:00Z").timestamp()


@pytest.mark.parametrize(
    ("limit", "zone", "start", "hours"),
    [
        (Limit.REQUESTS_PER_DAY, "Europe/Berlin", "2026-10-25T00:00+02:00", 25),
        (Limit.REQUESTS_PER_DAY, "America/Santiago", "2026-09-06T01:00-03:00", 23),
        (Limit.REQUESTS_PER_DAY, "Asia/Kathmandu", "2026-12-31T00:00+05:45", 24),
        (Limit.REQUESTS_PER_MONTH, "Australia/Sydney", "2027-02-01T00:00+11:00", 28 * 24),
    ],
)
def test_a_quota_is_renewed_at_midnight_in_its_time_zone(limit, zone, start, hours):
    allowance = Allowance("shop", {limit: 1}, ZoneInfo(zone), 0, datetime.fromisoformat(start).timestamp(), Random(0))
    assert allowance.admit(0, 0) is None
    allowance.finish(0, 1, 0, 0)
    refusal = allowance.admit(0, hours * 3600 - 1)
    assert refusal.retry_after_s == 1
    assert f"00:00 {zone}" in str(make_error(allowance, refusal, 0))
    assert allowance.admit(0, hours * 3600) is None


def test_a_quota_is_counted_again_in_a_new_time_zone():
    limits = {Limit.REQUESTS_PER_DAY: 100}
    allowance = Allowance("shop", limits, UTC, 0, NOON, Random(0))
    coordinator = Coordinator()
    for zone, used in ((UTC, 100), (ZoneInfo("America/New_York"), 30)):
        coordinator.needs_full_recount = False
        coordinator.configure({"shop": limits}, {"shop": zone}, ["shop"])
        assert coordinator.needs_full_recount
        coordinator.take_recount(DAILY, zone, [StoredUsage("shop", b"site", used, 0)], 0, NOON)
        allowance.set_limits(limits, zone, 0)
        (grant,) = coordinator.answer(b"site", LimitReports((allowance.report(0),)), 0, NOON).grants
        allowance.take_grant(grant, 0)
        assert allowance.meters[Limit.REQUESTS_PER_DAY].used == used


def test_a_refusal_does_not_offer_what_is_left_for_other_sites():
    allowance = Allowance("shop", {Limit.REQUESTS_PER_MINUTE: 2}, UTC, 0, NOON, Random(0))
    report = allowance.report(0)
    allowance.take_grant(Grant("shop", report.run, report.number, NOON, 0.5, 2, ()), 0)
    assert allowance.admit(0, 0) is None
    error = make_error(allowance, allowance.admit(0, 0), 0)
    assert error.headers["x-ratelimit-remaining-requests"] == "0"
    assert "other sites" in str(error)


@pytest.mark.parametrize("limit", [Limit.REQUESTS_PER_MINUTE, Limit.REQUESTS_PER_DAY, Limit.REQUESTS_AT_ONCE])
@pytest.mark.parametrize("share", [0.1, 1.0])
def test_a_site_that_is_cut_off_says_so_unless_the_whole_limit_is_reached(limit, share):
    allowance = Allowance("shop", {limit: 20}, UTC, 0, NOON, Random(0))
    report = allowance.report(0)
    allowance.take_grant(Grant("shop", report.run, report.number, NOON, share, 2, ()), 0)
    allowance.report(1)
    refusals = [allowance.admit(0, 9) for _ in range(21)]
    assert ("is cut off" in str(make_error(allowance, refusals[-1], 9))) == (share < 1)


@pytest.mark.parametrize("share", [0.1, 1.0])
def test_a_huge_request_stops_an_application_for_ten_minutes_also_without_a_coordinator(share):
    allowance = Allowance("shop", {Limit.TOKENS_PER_MINUTE: 1000}, UTC, 0, NOON, Random(0))
    report = allowance.report(0)
    allowance.take_grant(Grant("shop", report.run, report.number, NOON, share, 2, ()), 0)
    assert allowance.admit(0, 0) is None
    allowance.finish(0, 1, 50_000, 0)
    assert make_error(allowance, allowance.admit(0, 0), 0).headers["Retry-After"] == "600"
    assert allowance.admit(0, 600) is None


def count_admitted(allowance, requests):
    admitted = 0
    while admitted < requests and allowance.admit(0, 0) is None:
        allowance.finish(0, 1, 10, 0)
        admitted += 1
    return admitted


@pytest.mark.parametrize("limits", [{Limit.REQUESTS_PER_MONTH: 100}, {Limit.TOKENS_PER_DAY: 1000}], ids=str)
def test_a_restart_gives_no_new_quota_to_a_site_that_has_never_reached_the_coordinator(limits):
    first, restarted = (Allowance("shop", limits, UTC, 0, NOON, Random(0)) for _ in range(2))
    assert count_admitted(first, 30) == 20
    restarted.resume(first.report(0), 0)
    assert count_admitted(restarted, 30) == 0


def test_a_site_that_does_not_hear_the_coordinator_says_at_once_that_it_is_cut_off():
    allowance = Allowance("shop", {Limit.REQUESTS_PER_MONTH: 100}, UTC, 0, NOON, Random(0))
    count_admitted(allowance, 30)
    allowance.report(0)
    assert not allowance.admit(0, 0).is_cut_off
    allowance.note_cut_off()
    assert allowance.admit(0, 0).is_cut_off
