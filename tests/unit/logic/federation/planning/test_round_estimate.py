"""The estimate of a round follows the protocol's traffic."""

from dataclasses import replace
from typing import Any

import pytest

from agent.logic.federation.planning.round_estimate import (
    Circumstances,
    Links,
    count_ranges,
    estimate_exchange,
    estimate_round,
)
from agent.wire.catalog_documents import Job, Region

COMMITTEE = tuple(bytes([number]) * 32 for number in range(3))
JOB = Job("j-1", "r", "d", COMMITTEE, 1, 1, 8, 0.1, 1, 2, 60.0, "", ())
MODEL_BYTES = 400e6
FAST = Links(200e6, 200e6)
"""Streams do not compress on such links."""
SMALL = {"update_bits": 4, "result_bits": 4}


def models(sites: int, **keys: Any) -> tuple[float, float]:
    """Return what the busiest site sends and receives."""
    found = estimate_exchange(replace(JOB, **keys), Circumstances(100_000_000, sites, FAST))
    return round(found.sent_bytes / MODEL_BYTES, 3), round(found.received_bytes / MODEL_BYTES, 3)


def test_the_aggregator_receives_all_updates_and_sends_the_state_to_the_committee() -> None:
    assert models(3) == (2, 2)
    assert models(3, outer="nesterov") == (4, 2)
    assert models(3, outer="adam") == (6, 3), "a member receives most"
    assert models(32)[1] == 31


def test_buffers_count_with_32_bits() -> None:
    def received(**keys: Any) -> float:
        found = Circumstances(100_000_000, 10, FAST, buffer_share=0.5)
        return estimate_exchange(replace(JOB, code=bytes(32), **keys), found).received_bytes / MODEL_BYTES

    assert received(**SMALL) == pytest.approx(9 * (0.5 + 0.5 * 0.129))
    assert received(update_bits=4) == pytest.approx(9 * (0.5 + 0.5 * 0.129))


def test_large_rounds_are_averaged_in_groups_or_sampled() -> None:
    assert models(100)[1] == 18
    assert models(100, robust_rule="median")[1] == 99
    assert models(100, sites_per_round=10)[1] == 9


@pytest.mark.parametrize("bits", [32, 8, 4])
def test_a_small_model_has_a_range_for_each_chunk_of_its_parameters(bits: int) -> None:
    assert count_ranges(replace(JOB, ranges=4, update_bits=bits), values=172_352, sites=4) == 3


def test_with_ranges_and_small_results_traffic_does_not_grow_with_the_sites() -> None:
    assert models(4, ranges=4, **SMALL) == pytest.approx((0.1935, 0.1935), abs=1e-3)
    assert max(models(64, ranges=64, **SMALL)) < 2 * 0.129
    assert models(4, ranges=64, **SMALL) == models(4, ranges=4, **SMALL)


@pytest.mark.parametrize(("hidden", "metered", "measured_mib"), [(1, 0, 3.6), (2, 1, 5.8), (3, 1, 10.3)])
def test_it_agrees_with_the_recorded_traffic_of_a_hub(hidden: int, metered: int, measured_mib: float) -> None:
    found = Circumstances(4_000_000, 5, Links(5e6, 5e6), hidden_sites=hidden, metered_sites=metered)
    sent_bytes = estimate_exchange(replace(JOB, ranges=5, **SMALL), found).sent_bytes
    assert sent_bytes / 2**20 == pytest.approx(measured_mib, rel=0.15)


def test_only_ranges_at_owners_behind_nat_are_relayed() -> None:
    def exchange_s(ranges: int, **sites: int) -> float:
        found = Circumstances(100_000_000, 5, FAST, **sites)
        return estimate_exchange(replace(JOB, ranges=ranges, **SMALL), found).seconds

    assert exchange_s(5, hidden_sites=3) > exchange_s(5, hidden_sites=1) == exchange_s(5)
    assert exchange_s(1, hidden_sites=3) == exchange_s(1)
    both = exchange_s(5, hidden_sites=3, metered_sites=3, hidden_metered_sites=3)
    assert both == exchange_s(5, metered_sites=3) > exchange_s(5)


def test_a_slow_site_delays_only_its_own_transfers() -> None:
    def upload_s(slowest: float) -> float:
        return estimate_exchange(JOB, Circumstances(100_000_000, 11, Links(200e6, slowest))).upload_s

    assert (upload_s(200e6), upload_s(100e6), upload_s(10e6)) == (20, 20, 40)


def test_regions_keep_most_updates_from_the_aggregator() -> None:
    regions = tuple(Region(name, COMMITTEE) for name in "abc")
    found = estimate_exchange(replace(JOB, regions=regions), Circumstances(100_000_000, 30, FAST, (10, 10, 10)))
    assert found.received_bytes == (9 + 2) * MODEL_BYTES


@pytest.mark.parametrize(("training_s", "round_s"), [(1000.0, 1000.0), (10.0, None)])
def test_overlap_hides_the_exchange_up_to_its_share(training_s: float, round_s: float | None) -> None:
    found = estimate_round(replace(JOB, overlap=0.2), Circumstances(100_000_000, 4, FAST), training_s)
    assert found.round_s == pytest.approx(round_s or 8 + found.exchange.seconds)


@pytest.mark.parametrize(
    ("keys", "measured_s"),
    [({}, 20.5), ({"outer": "nesterov"}, 26.3), ({"ranges": 4}, 20.0), ({"outer": "nesterov", "update_bits": 4}, 22.0)],
)
def test_it_agrees_with_recorded_rounds_of_four_sites_at_40_mbit(keys: dict[str, Any], measured_s: float) -> None:
    found = estimate_round(replace(JOB, **keys), Circumstances(4_000_000, 4, Links(5e6, 5e6)), 8.0)
    assert found.round_s == pytest.approx(measured_s, rel=0.25)
