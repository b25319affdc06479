"""Reports and recounts tell of the same requests, which must count once."""

from agent.features.applications.logic.limits.tally import Tally
from agent.wire.limit_messages import Count, Limit


def report(tally, total, pending, since, now, run=b"first", known=0):
    tally.take_count(b"site", run, Count(Limit.REQUESTS_PER_DAY, 1, total, pending, 0, known), since, now)


def test_a_report_whose_answer_was_lost_counts_once():
    tally = Tally()
    report(tally, 5, 5, since=0, now=1)
    report(tally, 7, 7, since=0, now=2)
    assert tally.used == 7


def test_a_site_that_returns_after_its_usage_was_recounted_counts_once():
    tally = Tally()
    report(tally, 5, 5, since=0, now=1)
    tally.take_stored(b"site", 105, now=60)
    report(tally, 105, 100, since=2, now=61, known=5)
    assert tally.used == 105


def test_a_restored_site_adds_to_what_it_has_forgotten():
    tally = Tally()
    report(tally, 50, 50, since=0, now=1)
    report(tally, 3, 3, since=9, now=10, run=b"second")
    tally.take_stored(b"site", 3, now=11)
    assert tally.used == 53


def test_a_new_coordinator_goes_on_from_the_last_grant():
    tally = Tally()
    report(tally, 10, 2, since=0, now=1, known=500)
    report(tally, 11, 1, since=2, now=3, known=502)
    assert tally.used == 503
