"""A request's label is blamed only if no allowed site is meant to serve the model."""

import pytest

from agent.logic.routing.site_eligibility import RoutingRequest, resolve
from agent.logic.serving.error_responses import status_of
from agent.logic.site.site_events_and_effects import BlobStored, LeaveRequested, ModelFailed
from agent.wire.gateway_control_messages import model_key
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model
from tests.unit.logic.site.test_gateway_view_changes import Gateway


@pytest.mark.parametrize("outage", [LeaveRequested(), ModelFailed(model_key("m", "1"), "down", is_temporary=True)])
def test_an_outage_of_the_only_allowed_site_is_no_refusal(outage):
    world = World()
    german, french = world.fleet("DE", "FR")
    gateway = Gateway(german)

    def statuses():
        world.run(8)
        gateway.follow()
        requests = [RoutingRequest(resolve(gateway.state.view, "m", None), (label,)) for label in ("FR", "US")]
        return [status_of(gateway.state.router.no_site_error(request, is_worker_up=True)) for request in requests]

    world.feed(german, BlobStored(model().manifest))
    world.submit(german, model(), deployment())
    statuses()
    assert french.stage() == "ready"
    world.feed(french, outage)
    assert statuses() == [503, 403]
    world.submit(german, deployment(sites=("site-1",)))
    assert statuses() == [403, 403]
