from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.logic.election.round_trips import TIMEOUT_MAX_S, TIMEOUT_MIN_S, RoundTrips

A, B, C = MEMBERS = tuple(SiteId(letter * 32) for letter in (b"a", b"b", b"c"))


def test_a_slow_minority_delays_no_phase_and_a_slow_majority_does() -> None:
    trips = RoundTrips(Rng(1))
    for site, took_s in ((A, 0.01), (B, 0.02), (C, 5.0)):
        trips.answered(site, took_s)
    assert trips.phase_timeout_s(MEMBERS) == TIMEOUT_MIN_S
    assert trips.call_timeout_s(C, MEMBERS) == 20.0
    trips.answered(B, 5.0)
    assert trips.phase_timeout_s(MEMBERS) > 10.0


def test_calls_that_time_out_get_longer_with_jitter_until_one_is_answered() -> None:
    seen = set()
    for seed in range(5):
        trips, timeouts = RoundTrips(Rng(seed)), []
        for _ in range(12):
            timeouts.append(trips.call_timeout_s(A, MEMBERS))
            trips.unanswered(A, timeouts[-1])
        assert timeouts == sorted(timeouts)
        assert timeouts[-1] == TIMEOUT_MAX_S
        assert trips.phase_timeout_s(MEMBERS) == TIMEOUT_MIN_S, "the others are a majority"
        seen.add(timeouts[1])
        trips.answered(A, 0.01)
        assert trips.call_timeout_s(A, MEMBERS) == TIMEOUT_MIN_S
    assert len(seen) == 5


def test_a_refused_connection_changes_no_timeout() -> None:
    trips = RoundTrips(Rng(1))
    for _ in range(20):
        trips.unanswered(A, 0.001)
    assert trips.call_timeout_s(A, MEMBERS) == TIMEOUT_MIN_S
