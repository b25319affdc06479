"""Requests of models in the last minutes."""

from agent.daemon.models.recent_requests import MODELS_MAX, SAMPLE_S, SAMPLES, RecentModelRequests
from agent.logic.catalog.rollout_checks import BOUNDS_S, NO_COUNTS, RequestCounts


def answered(requests: int, errors: int = 0) -> RequestCounts:
    times = [0] * (len(BOUNDS_S) + 1)
    times[3] = requests - errors
    return RequestCounts(requests, errors, tuple(times))


def test_requests_are_summed_until_they_are_too_old() -> None:
    recent = RecentModelRequests()
    recent.note({b"a": answered(10)}, 1000.0)
    recent.note({b"a": answered(5, errors=1), b"b": answered(1)}, 1000.0 + SAMPLE_S)
    total = recent.total(b"a", 1000.0 + SAMPLE_S)
    assert (total.requests, total.errors) == (15, 1)
    assert recent.used(1000.0 + SAMPLE_S) == [b"b", b"a"]
    later = 1000.0 + SAMPLES * SAMPLE_S
    assert recent.total(b"a", later).requests == 5
    assert recent.total(b"a", later + SAMPLE_S) == NO_COUNTS
    assert recent.used(later + SAMPLE_S) == []


def test_the_series_has_an_entry_for_each_sample() -> None:
    recent = RecentModelRequests()
    recent.note({b"a": answered(10)}, 1000.0)
    recent.note({b"a": answered(4)}, 1001.0)
    recent.note({b"a": answered(7)}, 1000.0 + 2 * SAMPLE_S)
    series = recent.series(b"a", 1000.0 + 3 * SAMPLE_S)
    assert len(series) == SAMPLES
    assert [sample.requests for sample in series[-4:]] == [14, 0, 7, 0]


def test_the_models_asked_longest_ago_are_dropped() -> None:
    recent = RecentModelRequests()
    for number in range(MODELS_MAX + 1):
        recent.note({number.to_bytes(8, "big"): answered(1)}, 0.0)
    recent.note({(1).to_bytes(8, "big"): answered(1)}, 0.0)
    assert len(recent.used(0.0)) == MODELS_MAX
    assert recent.total(bytes(8), 0.0) == NO_COUNTS
