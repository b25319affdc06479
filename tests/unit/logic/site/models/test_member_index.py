"""What a site keeps up to date one member at a time equals what a look at all members gives."""

from dataclasses import replace
from random import Random

import pytest

from agent.logic.catalog.deployment_site_matching import PlacementCandidate, chosen_among, place_of
from agent.logic.catalog.rollout import rollout_id
from agent.logic.membership.settings import Settings
from agent.logic.site.site_events_and_effects import CallReceived
from agent.wire.capability_levels import Capability
from agent.wire.catalog_documents import Rollout
from agent.wire.documents.stream import Stream
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import STATEMENTS, Endpoint, RolloutProgress, Served, Signed, SiteRecord, Stage
from agent.wire.mesh_calls import Introduction, Push
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model

REPLICAS = replace(deployment(name="r"), replicas=3)
WAVES = replace(deployment("2"), rollout=Rollout("1", 1, is_paused=True))


class Surrounded:
    """One site, and members that exist only as their records."""

    def __init__(self, members: int, **settings) -> None:
        self.world = World()
        self.node = self.world.add(**settings)
        self.site = self.node.site
        self.keys = [self.world.keys.site(f"shop-{number}") for number in range(members)]
        self._sequence = 1 << 32
        for number in range(members):
            self.change(number)
        self.site.held |= {model(version).manifest for version in "12"}
        self.world.submit(self.node, model(name="r"), REPLICAS, model("1"), model("2"), WAVES)

    def change(self, number: int, **fields: object) -> None:
        keys, self._sequence = self.keys[number], self._sequence + 1
        where = Endpoint(f"10.0.0.{number}", 7411, 7412)
        record = SiteRecord(keys.site, self._sequence, 1, 1 << 32, "alive", where, 0.0, 1.0, (), bytes(8))
        body = STATEMENTS.pack(replace(record, **fields))
        news = Introduction(keys.passport, Signed(body, keys.private.sign(body)))
        self.world.feed(self.node, CallReceived(0, keys.site, Push((news,), ())))


@pytest.mark.parametrize("seed", range(3))
def test_replicas_served_models_and_rollouts_follow_every_change(seed: int) -> None:
    around, rng = Surrounded(12), Random(seed)
    site, key = around.site, model_key("r", "1")
    blobs, members = site.site_blobs, site.swim.members()
    for _ in range(60):
        for _ in range(rng.randint(1, 3)):
            stage = rng.choice([Stage.TRYING, Stage.PASSED, Stage.UNABLE])
            around.change(
                rng.randrange(12),
                status=rng.choice(["alive", "alive", "draining", "left"]),
                capacity=rng.choice([1.0, 1.0, 5.0]),
                serving=rng.choice([(), (), (Served(key, 1),), (Served(key, 0, True),)]),
                trials=rng.choice([(), (RolloutProgress(rollout_id(WAVES), stage),)]),
            )
        everybody = [PlacementCandidate(site.me, place_of(site.identity.claims), 1.0, True)] + [
            PlacementCandidate(
                member.site,
                place_of(site.identities.get(member.site).claims),
                member.record.capacity,
                member.record.status == "alive",
                member.refused,
            )
            for member in members.values()
        ]
        expected = chosen_among(REPLICAS, model(name="r"), everybody, ())
        assert list(site.versions.placements()[1].holders) == expected
        alive = [member for member in members.values() if member.state == "alive"]
        assert set(blobs.index.ready) == {served for member in alive for served in member.ready}
        blobs.update_models(around.world.now)
        assert blobs.rollouts._known_peers["m"][1] == blobs.rollouts.peers(WAVES)


def test_a_record_that_changes_nothing_for_this_site_causes_no_placement_and_no_check() -> None:
    around = Surrounded(12)
    blobs, serving = around.site.site_blobs, (Served(model_key("r", "1"), 1),)
    around.change(0, serving=serving)
    blobs.update_models(around.world.now)
    around.change(1, serving=serving, load=0.5)
    assert blobs.wake_at() == float("inf")
    around.change(1, status="draining")
    assert blobs.wake_at() <= around.world.now + 1.0


@pytest.mark.parametrize(("source", "is_kept"), [("door", True), ("elsewhere", False)])
def test_a_metered_site_keeps_the_replica_that_its_stream_needs_when_all_others_are_upgraded(source, is_kept):
    around = Surrounded(3, swim_settings=replace(Settings.lan(), is_metered=True), sources=("door",))
    around.world.submit(around.node, Stream("stream", "people", source, "r"))
    for number in range(3):
        around.change(number, capacity=0.001)
    assert around.site.versions.placements(name="r")[0].model
    for number in range(3):
        around.change(number, capacity=0.001, level=int(Capability.SPARES_METERED))
    assert bool(around.site.versions.placements(name="r")[0].model) == is_kept


def test_metered_sites_get_replicas_last_once_no_member_is_older():
    around = Surrounded(4)
    new = {"level": int(Capability.SPARES_METERED)}
    strong_but_metered = {"is_metered": True, "capacity": 1000.0} | new

    def holders():
        return around.site.versions.placements()[1].holders

    around.change(0, **strong_but_metered)
    around.change(1, **new)
    around.change(2, **new)
    assert around.keys[0].site in holders()  # as the older member 3 expects
    around.change(3, **new)
    assert around.keys[0].site not in holders()
    around.change(1, status="draining", **new)
    around.change(2, status="draining", **new)
    assert holders()[2] == around.keys[0].site
