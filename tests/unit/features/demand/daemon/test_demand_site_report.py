"""What a site's report on its demand shows, and what it derives from."""

from agent.drivers.system.clock import monotonic_s
from agent.features.demand.daemon.fleet_report import sum_regions
from agent.features.demand.daemon.site_report import list_demand_origins, list_unlabelled_origins
from agent.features.demand.logic.explanation import count_labels, explain
from agent.logic.training.origin_policy import Recipient
from agent.wire.answers.placement import LocatedDemand
from agent.wire.origin import UNKNOWN, Origin
from agent.wire.placement_messages import ModelCounts
from tests.simulation.placement_fleet import Fleet, core, model


def test_the_rate_of_requests_that_no_site_has_answered_stays_within_their_residency():
    machine = Fleet([core()], deck=model()).named["core"].machine
    machine.demand.count(ModelCounts("deck", ("NO",), own=3), 1.0, monotonic_s())
    origins = list_demand_origins(machine)
    assert Recipient("elsewhere", "NO").may_get(origins, "load")
    assert not Recipient("elsewhere", "DE").may_get(origins, "load")


def test_sources_data_sets_and_lost_labels_bind_the_whole_answer():
    binding = [Origin("source", residency=("NO",)), Origin("dataset", has_floor=True), UNKNOWN]
    assert list_unlabelled_origins([*binding, Origin("request", residency=("NO",))]) == binding


def test_a_partial_report_is_the_same_with_and_without_requests_of_other_labels():
    machine = Fleet([core()], deck=model(replicas_min=0), hold=model(replicas_min=0)).named["core"].machine
    machine.demand.count(ModelCounts("deck", own=2), 1.0, 1.0)

    def report():
        return [count_labels(machine, name, lambda label: not label, 1.0) for name in ("deck", "hold")]

    before = report()
    for name in ("deck", "hold"):
        machine.demand.count(ModelCounts(name, ("NO",), own=3, received=3, runs=3, runs_for_others=3), 1.0, 1.0)
    assert report() == before
    assert before[0].own_per_s == 2


def test_a_forwarded_request_counts_once_although_a_full_site_passes_it_on_and_the_traffic_moves():
    sites = [Fleet([core()], deck=model()).named["core"] for _ in range(2)]
    for second in range(1, 121):
        answering = sites[second > 100]
        for site in {sites[0], answering}:
            runs = 2 * (site is answering)
            site.machine.demand.count(ModelCounts("deck", received=2, runs=runs, runs_for_others=runs), 1.0, second)
    assert 1.9 < sum(explain(site.machine, site, "deck", 120.0).received_per_s for site in sites) < 2.1


def test_a_region_lacks_capacity_if_its_copy_may_not_answer_its_requests():
    row = LocatedDemand.read(
        {"site": "oslo", "region": "north", "copy": "", "requests_per_s": 1.0, "can_take": True, "is_shut_out": True}
    )
    (region,) = sum_regions([row], ["north"])
    assert region["shortage"].startswith("at oslo, replicas_max is reached")
