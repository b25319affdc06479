"""Requests for an adapter wake its base model and keep it, at a site that may serve both."""

from dataclasses import replace

import pytest

from agent.features.demand.gateway.demand_counts import DemandCounts
from agent.logic.routing.site_eligibility import RoutingRequest, resolve
from agent.logic.routing.view import View
from agent.logic.site.gateway_view import view_of
from agent.logic.site.site_events_and_effects import BlobStored
from agent.wire.placement_messages import DemandCounted, ModelCounts, NoHostFound
from tests.unit.logic.site.adapter_fleet import EVERYWHERE, WITH_ENGINE, WITHOUT_ADAPTERS, Fleet, adapter, base, base_at

ON_REQUEST = base_at(replicas=1, replicas_min=0, replicas_max=3, idle_s=10.0)


def fleet_of(*abilities, deployment=EVERYWHERE):
    fleet = Fleet(*abilities)
    fleet.publish(base(), ON_REQUEST, adapter(), deployment)
    return fleet


def wait_at(fleet, node, label=(), seconds=4):
    """Report a waiting request as the gateway does, and return the refusals."""
    for _ in range(seconds):
        if "ready" not in fleet.stages("a1") or label:
            fleet.feed(node, DemandCounted(0.0, (ModelCounts("tuned", label, is_awaited=True),)))
        fleet.run(1)
    return [effect for effect in node.others if isinstance(effect, NoHostFound)]


def test_requests_wake_the_base_and_keep_it_from_falling_idle():
    fleet = fleet_of(WITH_ENGINE, WITH_ENGINE)
    node = fleet.nodes[1]
    assert fleet.stages("b1") == ["", ""]
    tuned = resolve(View(view_of(node.site)), "tuned", None)
    assert (tuned.follows_demand, tuned.loads_in) == (True, ("DE",))
    wait_at(fleet, node)
    assert fleet.stages("a1") == ["", "ready"]

    counts = DemandCounts(View(view_of(node.site)), fleet.now)
    counts.post = lambda counted: fleet.feed(node, counted)
    for _ in range(20):
        counts.note_arrival(RoutingRequest(tuned))
        fleet.run(1)
        counts.report([tuned.key], fleet.now)
    assert fleet.stages("a1") == ["", "ready"]
    assert node.site.placement.machine.demand.worth("base", fleet.now).requests_per_s == pytest.approx(1.0, rel=0.3)
    fleet.run(14)
    assert fleet.stages("a1") == fleet.stages("b1") == ["", ""]


def test_the_base_wakes_where_the_adapter_is_deployed_also_if_it_has_a_copy_elsewhere():
    fleet = fleet_of(WITH_ENGINE, WITH_ENGINE, WITH_ENGINE, deployment=replace(EVERYWHERE, sites=("site-3",)))
    first = fleet.nodes[0]
    fleet.feed(first, DemandCounted(0.0, (ModelCounts("base", is_awaited=True),)))
    wait_at(fleet, first)
    assert fleet.stages("b1") == ["ready", "", "ready"]
    assert fleet.stages("a1") == ["", "", "ready"]


def test_it_does_not_wake_at_a_site_without_adapters():
    fleet = fleet_of(WITH_ENGINE, WITHOUT_ADAPTERS)
    wait_at(fleet, fleet.nodes[1])
    assert fleet.stages("b1") == ["ready", ""]


def test_a_request_whose_label_allows_no_site_hears_so_under_the_adapters_name():
    fleet = fleet_of(WITH_ENGINE, WITH_ENGINE)
    verdict, *_ = wait_at(fleet, fleet.nodes[0], ("FR",))
    assert (verdict.model, verdict.label, verdict.is_final) == ("tuned", ("FR",), True)
    assert fleet.stages("b1") == ["", ""]


def test_an_adapter_that_is_slow_to_come_or_broken_brings_no_further_copy():
    fleet = Fleet(WITH_ENGINE, WITH_ENGINE)
    first = fleet.nodes[0]
    fleet.slow.add(adapter().manifest)
    fleet.publish(base(), replace(ON_REQUEST, idle_s=60.0), adapter(), EVERYWHERE)
    assert not wait_at(fleet, first, seconds=10)
    first.refuses.add("a1")
    fleet.feed(first, BlobStored(adapter().manifest))
    verdict, *_ = wait_at(fleet, first, seconds=10)
    assert (verdict.reason, verdict.is_final) == ("it is refused (atoll status at site-1 says why)", True)
    assert fleet.stages("b1") == ["ready", ""]
