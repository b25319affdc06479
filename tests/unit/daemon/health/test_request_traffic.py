"""``agent.daemon.health.request_traffic``: from the gateway's counts to the keys of the status."""

import json

import pytest

from agent.daemon.api.data_provenance import answering, encode
from agent.daemon.health import request_traffic
from agent.gateway.core.request_reports import RequestReports
from agent.logic.training.origin_policy import ANYONE, OPERATOR
from agent.wire.origin import Origin


class Site:
    def __init__(self, monkeypatch):
        self.now, self.origins = 1000.0, []
        monkeypatch.setattr(request_traffic, "monotonic_s", lambda: self.now)
        self.gateway = RequestReports(self.now)
        self.traffic = request_traffic.RequestTraffic(lambda: self.origins)

    def request(self, model, status=200, took_s=0.01, **more):
        for name in (model, ""):
            self.gateway.note(name, status, took_s, **more)

    def report(self, times=1):
        for _ in range(times):
            self.now += 10
            self.traffic.note(self.gateway.take(self.now))

    async def told(self, recipient=OPERATOR):
        with answering(recipient):
            return json.loads(encode(await self.traffic.status()))["requests"]


@pytest.fixture
def site(monkeypatch):
    return Site(monkeypatch)


async def test_rates_are_over_the_time_that_was_measured(site):
    for _ in range(97):
        site.request("busy")
    site.request("busy", 404)
    site.request("busy", took_s=2.0, is_received=True)
    site.request("broken", 500)
    site.report(2)
    site.now += 3
    told = await site.told()
    assert (told["window_s"], told["age_s"], told["total"]["per_second"]) == (20, 3, 5)
    broken, busy = told["models"]
    assert (broken["name"], broken["failed"], broken["p50_ms"]) == ("broken", 1, None)
    assert (busy["count"], busy["failed"], busy["rejected"]) == (99, 0, 1)
    assert (busy["p50_ms"], busy["p99_ms"]) == pytest.approx((10, 2000), rel=0.2)


async def test_requests_count_for_a_minute(site):
    site.request("m")
    site.report(6)
    assert (await site.told())["total"]["count"] == 1
    site.report()
    told = await site.told()
    assert (told["window_s"], told["total"]["count"], told["models"], told["has_all_models"]) == (60, 0, [], True)


async def test_a_silent_gateway_gives_no_figures(site):
    assert await site.told() == {"not_measured": "the gateway has not reported yet; it does so every 10 s"}
    site.request("m")
    site.report()
    site.now += 40
    assert await site.told() == {"not_measured": "the gateway has not reported for 40 s"}
    site.report()
    assert (await site.told())["models"] == []


async def test_thousands_of_models_give_a_short_list_that_says_so(site):
    for number in range(3000):
        site.request(f"m{number}")
    site.report()
    told = await site.told()
    assert (told["total"]["count"], len(told["models"]), told["has_all_models"]) == (3000, 100, False)


async def test_the_load_of_restricted_data_is_not_told_to_anyone(site):
    site.origins = [Origin("request", "", ("DE",))]
    site.request("m")
    site.report()
    assert list(await site.told(ANYONE)) == ["not_measured"]
    assert (await site.told())["total"]["count"] == 1
