"""Hidden sites as aggregators and as holders of replicas."""

from dataclasses import replace

import pytest

from agent.foundation.ids import JobId
from agent.logic.election.candidate_order import Candidate, claim_order
from agent.logic.membership.events import LocalChanged
from agent.logic.site import site as site_module
from agent.logic.site.mesh.membership_discovery_and_sync import record_of
from agent.logic.site.site_events_and_effects import HomeRelaysChanged
from agent.wire.membership_records import Feature, InboundBlock
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model, remembered


def hub_and_shops(monkeypatch=None, *, homeless=0):
    """The last ``homeless`` of three shops have no home. With ``monkeypatch`` the hub is of an older release."""
    world = World()
    if monkeypatch is not None:
        monkeypatch.setattr(site_module, "Feature", type("Older", (), dict.fromkeys(Feature.__members__, 0)))
        monkeypatch.setattr(site_module, "BITS_FOR_OLDER_SITES", 0)
        monkeypatch.setattr(site_module, "OWN_LEVEL", 0)
    hub = world.add()
    if monkeypatch is not None:
        monkeypatch.undo()
    shops = [world.add() for _ in range(3)]
    for number, shop in enumerate(shops):
        world.meet(shop, hub)
        shop.site.swim.step(LocalChanged(closed=int(InboundBlock.MESH | InboundBlock.DATA)), world.now)
        world.feed(shop, HomeRelaysChanged((hub.site.me,) if number < 3 - homeless else ()))
    world.run(10)
    return world, hub, shops


def order(node, epoch, gone=None):
    weights = node.site.site_jobs._context.alive()
    return claim_order(JobId("j-1"), epoch, [Candidate(*pair) for pair in weights.items() if pair[0] != gone])


def test_hidden_sites_come_last_as_aggregators_and_first_when_the_hub_is_gone():
    _, hub, shops = hub_and_shops()
    successors = set()
    for epoch in range(50):
        assert order(shops[0], epoch) == order(hub, epoch)
        assert order(hub, epoch)[0] == hub.site.me
        # A claim waits for the sites before it only, so the first shop claims at once.
        successors.add(order(shops[0], epoch, gone=hub.site.me)[0])
    assert successors == {shop.site.me for shop in shops}


def test_a_hidden_site_may_aggregate_only_with_a_home():
    _, _, shops = hub_and_shops(homeless=1)
    assert [shop.site.site_jobs._context.can_aggregate() for shop in shops] == [True, True, False]


@pytest.mark.parametrize("is_mixed", [False, True])
def test_hidden_sites_with_homes_take_replicas_unless_an_older_site_lives(is_mixed, monkeypatch):
    world, hub, shops = hub_and_shops(monkeypatch if is_mixed else None, homeless=1)
    version = model()
    for node in world.nodes:
        node.site.held.add(version.manifest)
    assert world.submit(hub, version, replace(deployment(), replicas=4)) == ("", "")
    world.run(12)
    assert [shop.stage() == "ready" for shop in shops] == [not is_mixed, not is_mixed, False]
    if is_mixed:
        world.down.add(hub.site.me)
        world.run(20)
        assert [shop.stage() == "ready" for shop in shops] == [True, True, False]


def test_the_peer_book_says_who_is_hidden():
    _, hub, _ = hub_and_shops()
    assert [record_of(peer).homes for peer in remembered(hub).peers] == [(hub.site.me,)] * 3
