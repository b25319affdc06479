"""Rollouts with ``better_on`` at three sites: each serves the version that has proved best there."""

from dataclasses import replace

import msgpack
import pytest

from agent.daemon.models.rollout_status import AdminRollouts
from agent.logic.catalog.own_versions import OwnVersion
from agent.logic.catalog.rollout import continued
from agent.logic.site.gateway_view import view_of
from agent.logic.site.site_events_and_effects import BackComparisonEnded, CollectRequested, Compared, ModelFailed
from agent.wire.catalog_documents import Rollout
from agent.wire.documents.kinds import BODIES
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Comparison
from agent.wire.messagepack_codec import pack, unpack
from tests.unit.logic.site.models.test_rollouts import default
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model, remembered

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

    def own(self):
        return self.nodes[0].site.site_blobs.rollouts.own.by_model["m"]

    def look_back(self, *, is_better=True):
        self.world.feed(self.nodes[0], BackComparisonEnded("m", self.own().switch.rollout, is_better))

    def loaded(self):
        """The first site's ready versions; those that answer no application are in brackets."""
        local = sorted(
            (known.version, known.is_candidate) for known in view_of(self.nodes[0].site).local if known.is_ready
        )
        return "".join(f"({version})" if is_candidate else version for version, is_candidate in local)

    def restart(self):
        self.world.down = {node.site.me for node in self.nodes}
        for at, node in enumerate(self.nodes):
            self.world.down.remove(node.site.me)
            self.nodes[at] = self.world.add(stored=remembered(node), again=node)
            self.nodes[at].persisted[:0] = node.persisted
        self.world.run(10)

    def serving(self):
        return "".join(map(default, self.nodes))

    def stages(self):
        (row,) = AdminRollouts(self.nodes[0].site).rollouts("m")
        return [stage for _, stage in sorted((site["name"], site["stage"]) for wave in row["waves"] for site in wave)]


@pytest.fixture
def three():
    return Three()


def test_a_candidate_is_loaded_only_where_it_is_compared_and_is_offered_to_nobody(three):
    three.find(RUNNING)
    first = three.nodes[0].site
    assert [node.stage("2") for node in three.nodes] == ["ready", "", ""]
    assert [local.version for local in view_of(first).local if local.is_candidate] == ["2"]
    assert [served.key for served in first.swim.record.serving] == [model_key("m", "1")]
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
        node.persisted = [write for write in node.persisted if write.row.get("name") != "m:2"]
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


def test_sites_that_know_no_metrics_find_no_data_set_and_pass_the_metric_on():
    body = replace(deployment("2"), rollout=replace(TERMS, metric="f1"))
    tag, fields = msgpack.unpackb(BODIES.pack(body))
    del fields[10][17:]  # the fields that they ignore
    assert fields[10][15] == "door by f1"
    assert BODIES.unpack(msgpack.packb([tag, fields])) == body


def test_an_entry_of_a_release_that_did_not_look_back_opens(three):
    three.find(BETTER)
    earlier = msgpack.packb(msgpack.unpackb(pack(three.own()))[:6])
    assert unpack(OwnVersion, earlier) == replace(three.own(), switch=None)


@pytest.mark.parametrize(("others", "serving"), [(BETTER, "122"), (NOT_BETTER, "111")])
def test_a_site_returns_alone_at_once_and_for_good(three, others, serving):
    three.find(BETTER, others, others)
    three.restart()
    assert three.loaded() == "(1)2"
    three.look_back()
    assert (three.serving(), three.loaded()) == (serving, "1")
    three.restart()
    three.find(BETTER)
    assert (three.serving(), three.stages()[0]) == (serving, "declined")
    three.publish("3")
    assert three.serving() == serving


def test_a_previous_version_that_the_catalog_has_forgotten_is_kept_for_the_return(three):
    for version in "34":
        three.find(BETTER)
        three.publish(version)
    for node in three.nodes:
        node.persisted = [write for write in node.persisted if write.row.get("name") != "m:2"]
    three.restart()
    three.world.feed(three.nodes[0], CollectRequested(1))
    three.look_back()
    assert (three.serving(), three.loaded()) == ("211", "2(4)")


@pytest.mark.parametrize(
    ("found", "before", "after"), [(RUNNING, "(1)2(3)", "1(3)"), (BETTER, "(1)23", "1(3)"), (NOT_BETTER, "(1)2", "1")]
)
def test_after_a_return_a_newer_candidate_has_to_beat_the_previous_version(three, found, before, after):
    three.find(BETTER)
    three.publish("3", replace(TERMS, observe_s=100.0))
    three.find(found)
    assert three.loaded() == before
    three.look_back()
    three.world.run(5)
    assert (three.serving(), three.loaded()) == ("111", after)


def test_a_verdict_on_an_earlier_switch_does_not_count(three):
    three.find(BETTER)
    earlier = three.own().switch.rollout
    three.publish("3")
    three.find(BETTER)
    three.world.feed(three.nodes[0], BackComparisonEnded("m", earlier, is_previous_better=True))
    assert three.loaded() == "(2)3"


def test_another_attempt_for_the_other_sites_does_not_end_the_look_back(three):
    three.find(BETTER)
    three.publish("2", replace(TERMS, attempt=2))
    three.look_back()
    three.world.run(5)
    assert (three.loaded(), three.stages()[0]) == ("1", "declined")


@pytest.mark.parametrize(
    "end",
    [
        lambda three: three.look_back(is_better=False),
        lambda three: three.world.submit(three.nodes[0], replace(model("2"), is_retired=True)),
        lambda three: three.world.feed(three.nodes[0], ModelFailed(model_key("m", "2"), "it crashed", is_crash=True)),
        lambda three: three.world.feed(three.nodes[0], ModelFailed(model_key("m", "2"), "it does not load")),
        lambda three: three.publish("3", replace(TERMS, better_on="")),
    ],
    ids=["not better", "retired", "crashed", "refused", "no better_on"],
)
def test_the_previous_version_is_unloaded_when_the_look_back_ends(three, end):
    three.find(BETTER)
    three.publish("3")
    three.find(BETTER)
    end(three)
    three.world.run(5)
    assert (three.loaded(), three.nodes[0].stage("2"), three.own().switch) == ("3", "", None)


def test_with_a_loss_budget_a_site_returns_to_its_first_version_after_several_switches(three):
    for version in "34":
        three.publish(version, replace(TERMS, loss_budget=0.5))
        three.find(BETTER)
    three.restart()
    assert three.loaded() == "(1)4"
    three.look_back()
    assert (three.serving(), three.loaded()) == ("111", "1")


def test_with_a_loss_budget_a_version_that_fails_elsewhere_does_not_change_the_first_one(three):
    for version in "34":
        three.publish(version, replace(TERMS, loss_budget=0.5))
        three.find(BETTER)
    three.find(BETTER, RUNNING)
    three.world.feed(three.nodes[1], Compared("m", three.own().rollout, BETTER, ""))
    three.world.run(1)
    three.world.feed(three.nodes[1], ModelFailed(model_key("m", "4"), "it crashed", is_crash=True))
    three.world.run(15)
    assert three.loaded() == "(1)3"
