"""The site's view that the gateway receives."""

import pytest

from agent.gateway.core.shared_state import SiteState
from agent.logic.membership.coordinates import Coordinate
from agent.logic.membership.round_trip import RoundTrip
from agent.logic.site.gateway_view import RTT_MS_UNKNOWN, _rounded_rtt_ms, view_of
from agent.logic.site.site_events_and_effects import BlobStored, ModelReady
from agent.wire.gateway_control_messages import TO_GATEWAY, model_key
from agent.wire.gateway_settings import GatewayLimits
from tests.unit.logic.site import sites_of_one_cluster
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model
from tests.views import show


def test_the_view_names_models_and_sites_and_can_be_sent() -> None:
    world = World()
    one, other = world.add(), world.add("FR")
    world.meet(one, other)
    world.feed(one, BlobStored(model(residency=("DE", "FR")).manifest))
    world.submit(one, model(residency=("DE", "FR")), deployment(sites=("site-2",)))
    world.run(5)
    view = view_of(one.site)
    assert [(known.name, known.version, known.is_default) for known in view.known] == [("m", "1", True)]
    (remote,) = view.sites
    assert (remote.site, remote.jurisdiction) == (other.site.me, "FR")
    assert remote.served(view.known[0].key) is not None
    assert TO_GATEWAY.unpack(TO_GATEWAY.pack(view)) == view


def test_a_site_that_refused_a_model_is_no_candidate_for_it() -> None:
    world = World()
    one, other = world.add(), world.add()
    world.meet(one, other)
    other.refuses.add("1")
    world.feed(other, BlobStored(model().manifest))
    world.submit(one, model(), deployment(sites=("site-2",)))
    world.run(5)
    assert view_of(one.site).sites[0].served(model_key("m", "1")) is None
    local = view_of(other.site).local[0]
    assert (local.is_ready, local.reason) == (False, "it is broken")
    assert not local.is_about_to_be_ready


def test_a_restarted_gateway_lets_clients_wait_until_the_model_is_loaded(monkeypatch) -> None:
    world = World()
    one = world.add()
    state = SiteState(GatewayLimits(1 << 20, 30.0, 60.0, 3600.0))
    settled = []

    def ready(*given):
        show(state, view_of(one.site))  # the worker has been told to load it
        settled.append(state.is_settled)
        return ModelReady(*given)

    monkeypatch.setattr(sites_of_one_cluster, "ModelReady", ready)
    world.feed(one, BlobStored(model().manifest))
    world.submit(one, model(), deployment())
    world.run(5)
    show(state, view_of(one.site))
    assert [*settled, state.is_settled] == [False, True]


def test_a_member_that_was_never_measured_is_as_far_as_its_coordinate_says() -> None:
    world = World()
    one, other = world.add(), world.add()
    world.meet(one, other)
    world.run(1)
    peer = one.site.swim._roster.get(other.site.me)
    assert peer is not None
    peer.round_trip = RoundTrip()
    assert view_of(one.site).sites[0].rtt_ms == RTT_MS_UNKNOWN
    one.site.swim._locations._position.coordinate = Coordinate((0.0,) * 4, 0.001, 0.0, 0.1)
    peer.coordinate = Coordinate((0.03, 0.0, 0.0, 0.0), 0.002, 0.0, 0.1).pack()
    assert view_of(one.site).sites[0].rtt_ms == pytest.approx(33.0, rel=0.1)


def test_the_jitter_of_a_round_trip_changes_no_view() -> None:
    steady = {_rounded_rtt_ms(rtt_ms) for rtt_ms in (10.0, 10.3, 9.8)}
    assert len(steady) == 1
    for rtt_ms in (0.15, 0.4, 3.0, 250.0):
        assert _rounded_rtt_ms(rtt_ms) == pytest.approx(rtt_ms, rel=0.1)
    assert _rounded_rtt_ms(0.0) == _rounded_rtt_ms(0.1)
