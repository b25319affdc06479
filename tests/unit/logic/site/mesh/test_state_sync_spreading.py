"""Changes of the catalog and of load reach other sites without a new record."""

from dataclasses import replace

import pytest

from agent.logic.membership.events import SendGossip
from agent.logic.site.site_events_and_effects import LoadMeasured, SiteEffect
from agent.wire.gossip import GOSSIP, CatalogChange
from agent.wire.limits import PACKET_BYTES_MAX
from agent.wire.mesh_calls import SyncRequest
from tests.unit.logic.site.sites_of_one_cluster import Node, World, model

pytestmark = pytest.mark.slow


class Settled(World):
    """Twenty sites that know each other."""

    def __init__(self) -> None:
        super().__init__()
        self.loses_changes = False
        for _ in range(20):
            self.meet(self.add(), self.nodes[0])
        self.run(10.0)
        self.before = self.versions()
        for node in self.nodes:
            node.asked.clear()

    def _carry_out(self, node: Node, effect: SiteEffect) -> None:
        if isinstance(effect, SendGossip) and isinstance(effect.message, CatalogChange):
            assert len(GOSSIP.pack(effect.message)) + 37 <= PACKET_BYTES_MAX
            if self.loses_changes:
                return
        super()._carry_out(node, effect)

    def versions(self) -> list[int]:
        return [node.site.swim.record.sequence - node.site.swim.record.minor for node in self.nodes]

    def fetches(self) -> list[SyncRequest]:
        calls = [ask.message for node in self.nodes for ask in node.asked]
        return [call for call in calls if isinstance(call, SyncRequest) and call.skips_members]

    def sizes(self) -> set[int]:
        return {len(node.site.catalog) for node in self.nodes}


def test_a_small_document_reaches_all_in_gossip_packets() -> None:
    world = Settled()
    world.submit(world.nodes[3], model())
    assert world.sizes() == {1}
    world.run(20.0)
    assert world.fetches() == []
    assert world.versions() == world.before


def test_large_changes_are_fetched_once_by_each_site_in_one_call() -> None:
    world = Settled()
    world.submit(world.nodes[3], *(model(str(number)) for number in range(20)))
    world.run(3.0)
    assert world.sizes() == {20}
    assert len(world.fetches()) == len(world.nodes) - 1
    assert world.versions() == world.before


def test_probes_spread_a_change_whose_packets_are_all_lost() -> None:
    world = Settled()
    world.loses_changes = True
    for node in world.nodes:
        node.site.swim._syncs._periodic_at = world.now + 1000.0
    world.submit(world.nodes[3], model())
    world.run(20.0)
    assert world.sizes() == {1}


def test_a_forged_document_in_a_packet_is_neither_taken_nor_passed_on() -> None:
    world = Settled()
    liar, victim = world.nodes[:2]
    forged = replace(world.keys.document(model()), signature=bytes(64))
    change = CatalogChange(liar.site.swim.vitals, (forged,))
    world._carry_out(liar, SendGossip(victim.site.me, victim.where, change))
    world.run(5.0)
    assert world.sizes() == {0}


def test_load_and_its_end_are_heard_in_probes() -> None:
    world = Settled()
    busy, *others = world.nodes
    for load in (0.75, 0.0):
        world.feed(busy, LoadMeasured(load, {}))
        world.run(60.0)
        assert {other.site.swim.members()[busy.site.me].load for other in others} == {load}
    assert world.versions() == world.before
