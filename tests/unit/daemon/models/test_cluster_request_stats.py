"""Figures of the models at all sites."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from agent.daemon.models import cluster_request_stats
from agent.daemon.models.cluster_request_stats import ClusterModelRequests, checked
from agent.daemon.models.recent_requests import SAMPLES, RecentModelRequests
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Unreachable
from agent.logic.catalog.rollout_checks import BOUNDS_S, RequestCounts
from agent.wire.answers.models import ModelRequests
from agent.wire.gateway_control_messages import model_key
from agent.wire.questions import MODEL_REQUESTS


class Questions:
    """Other sites answer ``told``, or do not if they are missing there."""

    def __init__(self, told: dict[str, Any]) -> None:
        self.told = told
        self.asked: list[tuple[str, dict]] = []
        self.own: Any = None

    def list_offline(self):
        return ["stopped"]

    async def ask(self, name, question, arguments) -> Any:
        assert question is MODEL_REQUESTS
        self.asked.append((name, arguments))
        if name == "here":
            return await self.own({}, "")
        if name == "hangs":
            await asyncio.Event().wait()
        if name not in self.told:
            raise Unreachable(name)
        return ModelRequests.read(self.told[name])


def counts(requests: int) -> RequestCounts:
    times = [0] * (len(BOUNDS_S) + 1)
    times[10] = requests
    return RequestCounts(requests, 0, tuple(times))


def made(told: dict[str, Any], *names: str) -> tuple[ClusterModelRequests, Questions]:
    def called(name: str) -> Any:
        return SimpleNamespace(claims=SimpleNamespace(name=name))

    recent, questions = RecentModelRequests(), Questions(told)
    recent.note({model_key("m", "1"): counts(30), b"unknown_": counts(1)}, monotonic_s())
    members = {name: SimpleNamespace(site=name, state="alive") for name in names}
    site = SimpleNamespace(
        identity=called("here"),
        swim=SimpleNamespace(members=lambda: members),
        identities=SimpleNamespace(get=called),
        versions=SimpleNamespace(all_versions=lambda: {("m", "1"): None, ("n", "1"): None}),
    )
    requests = ClusterModelRequests(site, questions, recent)
    questions.own = requests.answer
    return requests, questions


async def test_all_living_sites_are_asked_once_for_all_viewers() -> None:
    figures = {"requests": 5, "errors": 1, "p99_ms": 2.5}
    requests, questions = made({"paris": {"models": {"m:1": figures}}}, "paris", "silent")
    found = await requests.by_site()
    assert list(found.failures) == ["silent", "stopped"]
    assert found.answers.keys() == {"here", "paris"}
    assert found.answers["paris"] == {"m:1": figures}
    assert found.answers["here"]["m:1"]["requests"] == 30
    assert 4 < found.answers["here"]["m:1"]["p99_ms"] < 6
    assert await requests.by_site() == found
    assert len(questions.asked) == 3


@pytest.mark.parametrize(("age_s", "per_s"), [(1, 3), (20, 1.5), (3600, 0.5)])
async def test_each_site_s_rate_is_over_the_last_minute_or_the_time_that_it_has_run(age_s, per_s, monkeypatch) -> None:
    figures = {"requests": 5, "errors": 1, "p99_ms": 2.5, "per_s": 0.25}
    requests, _ = made({"paris": {"models": {"m:1": figures}}}, "paris")
    reported_at = monotonic_s() // 10 * 10
    monkeypatch.setattr(cluster_request_stats, "monotonic_s", lambda: reported_at + 7)
    requests._started_at = reported_at - age_s
    found = (await requests.by_site()).answers
    assert (found["here"]["m:1"].per_s, found["paris"]["m:1"].per_s) == (per_s, 0.25)


async def test_a_site_that_hangs_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_request_stats, "WAIT_S", 0.2)
    requests, _ = made({"paris": {"models": {}}}, "hangs", "paris")
    assert (await requests.by_site()).answers.keys() == {"here", "paris"}


async def test_one_model_is_told_with_its_samples_by_the_sites_that_serve_it() -> None:
    requests, questions = made({}, "paris")
    await requests.by_site("m", {"here"})
    assert questions.asked == [("here", {"model": "m"})]
    told = await requests.answer({"model": "m"}, "")
    assert told["models"]["m:1"]["requests_by_sample"] == [0] * (SAMPLES - 1) + [30]
    assert (await requests.answer({"model": "n"}, ""))["models"] == {}


@pytest.mark.parametrize(
    "figures",
    [
        None,
        {"requests": 1},
        {"requests": "1", "errors": 0, "p99_ms": 0},
        {"requests": -1, "errors": 0, "p99_ms": 0},
        {"requests": 1, "errors": 0, "p99_ms": float("nan")},
        {"requests": 1, "errors": 0, "p99_ms": 0, "requests_by_sample": [1]},
    ],
)
def test_what_another_site_tells_wrongly_is_left_out(figures: Any) -> None:
    right = {"requests": 1, "errors": 0, "p99_ms": 0, "more": "x"}
    assert checked({"a:1": figures, "b:1": right}).keys() == {"b:1"}
    assert "more" not in checked({"b:1": right})["b:1"]
    assert checked(figures if isinstance(figures, list) else "x") == {}


def test_another_site_tells_of_few_models(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_request_stats, "MODELS_TOLD_MAX", 2)
    figures = {"requests": 1, "errors": 0, "p99_ms": 0}
    assert len(checked({f"m:{n}": figures for n in range(5)})) == 2


async def test_the_figures_of_one_model_name_a_stopped_site() -> None:
    requests, questions = made({}, "paris")
    questions.list_offline = lambda: ["lyon"]
    found = await requests.by_site("m", {"here"})
    assert [group["sites"] for group in found.list_unanswered()] == [["lyon"]]
