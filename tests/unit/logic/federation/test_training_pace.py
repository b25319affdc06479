"""The figures of a job's training, against sums made by hand."""

from dataclasses import astuple, replace

import pytest

from agent.logic.federation.state.job_register_transitions import Contribution
from agent.logic.federation.training_pace import last_round, lengths_s, measure, read_work, usual_round_s
from agent.wire.catalog_documents import JobLength
from agent.wire.training_work import TimeSpent, Work, WorkTotals
from tests.unit.logic.federation.federated_site import ANNA, BERT, contributions, digest


def update(site, tokens, seconds, loss=None, made_for=0, unit="tokens"):
    return Contribution(site, digest("u"), 10, round=made_for, work=Work(tokens, unit, 5, seconds, loss))


def committed(number, took_s, *entries, passes=0.0):
    _, _, content = contributions(number, None, *entries)
    return read_work(replace(content, took_ms=1000 * took_s, totals=WorkTotals(passes=passes)))


def pace_of(*rounds):
    return measure(rounds, lengths_s(rounds))


def test_the_job_is_measured_in_the_rounds_time_and_a_site_in_its_own():
    pace = pace_of(
        committed(1, 10, update(ANNA, 300, 3.0, 9.0), update(BERT, 100, 8.0, 9.0)),
        committed(2, 30, update(ANNA, 300, 7.0, 1.0), update(BERT, 100, 24.0, 5.0)),
    )
    assert (pace.per_s, pace.unit, pace.round_s, pace.train_loss) == (20.0, "tokens", 20.0, 2.0)
    assert [(site.per_s, site.training_share) for site in pace.sites] == [(60.0, 0.25), (6.25, 0.8)]
    assert pace.training_share == pytest.approx(0.525)


def test_a_round_without_a_length_is_in_no_rate_of_the_job():
    paused = committed(2, 0, update(ANNA, 700, 7.0))
    pace = pace_of(committed(1, 10, update(ANNA, 500, 5.0)), paused)
    assert (pace.per_s, pace.training_share) == (50.0, 0.5)
    pace = pace_of(paused)
    assert (pace.per_s, pace.training_share, pace.round_s, pace.train_loss) == (None,) * 4
    assert pace.sites[0].per_s == 100.0


def test_a_late_update_is_spread_over_its_rounds_and_a_new_site_only_over_its_own():
    first = committed(1, 10)
    second = committed(2, 10, update(ANNA, 100, 15.0, made_for=1), update(BERT, 100, 9.0))
    assert [site.training_share for site in pace_of(first, second).sites] == [0.75, 0.9]
    assert [site.training_share for site in pace_of(second).sites] == [None, 0.9]


def test_the_rest_of_the_time_is_divided_as_the_site_has_measured_it():
    def shares(spent):
        entry = Contribution(ANNA, digest("u"), 10, work=Work(100, "tokens", 5, 4.0, spent=spent))
        found = pace_of(committed(1, 10, entry)).sites[0].time_shares
        return found and astuple(found)

    assert shares(TimeSpent(1.0, 0.5, 0.2, 3.0)) == pytest.approx((0.1, 0.05, 0.02, 0.3, 0.13))
    assert shares(TimeSpent(2.0, 0.0, 0.0, 10.0)) == pytest.approx((0.1, 0, 0, 0.5, 0)), "the round before was longer"
    assert shares(None) is None


def test_a_job_without_work_has_the_share_of_time_and_a_protected_one_nothing():
    plain = Contribution(ANNA, digest("u"), 10, (("train_s", 4.0),))
    weighted = replace(plain, work=Work(1000, "samples", 0, 0.0))
    for entry, share in ((plain, 0.4), (weighted, 0.4), (replace(plain, metrics=()), None)):
        pace = pace_of(committed(1, 10, entry))
        assert (pace.training_share, pace.per_s, pace.sites[0].per_s) == (share, None, None)


@pytest.mark.parametrize("other", [update(BERT, 1, 1.0, unit="samples"), Contribution(BERT, digest("u"), 10)])
def test_the_job_has_no_rate_unless_all_sites_count_the_same_thing(other):
    assert pace_of(committed(1, 10, update(ANNA, 100, 1.0), other)).per_s is None


def test_the_largest_losses_and_the_shortest_times_give_no_infinity():
    pace = pace_of(committed(1, 10, update(ANNA, 2**40, 5e-324, 1e308), update(BERT, 2**40, 1.0, 1e308)))
    assert (pace.train_loss, pace.sites[0].per_s) == (1e308, None)


def test_a_job_with_epochs_ends_at_the_pace_of_its_last_rounds():
    rounds = [committed(4, 10, passes=0.8), committed(6, 10, passes=1.0)]
    assert last_round(JobLength(10_000, 2), rounds) == 16
    assert last_round(JobLength(10_000, 2), rounds[1:]) == 12
    assert last_round(JobLength(9, 2), rounds) == 9
    assert last_round(JobLength(10_000, 2), []) is None
    assert last_round(JobLength(7, 0), []) == 7


def test_a_short_first_round_says_nothing_of_the_next():
    assert usual_round_s([committed(1, 20)]) is None
    assert usual_round_s([committed(1, 20), committed(2, 3), committed(3, 0)]) == 3.0
