"""A shop answers with the version that it has while the hub already serves the next one."""

from dataclasses import replace
from random import Random

import pytest

from agent.drivers.system.clock import second_of_day
from agent.logic.catalog.deployment_site_matching import SiteResources
from agent.logic.routing.explain import explain
from agent.logic.routing.router import Router
from agent.logic.routing.site_eligibility import RoutingRequest, evaluate_local, resolve
from agent.logic.site.gateway_view import view_of
from agent.logic.site.models.interim_versions import UNLOADING_S
from agent.logic.site.site_events_and_effects import BlobStored, FetchBlob, LoadModel, ModelFailed, Reconfigured
from agent.logic.upgrades.maintenance_windows import MaintenanceWindows
from tests.unit.logic.site.sites_of_one_cluster import OFFSET_S, World, deployment, model, remembered


class SlowShop(World):
    """Downloads end only when the test says so. Both sites have served version 1, and the hub has version 2."""

    def __init__(self, **abilities):
        super().__init__()
        self.fits = lambda: True
        self.is_loading_slow = False
        self.hub, self.shop = self.add("US"), self.add("DE", **abilities)
        self.meet(self.shop, self.hub)
        self.run(5)
        self.push("1")
        self.download("1")
        self.push("2")

    def push(self, version):
        self.hub.site.held.add(model(version).manifest)
        self.submit(self.hub, replace(model(version), bytes=300 << 20), deployment(version))
        self.run(8)

    def download(self, version):
        self.feed(self.shop, BlobStored(model(version).manifest))
        self.run(3)

    def _carry_out(self, node, effect):
        is_second = isinstance(effect, LoadModel) and effect.version.version == "2" and node is self.shop
        if is_second and not self.fits():
            self._queue.append((node, ModelFailed(effect.key, "the model does not fit the memory allowed")))
        elif not (isinstance(effect, FetchBlob) or (is_second and self.is_loading_slow)):
            super()._carry_out(node, effect)

    def router(self):
        router = Router(Random(0))
        router.apply(view_of(self.shop.site), self.now)
        return router

    def answer(self, *, stays_here=True, residency=()):
        """The version that answers a request at the shop, or None."""
        router = self.router()
        request = RoutingRequest(resolve(router.view, "m", None), residency, stays_here=stays_here)
        request = router.with_stand_in(request, self.now)
        is_here = not evaluate_local(router.view, request, is_worker_up=True).removed
        return request.model.version if is_here or router.can_answer(request, self.now) else None


@pytest.fixture
def fleet():
    return SlowShop()


def test_the_old_version_answers_only_requests_that_cannot_reach_the_new_one(fleet):
    assert fleet.answer() == "1"
    assert fleet.answer(stays_here=False, residency=("DE",)) == "1"
    assert fleet.answer(stays_here=False) == "2"
    explained = explain(fleet.router().view, "m", residency=["DE"])
    assert (explained.model.version, explained.chosen) == ("1", "site-2")
    fleet.download("2")
    assert (fleet.answer(), fleet.shop.stage("1")) == ("2", "")


def test_the_old_version_outlasts_a_further_push_and_a_restart(fleet):
    fleet.push("3")
    fleet.shop = fleet.add(stored=remembered(fleet.shop), again=fleet.shop)
    fleet.run(8)
    assert fleet.answer() == "1"


def test_a_retired_version_never_stands_in(fleet):
    fleet.submit(fleet.hub, replace(fleet.hub.site.catalog.model("m", "1"), is_retired=True))
    fleet.run(8)
    assert (fleet.answer(), fleet.shop.stage("1")) == (None, "")


def test_the_old_version_goes_when_the_model_leaves_the_site(fleet):
    fleet.submit(fleet.hub, deployment("2", sites=("site-1",)))
    fleet.run(8)
    assert fleet.shop.stage("1") == ""


def test_the_old_version_stays_if_only_this_site_refuses_the_new_one(fleet):
    fleet.shop.refuses.add("2")
    fleet.download("2")
    assert (fleet.answer(), fleet.shop.stage("2")) == ("1", "refused")


@pytest.mark.parametrize(("fits_alone", "served"), [(True, "2"), (False, "1")])
def test_a_version_that_lacks_memory_is_tried_once_without_the_old_one(fleet, fits_alone, served):
    fleet.fits = lambda: fits_alone and not fleet.shop.stage("1")
    fleet.download("2")
    fleet.run(UNLOADING_S + 5)
    assert fleet.answer() == served


@pytest.mark.parametrize(("memory_mib", "stage"), [(1000, ""), (2000, "ready")])
def test_two_versions_are_loaded_together_only_if_they_fit(memory_mib, stage):
    fleet = SlowShop(abilities=SiteResources(memory_bytes=memory_mib << 20))
    assert fleet.answer() == "1"
    fleet.is_loading_slow = True
    fleet.download("2")
    assert fleet.shop.stage("1") == stage


def test_no_request_crosses_a_metered_link_while_the_old_version_can_answer(fleet):
    view, router = view_of(fleet.shop.site), Router(Random(0))
    router.apply(replace(view, sites=tuple(replace(site, is_metered=True) for site in view.sites)), fleet.now)
    request = RoutingRequest(resolve(router.view, "m", None))
    assert (request.model.version, router.with_stand_in(request, fleet.now).model.version) == ("2", "1")
    assert explain(router.view, "m").chosen == "site-2"


def test_the_hours_for_transfers_follow_the_time_zone_of_the_site():
    hour = int(OFFSET_S // 3600) + 9  # in Tokyo
    hours = f"{(hour - 2) % 24:02}:00-{(hour + 2) % 24:02}:00"
    fleet = SlowShop(transfer_hours=hours, second_of_day=second_of_day, maintenance=MaintenanceWindows((), "UTC"))
    site = fleet.shop.site
    (download,) = (item for item in site.site_models.items.values() if item.needs_fetch)
    assert download.is_put_off
    fleet.feed(fleet.shop, Reconfigured(replace(site.settings, maintenance=MaintenanceWindows((), "Asia/Tokyo"))))
    fleet.run(1)
    assert not download.is_put_off
