"""The predicted completion time at a site."""

from dataclasses import replace
from typing import Any

from agent.foundation.ids import SiteId
from agent.logic.routing.score import predict
from agent.logic.routing.site_eligibility import ALLOWED, Eligibility
from agent.wire.gateway_control_messages import RemoteSite


def verdict(number: int, **changes: Any) -> Eligibility:
    site = SiteId(bytes([number]) * 32)
    service_us = changes.pop("service_us", 10_000)
    out = changes.pop("removed", ALLOWED)
    remote = RemoteSite(site, f"s{number}", "r", "edge", "DE", "h", 1, "alive", False, 5.0, 0.0, ())
    return Eligibility(site, f"s{number}", False, "DE", out, replace(remote, **changes), service_us)


def test_completion_is_round_trip_queue_and_service() -> None:
    prediction = predict(verdict(1, rtt_ms=20.0, load=0.5), local_wait_ms=99, in_flight=1)
    assert (prediction.rtt_ms, prediction.queue_ms, prediction.service_ms) == (20.0, 50.0, 10.0)
    assert prediction.total_ms == 80.0


def test_a_suspect_is_worse_than_any_distance() -> None:
    near, far = verdict(1, status="suspect"), verdict(2, rtt_ms=400.0)
    totals = [predict(site, local_wait_ms=0.0, in_flight=0).total_ms for site in (near, far)]
    assert totals[0] > totals[1]


def test_a_language_model_waits_for_its_own_requests_only() -> None:
    busy = replace(verdict(1, load=1.0, rtt_ms=20.0), wait_us=50_000)
    prediction = predict(busy, local_wait_ms=0, in_flight=2)
    assert (prediction.queue_ms, prediction.total_ms) == (55.0, 85.0)
