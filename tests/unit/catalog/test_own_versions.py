"""Rollouts with ``better_on`` at three sites: each serves the version that has proved best there."""

from dataclasses import replace

import msgpack
import pytest

from agent.catalog.rollout import continued
from agent.daemon.models.rollout_status import AdminRollouts
from agent.site.gateway_view import view_of
from agent.site.site_events_and_effects import CollectRequested, Compared, ModelFailed
from agent.wire.catalog_documents import Rollout
from agent.wire.documents.kinds import BODIES
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Comparison
from tests.unit.site.models.test_rollouts import default
from tests.unit.site.sites_of_one_cluster import World, deployment, model, remembered

TERMS = Rollout("1", 1, observe_s=2.0, better_on="door")
RUNNING, BETTER, NOT_BETTER = Comparison.RUNNING, Comparison.BETTER, Comparison.NOT_BETTER


class Three:
    def __init__(self):
        self.world = World()
        self.nodes = self.world.fleet("DE", "DE", "DE")
        self.publish("1", None)
        self.publish("2")

    def publish(self, version, terms=TERMS):
        for node in self.nodes:
            node.site.held.add(model(version).manifest)
        assert not any(self.world.submit(self.nodes[0], model(version), replace(deployment(version), rollout=terms)))
        self.world.run(5)

    def find(self, *results):
        for node, result in zip(self.nodes, results, strict=False):
            self.world.feed(node, Compared("m", node.site.site_blobs.rollouts.parts["m"].id, result, "because"))
        self.world.run(15)

    def restart(self):
        self.world.down = {node.site.me for node in self.nodes}
        for at, node in enumerate(self.nodes):
            self.world.down.remove(node.site.me)
            self.nodes[at] = self.world.add(stored=remembered(node), again=node)
        self.world.run(10)

    def serving(self):
        return "".join(map(default, self.nodes))

    def stages(self):
        (row,) = AdminRollouts(self.nodes[0].site).rollouts("m")
        return [stage for _, stage in sorted((one["name"], one["stage"]) for wave in row["waves"] for one in wave)]


@pytest.fixture
def three():
    return Three()


def test_a_candidate_is_loaded_only_where_it_is_compared_and_is_offered_to_nobody(three):
    three.find(RUNNING)
    first = three.nodes[0].site
    assert [node.stage("2") for node in three.nodes] == ["ready", "", ""]
    assert [one.version for one in view_of(first).local if one.is_candidate] == ["2"]
    assert [one.key for one in first.swim.record.serving] == [model_key("m", "1")]
    assert (three.serving(), three.stages()) == ("111", ["comparing", "unable", "unable"])


@pytest.mark.parametrize("turn", range(3))
def test_sites_that_decline_or_still_compare_stop_nobody(three, turn):
    three.find(*([BETTER, NOT_BETTER, RUNNING] * 2)[turn:])
    assert three.serving() == "211211"[turn : turn + 3]
    assert three.stages() == (["ended", "declined", "comparing"] * 2)[turn : turn + 3]


def test_dead_sites_stop_nobody(three):
    three.world.down |= {node.site.me for node in three.nodes[1:]}
    for version in "345":
        three.publish(version)
        three.find(BETTER)
        assert three.serving()[0] == version


def test_a_site_keeps_its_version_through_later_candidates_restarts_and_garbage_collection(three):
    three.find(BETTER, BETTER, NOT_BETTER)
    for version in "34":
        three.publish(version)
        three.find(BETTER, NOT_BETTER, NOT_BETTER)
    for node in three.nodes:  # as a standing job forgets its old versions
        node.persisted = [one for one in node.persisted if one.row.get("name") != "m:2"]
    three.restart()
    for node in three.nodes:
        three.world.feed(node, CollectRequested(1))
    three.find(NOT_BETTER, BETTER, BETTER)  # a decision is final
    assert three.serving() == "421"
    assert [model("2").manifest in node.site.held for node in three.nodes] == [False, True, False]
    assert three.nodes[1].stage("2") == "ready"


def test_a_site_gives_up_its_version_when_an_admin_retires_it(three):
    three.find(BETTER)
    three.publish("3")
    three.world.submit(three.nodes[0], replace(model("2"), is_retired=True))
    three.world.run(5)
    assert three.serving() == "111"


def test_a_verdict_on_an_earlier_candidate_does_not_count(three):
    earlier = three.nodes[0].site.site_blobs.rollouts.parts["m"].id
    three.publish("3")
    three.world.feed(three.nodes[0], Compared("m", earlier, BETTER))
    three.world.run(10)
    assert three.serving() == "111"


def test_a_candidate_that_crashes_in_the_comparison_is_declined_there(three):
    three.find(RUNNING, RUNNING)
    three.world.feed(three.nodes[0], ModelFailed(model_key("m", "2"), "it crashed", is_crash=True))
    three.find(RUNNING, BETTER)
    assert (three.serving(), three.stages()[0], three.nodes[0].stage("2")) == ("121", "declined", "")


def test_a_failure_while_serving_takes_each_site_back_to_its_own_version(three):
    three.find(BETTER)
    three.publish("3", replace(TERMS, waves=(100.0,), observe_s=100.0))
    three.find(BETTER, BETTER, RUNNING)
    assert three.serving() == "331"
    three.world.feed(three.nodes[1], ModelFailed(model_key("m", "3"), "it crashed", is_crash=True))
    three.world.run(5)
    assert three.serving() == "211"
    assert three.nodes[2].site.site_blobs.rollouts.own.by_model["m"].comparison is NOT_BETTER, (
        "its samples are released"
    )


def test_a_site_that_passed_before_better_on_was_added_keeps_the_version(three):
    terms = replace(TERMS, waves=(10.0,), requests_min=5)
    three.publish("3", replace(terms, better_on=""))
    three.publish("3", terms)
    assert sorted(three.serving()) == ["1", "1", "3"]


def test_a_rollback_overrules_the_sites(three):
    three.find(BETTER)
    three.publish("1", replace(TERMS, previous=""))
    three.publish("3")
    assert three.serving() == "111"


def test_comparisons_start_from_the_version_that_all_had_when_better_on_was_added():
    present = replace(deployment("2"), rollout=Rollout("1", 7))
    assert not continued(replace(present, rollout=TERMS), present, "2", 8).rollout.previous


@pytest.mark.parametrize("is_paused", [False, True])
def test_older_sites_read_the_rollout_as_paused(is_paused):
    body = replace(deployment("2"), rollout=replace(TERMS, is_paused=is_paused))
    assert BODIES.unpack(BODIES.pack(body)) == body
    tag, fields = msgpack.unpackb(BODIES.pack(body))
    del fields[10][15:]  # the fields that they ignore
    assert BODIES.unpack(msgpack.packb([tag, fields])).rollout == replace(TERMS, better_on="", is_paused=True)
