"""A rollout at six sites: which version each serves when, and rollbacks."""

from dataclasses import replace

import pytest

from agent.daemon.models.rollout_status import AdminRollouts
from agent.logic.catalog.rollout_checks import RequestCounts
from agent.logic.site.gateway_view import view_of
from agent.logic.site.site_events_and_effects import (
    AccuracyRequirement,
    DrainRequested,
    LoadMeasured,
    ModelFailed,
    ModelOverridden,
)
from agent.wire.catalog_documents import Deployment, Rollout
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Stage
from tests.unit.logic.site.sites_of_one_cluster import Node, World, deployment, model, remembered

TERMS = Rollout("1", 1, (10.0, 50.0), observe_s=20.0)
NEW = model_key("m", "2")


def plan_at(node: Node) -> tuple[tuple[str, ...], ...]:
    """The names of the sites in each wave, as this site reports them."""
    (rollout,) = AdminRollouts(node.site).rollouts("m")
    return tuple(tuple(site["name"] for site in wave) for wave in rollout["waves"])


class Six:
    """Six sites that serve version 1; the first wave of the new one is one site, the second two more."""

    def __init__(self) -> None:
        self.world = World()
        self.nodes = [self.world.add() for _ in range(6)]
        for node in self.nodes[1:]:
            self.world.meet(node, self.nodes[0])
        self.world.run(10)
        for node in self.nodes:
            node.site.held |= {model(version).manifest for version in ("1", "2")}
        self.submit(deployment("1"))
        self.world.run(10)
        assert self.answering("1") == 6

    def submit(self, wanted: Deployment) -> None:
        versions = model("1"), model("2")
        assert not any(self.world.submit(self.nodes[0], *versions, wanted))

    def begin(self, terms: Rollout = TERMS) -> None:
        self.submit(replace(deployment("2"), rollout=terms))

    def in_order(self) -> list[Node]:
        by_name = {node.site.identity.claims.name: node for node in self.nodes}
        return [by_name[name] for wave in plan_at(self.nodes[0]) for name in wave]

    def stages(self) -> list[str]:
        return [node.site.site_blobs.rollouts.parts["m"].state.stage.name for node in self.in_order()]

    def answering(self, version: str) -> int:
        return sum(default(node) == version for node in self.nodes)

    def measure(self, node: Node, counts: RequestCounts) -> None:
        self.world.feed(node, LoadMeasured(0.1, {}, {NEW: counts}))


def default(node: Node) -> str:
    return next(local.version for local in view_of(node.site).known if local.is_default)


def test_a_good_version_reaches_all_sites_wave_after_wave() -> None:
    six = Six()
    six.begin()
    six.world.run(5)
    first = six.in_order()[0]
    assert six.stages() == ["TRYING", *["WAITING"] * 5]
    assert (default(first), six.answering("1")) == ("2", 5)
    six.world.run(22)
    assert six.stages() == ["PASSED", "TRYING", "TRYING", *["WAITING"] * 3]
    six.world.run(22)
    assert six.stages() == [*["PASSED"] * 3, *["TRYING"] * 3]
    assert [node.stage("1") for node in six.nodes] == ["ready"] * 6, "the previous one is kept"
    six.world.run(25)
    assert six.stages() == ["ENDED"] * 6
    assert six.answering("2") == 6
    assert [node.stage("1") for node in six.nodes] == [""] * 6, "and let go in the end"


@pytest.mark.slow
def test_a_version_that_is_refused_goes_back_and_stays_away_from_the_others() -> None:
    six = Six()
    for node in six.nodes:
        node.refuses.add("2")
    six.begin()
    six.world.run(5)
    assert six.stages() == ["FAILED", *["STOPPED"] * 5]
    first, other, *_ = six.in_order()
    assert first.site.site_blobs.rollouts.rollback_reasons() == ["the rollout of m:2 was taken back: it is broken"]
    told = other.site.site_blobs.rollouts.parts["m"].state.reason
    assert told == (
        f"at {first.site.identity.claims.name} it cannot be served, or fails its smoke test or hold-out test"
    )
    assert six.answering("1") == 6
    assert sum(len(node.loaded) for node in six.nodes) == 7, "nobody else has tried it"
    assert any("rollout of m:2: this site is failed: it is broken" in note for note in first.noted)
    six.world.run(300)
    assert six.answering("1") == 6


def test_errors_in_the_second_wave_bring_everybody_back_within_seconds() -> None:
    six = Six()
    six.begin()
    six.world.run(30)
    second = six.in_order()[1]
    six.measure(second, RequestCounts())
    six.measure(second, RequestCounts(30, 3))
    six.world.run(4)
    assert sorted(set(six.stages())) == ["FAILED", "STOPPED"]
    assert six.answering("1") == 6
    assert [node.stage("2") for node in six.nodes] == [""] * 6
    assert second.site.site_blobs.rollouts.parts["m"].state.reason.startswith("3 of 30 requests")


def test_a_crash_of_the_model_worker_brings_everybody_back() -> None:
    six = Six()
    six.begin()
    six.world.run(5)
    first = six.in_order()[0]
    six.world.feed(first, ModelFailed(NEW, "it took the worker down", is_crash=True))
    six.world.run(4)
    assert six.stages() == ["FAILED", *["STOPPED"] * 5]
    assert six.answering("1") == 6


def test_a_pause_holds_the_next_wave_and_resuming_goes_on_without_beginning_anew() -> None:
    six = Six()
    six.begin()
    six.world.run(5)
    six.begin(replace(TERMS, is_paused=True))
    six.world.run(60)
    assert six.stages() == ["PASSED", *["WAITING"] * 5]
    six.begin()
    six.world.run(5)
    assert six.stages() == ["PASSED", "TRYING", "TRYING", *["WAITING"] * 3]


def test_a_site_that_restarts_alone_while_it_tries_a_version_keeps_it_and_observes_it_further() -> None:
    six = Six()
    six.begin()
    six.world.run(35)
    trying = six.in_order()[1]
    six.world.down |= {node.site.me for node in six.nodes if node is not trying}
    again = six.world.add(stored=remembered(trying), again=trying)
    six.world.run(5)
    assert default(again) == "2"
    assert again.site.site_blobs.rollouts.parts["m"].state.stage is Stage.TRYING


def test_an_older_version_without_waves_is_back_at_once() -> None:
    six = Six()
    six.begin()
    six.world.run(5)
    six.submit(deployment("1"))
    six.world.run(5)
    assert six.answering("1") == 6
    assert all("m" not in node.site.site_blobs.rollouts.parts for node in six.nodes)
    assert all(not node.site.swim.record.trials for node in six.nodes)


@pytest.mark.slow
def test_a_failure_is_remembered_by_all_through_a_restart_of_all() -> None:
    six = Six()
    six.begin()
    six.world.run(30)
    six.measure(six.in_order()[1], RequestCounts())
    six.measure(six.in_order()[1], RequestCounts(30, 30))
    six.world.run(5)
    stored = [(node, remembered(node)) for node in six.nodes]
    six.nodes = [six.world.add(stored=state, again=node) for node, state in stored]
    six.world.run(60)
    assert sorted(set(six.stages())) == ["FAILED", "STOPPED"]
    assert six.answering("1") == 6
    six.begin(replace(TERMS, attempt=2))
    six.world.run(100)
    assert six.stages() == ["ENDED"] * 6, "another attempt begins anew"


@pytest.mark.slow
def test_a_site_that_dies_in_its_wave_is_not_waited_for() -> None:
    six = Six()
    six.begin()
    six.world.run(30)
    dead = six.in_order()[2]
    assert dead.site.site_blobs.rollouts.parts["m"].state.stage is Stage.TRYING
    six.world.down.add(dead.site.me)
    six.world.run(100)
    living = [node for node in six.nodes if node is not dead]
    assert {default(node) for node in living} == {"2"}
    six.world.down.discard(dead.site.me)
    again = six.world.add(stored=remembered(dead), again=dead)
    six.nodes[six.nodes.index(dead)] = again
    six.world.run(60)
    assert default(again) == "2"


def test_a_first_wave_that_dies_keeps_everybody_where_they_are() -> None:
    six = Six()
    six.begin()
    six.world.run(10)
    six.begin(replace(TERMS, is_paused=True))
    six.world.run(20)
    assert six.stages()[0] == "PASSED"
    dead = six.in_order()[0]
    six.world.down.add(dead.site.me)
    six.world.run(20)
    living = [node for node in six.nodes if node is not dead]
    assert not any(six.world.submit(living[0], replace(deployment("2"), rollout=TERMS)))
    six.world.run(100)
    assert {default(node) for node in living} == {"1"}
    reasons = {node.site.site_blobs.rollouts.parts["m"].why_waiting for node in living}
    assert f"nobody of wave 1 is alive: {dead.site.identity.claims.name}" in reasons


def test_a_site_whose_operator_has_unloaded_the_version_takes_no_part() -> None:
    six = Six()
    for node in six.nodes[:5]:
        six.world.feed(node, ModelOverridden(900 + node.number, "m", "2", False, "me"))
    six.begin()
    six.world.run(60)
    parts = [node.site.site_blobs.rollouts.parts["m"].state.stage.name for node in six.nodes]
    assert parts == [*["UNABLE"] * 5, "ENDED"]
    assert [default(node) for node in six.nodes] == [*["1"] * 5, "2"]
    shown = six.in_order()
    assert shown[0] is six.nodes[5]
    assert len(shown) == 6, "the operator sees who takes no part"


def test_a_rollout_that_no_site_can_take_part_in_shows_its_sites() -> None:
    six = Six()
    for node in six.nodes:
        six.world.feed(node, ModelOverridden(900 + node.number, "m", "2", False, "me"))
    six.begin()
    six.world.run(20)
    assert six.stages() == ["UNABLE"] * 6


@pytest.mark.parametrize("replicas", [2])
def test_replicas_change_their_version_in_waves_too(replicas: int) -> None:
    six = Six()
    wanted = replace(deployment("2"), replicas=replicas, rollout=TERMS)
    six.submit(wanted)
    six.world.run(10)
    serving = [node for node in six.nodes if node.stage("2") == "ready"]
    assert len(serving) == 1, "the first wave of two"
    six.world.run(120)
    serving = [node for node in six.nodes if node.stage("2") == "ready"]
    assert len(serving) == replicas
    assert six.answering("2") == 6, "also where it is not served"


def test_a_replica_that_failed_remembers_it_when_it_is_not_chosen_any_more() -> None:
    six = Six()
    six.submit(replace(deployment("2"), replicas=1, rollout=TERMS))
    six.world.run(10)
    (first,) = (node for node in six.nodes if node.stage("2") == "ready")
    six.world.feed(first, ModelFailed(NEW, "it took the worker down", is_crash=True))
    six.world.run(2)
    six.world.feed(first, DrainRequested(True))
    six.world.run(20)
    assert first.site.site_blobs.rollouts.parts["m"].state.stage is Stage.FAILED
    assert six.answering("1") == 6
    others = [node for node in six.nodes if node is not first]
    assert all(node.stage("2") == "" for node in others), "nobody tries it in its place"


def test_every_site_knows_alike_who_is_first() -> None:
    six = Six()
    six.begin()
    six.world.run(3)
    (plan,) = {plan_at(node) for node in six.nodes}
    assert [len(wave) for wave in plan] == [1, 2, 3]
    assert {name for wave in plan for name in wave} == {node.site.identity.claims.name for node in six.nodes}


def test_a_failure_that_a_start_finds_in_the_peer_book_is_durable_at_once() -> None:
    six = Six()
    six.begin()
    six.world.run(5)
    first, late = six.in_order()[0], six.in_order()[5]
    stored = remembered(late)
    six.world.down.add(late.site.me)
    six.world.feed(first, ModelFailed(NEW, "it took the worker down", is_crash=True))
    six.world.run(5)
    told = first.site.state_sync.introduction(first.site.me)
    assert told is not None
    six.world.down.discard(late.site.me)
    again = six.world.add(stored=replace(stored, peers=(told,)), again=late)
    assert again.site.site_blobs.rollouts.parts["m"].state.stage is Stage.STOPPED
    assert any(put.table == "rollouts" for put in again.persisted)


def test_a_version_is_judged_by_what_its_rollout_says_and_the_previous_one_is_not() -> None:
    world = World()
    one = world.add()
    one.site.held |= {model(number).manifest for number in ("1", "2")}
    world.submit(one, model("1"), model("2"), deployment("1"))
    terms = replace(TERMS, accuracy_min=0.9, holdout="digits")
    world.submit(one, replace(deployment("2"), rollout=terms))
    world.run(5)
    judged = {load.version.version: load.judged for load in one.loaded}
    assert judged == {"1": None, "2": AccuracyRequirement("digits", 0.9)}


def test_a_rollout_takes_four_records_of_a_site() -> None:
    six, told = Six(), set()
    swim = six.nodes[0].site.swim
    six.begin()
    for _ in range(800):
        six.world.run(0.1)
        told.add((swim.record.trials, swim.record.serving))
    assert six.stages() == ["ENDED"] * 6
    assert len([entry for entry in told if entry[0]]) == 4


@pytest.mark.slow
def test_a_site_that_cannot_fetch_the_version_is_left_behind_named_and_follows_later() -> None:
    six = Six()
    six.begin(replace(TERMS, is_paused=True))
    six.world.run(3)
    slow = six.in_order()[1]
    slow.site.held.discard(model("2").manifest)
    slow.site.site_models._fetch, fetch = lambda _: None, slow.site.site_models._fetch
    six.begin(replace(TERMS, patience_s=30.0))
    six.world.run(200)
    assert six.stages() == ["ENDED", "TRYING", *["ENDED"] * 4]
    assert default(slow) == "1"
    (row,) = AdminRollouts(six.in_order()[0].site).rollouts("m")
    assert row["late"] == [slow.site.identity.claims.name]
    fetch(model("2"))
    six.world.run(25)
    assert six.stages() == ["ENDED"] * 6


def test_the_pass_of_a_drained_site_in_the_first_wave_lets_the_rollout_go_on() -> None:
    six = Six()
    six.begin()
    six.world.run(3)
    first = six.in_order()[0]
    six.world.feed(first, DrainRequested(True))
    six.world.run(75)
    assert six.answering("2") == 6
