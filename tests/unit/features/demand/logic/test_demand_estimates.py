"""The estimate of a request rate."""

import numpy as np
import pytest

from agent.features.demand.logic.estimates import RequestRate


def steady_rate(per_s, span_s, counts):
    rate = RequestRate()
    for number in range(1, counts + 1):
        rate.add(per_s * span_s, span_s, number * span_s)
    return rate


@pytest.mark.parametrize("span_s", [1, 4, 300])
@pytest.mark.parametrize("counts", [1, 100])
def test_a_rate_is_right_from_the_first_count_until_the_next_is_due(span_s, counts):
    assert steady_rate(5, span_s, counts).per_s((counts + 1) * span_s) == pytest.approx(5)


def test_a_rate_falls_within_seconds_after_demand_ends():
    assert steady_rate(5, 1, 600).per_s(615) < 1.5


def test_a_rate_rises_within_seconds_in_a_crowd():
    rate = steady_rate(1, 1, 600)
    for now in range(601, 611):
        rate.add(50, 1, now)
    assert rate.per_s(610) > 30


def test_chance_hardly_moves_a_rate():
    rate = RequestRate()
    estimates = []
    for now, requests in enumerate(np.random.default_rng(1).poisson(1, 3000).tolist()):
        if requests:
            rate.add(requests, 1, now)
        estimates.append(rate.per_s(now))
    assert np.quantile(estimates[600:], [0.01, 0.99]) == pytest.approx(1, abs=0.1)
