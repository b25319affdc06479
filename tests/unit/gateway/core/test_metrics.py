"""Counters in Triton's metrics and statistics."""

import pytest

from agent.gateway.core import metrics as metrics_module
from agent.gateway.core.metrics import BATCH_SIZES_MAX, MODELS_MAX, GatewayMetrics, QueueMetrics, VersionCounts
from agent.gateway.core.request_outcomes import RequestOutcome, Usage
from agent.logic.serving.fair_queue import APPLICATIONS_MAX, Priority
from agent.logic.serving.request_endings import Ending, ending_of
from agent.logic.serving.shared_memory_doorbell import RunStats

NOW_S = 1_700_000_000.0


def test_counters_are_rendered_with_their_labels() -> None:
    metrics = GatewayMetrics()
    metrics.requests = 3
    metrics.of("m", "1").succeeded(0.001, NOW_S, RunStats(10, 900))
    metrics.of("m", "1").succeeded(0.002, NOW_S, RunStats())
    metrics.of("smol", "1").add_tokens(Usage(prompt_tokens=25, cached_tokens=5, answer_tokens=7))
    metrics.of("m", "1").failed(Ending.OVERLOADED, 0, NOW_S)
    metrics.of('odd"\n', "1").failed(Ending.INVALID, 0, NOW_S)
    text = "".join(metrics.render([("atoll_slots", "Slots", 8)]))
    lines = text.splitlines()
    assert 'nv_inference_request_success{model="m",version="1"} 2' in lines
    assert 'nv_inference_count{model="m",version="1"} 1' in lines
    assert 'nv_inference_request_duration_us{model="m",version="1"} 3000' in lines
    assert 'nv_inference_request_failure{model="m",version="1",reason="REJECTED"} 1' in lines
    assert r'nv_inference_request_failure{model="odd\"\n",version="1",reason="OTHER"} 1' in lines
    assert 'atoll_prompt_tokens_total{model="smol",version="1"} 20' in lines
    assert 'atoll_answer_tokens_total{model="smol",version="1"} 7' in lines
    assert "atoll_requests_total 3" in lines
    assert "atoll_slots 8" in lines
    assert text.endswith("\n")


def test_statistics_have_the_fields_that_tritons_clients_read() -> None:
    model = GatewayMetrics().of("m", "1")
    model.succeeded(0.001, NOW_S, RunStats(10, 900, input_us=20, output_us=30, rows=4, rows_together=4))
    model.succeeded(0.002, NOW_S + 1, RunStats())  # by another site
    model.failed(Ending.OVERLOADED, 0.003, NOW_S + 2)
    steps = {"compute_input": 20_000, "compute_infer": 900_000, "compute_output": 30_000}
    durations = {name: {"count": 1, "ns": ns} for name, ns in steps.items()}
    assert model.statistics() == {
        "last_inference": 1_700_000_002_000,
        "inference_count": 4,
        "execution_count": 1,
        "inference_stats": {
            "success": {"count": 2, "ns": 3_000_000},
            "fail": {"count": 1, "ns": 3_000_000},
            "queue": {"count": 1, "ns": 10_000},
            **durations,
            "cache_hit": {"count": 0, "ns": 0},
            "cache_miss": {"count": 0, "ns": 0},
        },
        "batch_stats": [{"batch_size": 4, **durations}],
        "memory_usage": [],
        "response_stats": {},
    }


def test_a_run_that_several_shared_is_one_execution_of_all_their_rows() -> None:
    metrics = GatewayMetrics().of("m", "1")
    for is_first in (True, False, False):
        ran = RunStats(10, 600, 3, is_first, rows=2, rows_together=6)
        metrics.succeeded(0.001, NOW_S, ran)
    metrics.succeeded(0.001, NOW_S, RunStats(10, 500))
    assert (metrics.count, metrics.inferences, metrics.executions) == (4, 7, 2)
    sizes = [(stats["batch_size"], stats["compute_infer"]) for stats in metrics.statistics()["batch_stats"]]
    assert sizes == [(1, {"count": 1, "ns": 500_000}), (6, {"count": 1, "ns": 600_000})]


def test_clients_that_send_batches_of_every_size_fill_no_memory() -> None:
    metrics = GatewayMetrics().of("m", "1")
    for rows in range(1, 2 * BATCH_SIZES_MAX):
        metrics.succeeded(0.001, NOW_S, RunStats(0, 1, rows=rows, rows_together=rows))
    found = metrics.statistics()["batch_stats"]
    assert len(found) == BATCH_SIZES_MAX
    assert sum(stats["compute_infer"]["count"] for stats in found) == metrics.executions


def test_times_of_each_model_are_histograms_and_runs_are_counted_by_size() -> None:
    metrics = GatewayMetrics()
    model = metrics.of("m", "1")
    model.succeeded(0.004, NOW_S, RunStats(600, 2000, 2, is_first=True))
    model.succeeded(0.004, NOW_S, RunStats(600, 2000, 2, is_first=False))
    model.succeeded(0.03, NOW_S, RunStats())  # by another site
    lines = "".join(metrics.render([])).splitlines()
    labels = 'model="m",version="1"'
    assert f'atoll_model_request_seconds_bucket{{{labels},le="0.005"}} 2' in lines
    assert f"atoll_model_request_seconds_count{{{labels}}} 3" in lines
    assert f"atoll_model_request_seconds_sum{{{labels}}} 0.038000" in lines
    assert f'atoll_model_queue_seconds_bucket{{{labels},le="0.001"}} 2' in lines
    assert f"atoll_model_compute_seconds_count{{{labels}}} 2" in lines
    assert f'atoll_model_runs_total{{{labels},requests="2"}} 1' in lines


def test_label_values_are_bounded() -> None:
    metrics = GatewayMetrics()
    for number in range(MODELS_MAX + 10):
        metrics.of(f"m{number}", "1").failed(Ending.FAILED, 0, NOW_S)
    lines = "".join(metrics.render(())).splitlines()
    assert len([line for line in lines if line.startswith("nv_inference_count{")]) == MODELS_MAX
    assert any("m1009" in line for line in lines), "the newest are counted by their names"
    assert metrics.of("m9", "1").failures["BACKEND"] == 0, "the oldest give way"


def test_applications_are_counted_by_name_within_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics_module, "APPLICATIONS_MAX", 2)
    metrics = GatewayMetrics()
    for name in ("local", 'site "a"', "shop", "late", "local"):
        metrics.of_application(name).requests += 1
    metrics.of_application("late").errors += 1
    metrics.turned_away["unknown"] += 3
    lines = "".join(metrics.render(())).splitlines()
    assert 'atoll_application_requests_total{application="local"} 2' in lines
    assert r'atoll_application_requests_total{application="site \"a\""} 1' in lines
    assert 'atoll_application_requests_total{application="others"} 2' in lines
    assert 'atoll_application_errors_total{application="others"} 1' in lines
    assert 'atoll_turned_away_total{reason="unknown"} 3' in lines
    assert not any("shop" in line for line in lines)


def ended(status, *, is_broken=False):
    return RequestOutcome(status=status, ending=ending_of(status, is_broken=is_broken), took_s=0.02)


def test_a_tally_counts_what_speaks_for_or_against_a_version_only() -> None:
    counts = VersionCounts()
    for status in (200, 200, 500, 504, 400, 503, 499):
        counts.note(ended(status))
    counts.note(ended(503, is_broken=True))
    assert (counts.requests, counts.errors, sum(counts.times.counts)) == (5, 3, 2)
    assert counts.invalid == 1


def test_counts_are_taken_once() -> None:
    counts = VersionCounts()
    counts.note(ended(200))
    counts.note(ended(500))
    taken = counts.take()
    assert (taken.requests, taken.errors, sum(taken.times)) == (2, 1, 1)
    assert counts.take().all == 0
    counts.note(ended(400))
    assert (counts.take().invalid, counts.requests) == (1, 2)


def samples(queue_metrics: QueueMetrics) -> list[str]:
    return [line for line in "".join(queue_metrics.render()).splitlines() if not line.startswith("#")]


def test_each_flow_has_its_histogram_and_its_refusals() -> None:
    queue_metrics = QueueMetrics()
    queue_metrics.note("camera", Priority.HIGH, 700)
    queue_metrics.note("camera", Priority.HIGH, 3_000_000)
    queue_metrics.note("local", Priority.NORMAL, 0)
    queue_metrics.refuse("local", Priority.LOW)
    found = samples(queue_metrics)
    camera = 'application="camera",priority="high"'
    assert f'atoll_queue_seconds_bucket{{{camera},le="0.001"}} 1' in found
    assert f'atoll_queue_seconds_bucket{{{camera},le="2.5"}} 1' in found
    assert f'atoll_queue_seconds_bucket{{{camera},le="5.0"}} 2' in found
    assert f'atoll_queue_seconds_bucket{{{camera},le="+Inf"}} 2' in found
    assert f"atoll_queue_seconds_sum{{{camera}}} 3.000700" in found
    assert 'atoll_queue_seconds_count{application="local",priority="normal"} 1' in found
    assert 'atoll_refused_total{application="local",priority="low"} 1' in found


def test_applications_beyond_the_limit_are_added_up() -> None:
    queue_metrics = QueueMetrics()
    for number in range(APPLICATIONS_MAX + 9):
        queue_metrics.note(f"a{number}", Priority.NORMAL, 1)
        queue_metrics.refuse(f"a{number}", Priority.NORMAL)
    found = samples(queue_metrics)
    assert 'atoll_queue_seconds_count{application="others",priority="normal"} 9' in found
    assert 'atoll_refused_total{application="others",priority="normal"} 9' in found
    assert sum("_count" in line for line in found) == APPLICATIONS_MAX + 1


def test_reading_the_statistics_of_many_models_drops_no_counters() -> None:
    metrics = GatewayMetrics()
    metrics.of("used", "1").failed(Ending.FAILED, 0.1, 1.0)
    for number in range(2000):
        metrics.statistics(f"m{number}", "1")
    assert metrics.statistics("used", "1")["inference_stats"]["fail"]["count"] == 1
