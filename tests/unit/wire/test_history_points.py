"""Points merge exactly, and their percentiles are those of the requests themselves."""

from functools import reduce
from random import Random

import msgpack
import numpy as np
import pytest

from agent.foundation.errors import Malformed
from agent.gateway.core.request_reports import RequestReports
from agent.wire.history_points import BOUNDS_S, NO_REQUESTS, Point, Requests
from agent.wire.messagepack_codec import pack, unpack


def counted(durations_s: list[float]) -> Requests:
    counts = RequestReports(0.0)
    counts.note("m", 500, 1.0)
    for took_s in durations_s:
        counts.note("m", 200, took_s)
    return counts.take(1.0).models[0][1]


@pytest.mark.parametrize("seed", range(5))
def test_merged_histograms_give_the_percentiles_of_all_requests(seed: int) -> None:
    random = Random(seed)
    parts = [
        [random.lognormvariate(middle, 0.5) for _ in range(random.choice((0, 30, 2000)))]
        for middle in (-7, -2, -5, 3, -6)
    ]
    every = [point for part in parts for point in part]
    merged = reduce(Requests.plus, map(counted, parts), NO_REQUESTS)
    assert (merged.first, merged.times) == (counted(every).first, counted(every).times)
    assert (merged.failed, merged.count) == (5, len(every) + 5)
    for percent in (50, 99):
        exact_ms = 1000 * np.percentile(every, percent, method="inverted_cdf")
        assert merged.percentile_ms(percent) == pytest.approx(exact_ms, rel=0.19)


def test_durations_beyond_the_bounds_are_counted_in_the_outer_buckets() -> None:
    requests = unpack(Requests, pack(counted([0.0, 1e6])))
    assert (requests.first, len(requests.times)) == (0, len(BOUNDS_S))
    assert requests.percentile_ms(100) == 1000 * BOUNDS_S[-1]
    assert counted([]).percentile_ms(50) is None


def test_buckets_that_do_not_exist_are_refused() -> None:
    with pytest.raises(Malformed):
        unpack(Requests, msgpack.packb([0, 0, len(BOUNDS_S) - 1, [1, 1]]))


def test_a_merged_point_keeps_the_highest_readings() -> None:
    merged = Point(memory_percent=90.0).plus(Point(memory_percent=10.0, temperature_c=-5.0))
    assert (merged.memory_percent, merged.temperature_c) == (90.0, -5.0)
