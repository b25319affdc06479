"""The site finds out how many requests an engine runs, and follows when that changes."""

from agent.features.model_servers.logic.engine_capacity import CapacityEstimate, EngineLoad


def saturate(estimate, real, seconds):
    """Return the estimate after each second, while clients send as many requests as the site lets through."""
    found = []
    for _ in range(seconds):
        estimate.take(EngineLoad(min(estimate.requests, real), max(0, estimate.requests - real)))
        found.append(estimate.requests)
    return found


def test_it_stays_close_above_what_the_engine_runs():
    estimate = CapacityEstimate(256)
    for real in (40, 3, 120):
        assert all(real <= requests <= 1.25 * real + 1 for requests in saturate(estimate, real, 40)[20:])
    assert saturate(estimate, 1000, 10)[-1] == 256


def test_one_report_of_waiting_requests_changes_nothing_and_a_full_cache_stops_the_growth():
    estimate = CapacityEstimate(256)
    estimate.take(EngineLoad(2, 30))
    assert estimate.requests == 256
    estimate.take(EngineLoad(20, 12))
    estimate.take(EngineLoad(20, 0, cache_share=0.97))
    assert estimate.requests == 20
