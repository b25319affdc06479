"""Models for the page, at a site among others."""

from dataclasses import replace
from typing import Any

import pytest

from agent.daemon.models.rollout_status import AdminRollouts
from agent.features.web_ui.daemon.page import model_views
from agent.features.web_ui.daemon.page.model_views import PageModels
from agent.foundation.errors import NotFound
from agent.foundation.fleet_answers import FleetAnswers
from agent.foundation.json_object import read_as
from agent.logic.site.site_events_and_effects import BlobStored, LeaveRequested
from agent.wire.answers.models import ListedVersion, RequestMetrics
from agent.wire.catalog_documents import Body, ModelVersion, Rollout
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model


class Figures:
    """What the sites tell of their requests."""

    def __init__(self) -> None:
        self.told: dict[str, Any] = {}

    def asked(self) -> list[str]:
        return ["site-2"]

    async def by_site(self, *_: object) -> FleetAnswers:
        return FleetAnswers(read_as(dict[str, dict[str, RequestMetrics]], self.told))


class Models:
    """``AdminModels``, as far as the page needs it."""

    def models(self, name: str) -> list[ListedVersion]:
        places = [{"name": "site-1", "state": "ready"}, {"name": "site-2", "state": "ready"}]
        return [ListedVersion.read({"version": "1", "sites": places})] if name == "m" else []


def page_of(world: World) -> tuple[PageModels, Figures]:
    site, figures, other = world.nodes[0].site, Figures(), Any
    models: other = Models()
    told: other = figures
    return PageModels(site, models, AdminRollouts(site), told), figures


def two_sites(*bodies: Body) -> World:
    world = World()
    here, there = world.add("FR"), world.add("DE")
    there.refuses.add("2")
    world.meet(here, there)
    for body in bodies:
        if isinstance(body, ModelVersion):
            world.feed(here, BlobStored(body.manifest))
    world.submit(here, *bodies)
    world.run(30)
    return world


def test_each_version_has_a_letter_for_each_site() -> None:
    world = two_sites(model(), deployment(), model("2", "n"), deployment("2", "n"), model("1", "idle"))
    found = page_of(world)[0].models("")
    assert [(site["name"], site["jurisdiction"]) for site in found["sites"]] == [("site-2", "DE"), ("site-1", "FR")]
    assert {row["name"]: row["sites"] for row in found["models"]} == {"m": "rr", "n": "xr", "idle": ".."}
    assert (found["left_out"], found["rollouts"]) == (0, [])


def test_many_versions_are_found_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model_views, "VERSIONS_SHOWN_MAX", 2)
    page = page_of(two_sites(*(model(name=f"m{n}") for n in range(5))))[0]
    found = page.models("")
    assert (len(found["models"]), found["left_out"]) == (2, 3)
    assert [row["name"] for row in page.models("m4")["models"]] == ["m4"]


async def test_requests_are_those_of_all_sites_together() -> None:
    page, figures = page_of(two_sites())
    slow = {"requests": 1, "per_s": 0.5, "errors": 1, "p99_ms": 9.0}
    figures.told = {"site-1": {"m:1": {"requests": 75, "errors": 0, "p99_ms": 2.0}}}
    found = await page.requests()
    assert found["silent"] == ["site-2"]
    figures.told["site-2"] = {"m:1": slow}
    found = await page.requests()
    assert found["models"] == {"m:1": {"requests": 76, "per_s": 0.75, "errors": 1, "p99_ms": 9.0}}, "site-1 is older"
    assert found["silent"] == []
    figures.told = {"site-2": {"m:1": slow}}
    (version,) = (await page.model("m"))["versions"]
    assert [(site["figures"], site["is_silent"]) for site in version["sites"]] == [(None, True), (slow, False)]
    with pytest.raises(NotFound):
        await page.model("unknown")


async def test_a_rollout_and_the_placement_are_shown() -> None:
    present = replace(deployment("2"), rollout=Rollout("1", 7, observe_s=600.0))
    world = two_sites(model(), model("2"), present)
    page = page_of(world)[0]
    (rollout,) = page.models("")["rollouts"]
    assert (rollout["model"], rollout["previous"], rollout["is_paused"]) == ("m", "1", False)
    assert sum(sum(wave.values()) for wave in rollout["waves"]) == 2
    placement = (await page.model("m"))["placement"]
    assert (placement["version"], placement["sites"]) == ("2", present.sites)


def test_a_rollout_names_a_site_that_was_stopped() -> None:
    world = two_sites(model(), model("2"), replace(deployment("2"), rollout=Rollout(previous="1")))
    world.feed(world.nodes[1], LeaveRequested())
    world.run(5)
    admin = AdminRollouts(world.nodes[0].site)
    rows = admin.rollouts("m")
    admin.add_stopped(rows)
    assert [group["sites"] for group in rows[0]["unanswered"]] == [["site-2"]]
