"""What a site's report on its demand derives from."""

from types import SimpleNamespace

from agent.daemon.placement.site_report import list_demand_origins
from agent.drivers.system.clock import monotonic_s
from agent.training.origin_policy import Recipient
from agent.wire.placement_messages import ModelCounts
from tests.simulation.placement_fleet import Fleet, core, model


def test_the_rate_of_requests_that_no_site_has_answered_stays_within_their_residency():
    machine = Fleet([core()], deck=model()).named["core"].machine
    machine.demand.count(ModelCounts("deck", ("NO",), own=3), 1.0, monotonic_s())
    origins = list_demand_origins(SimpleNamespace(placement=SimpleNamespace(machine=machine)))
    assert Recipient("elsewhere", "NO").may_get(origins, "load")
    assert not Recipient("elsewhere", "DE").may_get(origins, "load")
