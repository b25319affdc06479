"""Whole site machines take a model by demand, within each site's own rules."""

from dataclasses import replace

import pytest

from agent.logic.catalog.deployment_site_matching import SiteResources
from agent.logic.catalog.rollout_checks import RequestCounts
from agent.logic.site.gateway_view import known_models
from agent.logic.site.site_events_and_effects import (
    BlobStored,
    CallReceived,
    DrainRequested,
    LoadMeasured,
    LoadModel,
    MemoryMeasured,
    ModelFailed,
    ModelOverridden,
    SendReply,
    Throttled,
)
from agent.wire.capability_levels import Capability
from agent.wire.catalog_documents import Rollout
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Stage
from agent.wire.mesh_calls import Declined
from agent.wire.model_kinds import FOLDER_KINDS
from agent.wire.placement_messages import DemandCounted, ModelCounts, NoHostFound, ReplicaClaims
from tests.unit.logic.site.sites_of_one_cluster import World, deployment, model, remembered

ON_REQUEST = replace(deployment(), replicas=1, replicas_min=0, replicas_max=3, idle_s=10.0)
IN_WAVES = replace(ON_REQUEST, version="2", rollout=Rollout("1", 7, (50.0,), observe_s=15.0))


@pytest.fixture
def world():
    world = World()
    first, *_ = world.fleet("DE", "DE", "FR")
    for number in "12":
        world.feed(first, BlobStored(model(number).manifest))
    world.submit(first, model(), model("2"), ON_REQUEST)
    world.run(3)
    return world


def serving(world, version="1"):
    living = (node for node in world.nodes if node.site.me not in world.down)
    return {node.number for node in living if node.stage(version) == "ready"}


def wait_at(world, node, label=()):
    for _ in range(3):
        if not serving(world) | serving(world, "2") or label:
            world.feed(node, DemandCounted(0.0, (ModelCounts("m", label, is_awaited=True),)))
        world.run(1)


def keep_busy(world, nodes, seconds):
    for _ in range(seconds):
        for node in nodes:
            runs = 20 if node.site.site_models.items else 0
            world.feed(node, DemandCounted(1.0, (ModelCounts("m", own=20, runs=runs),)))
            counts = dict.fromkeys(node.site.site_models.items, RequestCounts(round(world.now)))
            world.feed(node, LoadMeasured(0.0, {}, counts))
        world.run(1)


def test_a_model_comes_for_a_request_and_goes_when_it_is_idle(world):
    assert not serving(world)
    wait_at(world, world.nodes[1])
    assert serving(world) == {2}
    world.run(14)
    assert not serving(world)


@pytest.mark.parametrize(
    "event", [Throttled(1, "too hot"), DrainRequested(is_draining=True), ModelOverridden(1, "m", "", False, "her")]
)
def test_a_site_that_may_take_no_copy_has_another_site_answer(world, event):
    node = world.nodes[1]
    world.feed(node, event)
    world.run(1)
    wait_at(world, node)
    keep_busy(world, [node], 6)
    assert serving(world) in ({1}, {3})


@pytest.mark.parametrize("index", range(3))
def test_the_only_copy_gets_a_successor_while_its_site_is_too_hot_to_answer_others(world, index):
    node = world.nodes[index]
    world.submit(node, replace(ON_REQUEST, replicas_max=1, idle_s=3600.0))
    wait_at(world, node)
    world.feed(node, Throttled(1, "too hot"))
    world.run(8)
    assert len(serving(world) - {node.number}) == 1
    world.feed(node, Throttled(0, ""))
    world.run(20)
    assert len(serving(world)) == 1


def test_a_model_stays_within_its_residency_however_busy_it_is_abroad(world):
    abroad = world.nodes[2]
    world.submit(abroad, model(residency=("DE",)))
    wait_at(world, abroad)
    keep_busy(world, [abroad], 6)
    assert serving(world) in ({1}, {2})
    assert not abroad.fetched
    assert known_models(abroad.site)[0].loads_in == ("DE",)


def test_a_load_pins_a_copy_and_a_load_after_an_unload_does_not(world):
    node = world.nodes[1]
    wait_at(world, node)
    world.feed(node, ModelOverridden(1, "m", "", True, "her"))
    world.run(15)
    assert serving(world) == {2}
    world.feed(node, ModelOverridden(2, "m", "", False, "her"))
    world.feed(node, ModelOverridden(3, "m", "", True, "her"))
    assert serving(world) == {2}
    world.run(15)
    assert not serving(world)


def test_a_refusal_does_not_say_who_has_unloaded_the_model(world):
    for number, node in enumerate(world.nodes):
        world.feed(node, ModelOverridden(number, "m", "", False, "application bolt"))
    world.run(8)
    wait_at(world, world.nodes[1])
    world.run(5)
    reasons = " ".join(effect.reason for effect in world.nodes[1].others if isinstance(effect, NoHostFound))
    assert "it was unloaded" in reasons
    assert "bolt" not in reasons


def test_a_check_loads_nothing_and_fails_at_a_site_without_peers_and_files(world):
    world.run(8)
    node = next((node for node in world.nodes if not node.site.held), world.nodes[0])
    node.site.held.clear()
    others = [other for other in world.nodes if other is not node]
    check = DemandCounted(0.0, (ModelCounts("m", is_checked=True),))
    world.feed(node, check)
    world.run(3)
    assert not serving(world)
    world.down.update(other.site.me for other in others)
    world.run(60)
    assert known_models(node.site)[0].is_unplaced
    world.feed(node, check)
    *_, refusal = (effect for effect in node.others if isinstance(effect, NoHostFound))
    assert refusal.is_final
    assert "no other site is in reach" in refusal.reason


def test_a_model_whose_requests_are_rarer_than_its_idle_time_is_not_taken(world):
    world.submit(world.nodes[0], replace(ON_REQUEST, replicas_min=1))
    world.run(8)
    node = next(node for node in world.nodes if node.number not in serving(world))
    for _ in range(12):
        world.feed(node, DemandCounted(1.0, (ModelCounts("m", own=3),)))
        world.run(12)
    assert not node.loaded


def test_a_copy_outlasts_a_restart(world):
    node = world.nodes[1]
    wait_at(world, node)
    world.add(stored=remembered(node), again=node)
    world.run(3)
    assert serving(world) == {2}


def test_the_minimum_is_restored_after_a_death(world):
    world.submit(world.nodes[0], replace(ON_REQUEST, replicas=2, replicas_min=2))
    world.run(20)
    before = serving(world)
    assert len(before) == 2
    world.down.add(world.nodes[max(before) - 1].site.me)
    world.run(15)
    assert serving(world) == {1, 2, 3} - {max(before)}


def test_fixed_copies_beyond_the_maximum_go_and_the_busy_one_stays(world):
    world.submit(world.nodes[0], deployment())
    world.run(2)
    world.submit(world.nodes[0], replace(ON_REQUEST, replicas_max=1, idle_s=3600.0))
    keep_busy(world, world.nodes[2:], 20)
    assert serving(world) == {3}
    assert len(world.nodes[2].loaded) == 1


def test_a_rollout_goes_through_the_copies_and_its_result_outlasts_them(world):
    first, second, third = world.nodes
    keep_busy(world, [first, second], 6)
    world.submit(first, IN_WAVES)
    keep_busy(world, [first, second], 12)
    assert serving(world, "2") in ({1}, {2})
    keep_busy(world, [first, second], 8)
    assert serving(world, "2") == {1, 2}
    world.run(30)
    assert not serving(world) | serving(world, "2")

    wait_at(world, third)
    assert [load.version.version for load in third.loaded] == ["2"]


def test_a_failed_rollout_is_not_repeated_by_the_next_copy(world):
    first, _, third = world.nodes
    first.refuses.add("2")
    world.submit(first, IN_WAVES)
    wait_at(world, first)
    assert first.site.site_blobs.rollouts.parts["m"].state.stage is Stage.FAILED
    world.run(16)
    wait_at(world, third)
    assert [load.version.version for load in third.loaded] == ["1"]


def test_a_copy_keeps_its_version_if_the_next_one_is_broken(world):
    node = world.nodes[1]
    node.refuses.add("2")
    wait_at(world, node)
    world.submit(node, replace(ON_REQUEST, version="2"))
    keep_busy(world, [node], 12)
    assert serving(world) == {2}


def test_a_model_that_was_measured_to_be_too_large_is_not_taken_again(world):
    node = world.nodes[2]
    wait_at(world, node, ("FR",))
    world.feed(node, MemoryMeasured({model_key("m", "1"): 2 << 30}))
    world.run(12)
    wait_at(world, node, ("FR",))
    assert not serving(world)
    refusal = next(effect for effect in reversed(node.others) if isinstance(effect, NoHostFound))
    assert "at site-3, it needs 2048.0 MiB" in refusal.reason


def test_one_copy_stays_while_an_older_site_is_alive(world, monkeypatch):
    monkeypatch.setattr("agent.logic.site.site.OWN_LEVEL", int(Capability.APPLICATIONS))
    older = world.add()
    world.meet(older, world.nodes[0])
    world.run(25)
    assert serving(world) in ({1}, {2}, {3})


def test_a_model_that_was_never_asked_for_outlasts_the_site_of_its_push(world):
    world.run(8)
    assert not serving(world)
    world.down.add(world.nodes[0].site.me)
    wait_at(world, world.nodes[2])
    assert serving(world) == {3}


def test_spare_files_stay_within_the_residency_and_within_the_disk(world):
    first, second, abroad = world.nodes
    versions = model(name="domestic", residency=("DE",)), replace(model(name="huge"), bytes=2 << 30)
    for version in versions:
        world.feed(first, BlobStored(version.manifest))
        world.submit(first, version, replace(ON_REQUEST, model=version.name))
    world.run(10)
    assert [version.manifest in second.site.held for version in versions] == [True, False]
    assert not any(version.manifest in abroad.site.held for version in versions)


def fail_requests(world, node):
    world.feed(node, LoadMeasured(0.0, {}, failing=frozenset({(node.site.me, model_key("m", "1"))})))


@pytest.mark.parametrize("index", range(3))
def test_a_failing_copy_gets_a_successor(world, index):
    node = world.nodes[index]
    world.submit(node, replace(ON_REQUEST, replicas_max=1, idle_s=3600.0))
    wait_at(world, node)
    fail_requests(world, node)
    world.run(10)
    assert len(serving(world) - {node.number}) == 1


@pytest.mark.parametrize("replicas_min", [0, 1])
def test_a_copy_at_a_site_that_forbids_the_next_version_gets_a_successor(world, monkeypatch, replicas_min):
    only_one = replace(ON_REQUEST, replicas_min=replicas_min, replicas_max=1, idle_s=3600.0)
    world.submit(world.nodes[1], only_one)
    wait_at(world, world.nodes[1])
    world.run(10)
    (holder,) = (node for node in world.nodes if node.number in serving(world))
    for node in world.nodes:
        refusal = "its code is not approved here" if node is holder else ""
        monkeypatch.setattr(
            node.site.site_models.permission,
            "refusal_of_model",
            lambda version, refusal=refusal: refusal if version.kind.needs_approval else "",
        )
    code = replace(model("3"), is_code=True)
    world.feed(holder, BlobStored(code.manifest))
    world.submit(holder, code, replace(only_one, version="3"))
    world.run(25)
    assert sum(node.stage("3") in ("held", "ready") for node in world.nodes if node is not holder) == 1


def test_a_model_that_fails_everywhere_does_not_spread_to_all_sites():
    world = World()
    first, *_ = world.fleet(*["DE"] * 5)
    world.feed(first, BlobStored(model().manifest))
    world.submit(first, model(), replace(ON_REQUEST, replicas_min=1, replicas_max=1, idle_s=3600.0))
    for _ in range(12):
        world.run(4)
        for node in world.nodes:
            fail_requests(world, node)
    assert len(serving(world)) == 3


def test_all_sites_know_that_a_model_fits_nowhere_until_a_smaller_version_comes(world):
    first = world.nodes[0]
    world.submit(first, replace(model(), bytes=2 << 30))
    world.run(8)
    assert all(known_models(node.site)[0].is_unplaced for node in world.nodes)
    world.submit(first, replace(ON_REQUEST, version="2"))
    world.run(14)
    assert not any(known.is_unplaced for node in world.nodes for known in known_models(node.site))


def test_a_broken_model_stays_unavailable_and_its_error_stays_at_the_site(world, monkeypatch):
    monkeypatch.setattr("agent.features.demand.logic.cache.BLOCKED_S", 5.0)
    node = world.nodes[1]
    node.refuses.add("1")
    world.submit(node, replace(ON_REQUEST, sites=("site-2",)))
    wait_at(world, node)
    world.run(30)
    assert not node.site.site_models.items
    assert known_models(world.nodes[0].site)[0].is_unplaced
    reasons = " ".join(effect.reason for effect in node.others if isinstance(effect, NoHostFound))
    assert "it cannot be loaded" in reasons
    assert "it is broken" not in reasons


def test_a_move_to_a_minimum_of_0_ends_with_the_new_version_at_the_new_site(world):
    world.submit(world.nodes[0], deployment(sites=("site-2",)))
    world.run(3)
    world.submit(world.nodes[0], replace(ON_REQUEST, version="2", sites=("site-3",), idle_s=3600.0))
    world.run(15)
    assert (serving(world), serving(world, "2")) == (set(), {3})


def test_requests_may_wait_for_the_default_version_while_a_rollout_fetches_the_next(world):
    node = world.nodes[1]
    world.submit(node, model("3"), replace(IN_WAVES, version="3"))
    world.feed(node, DemandCounted(0.0, (ModelCounts("m", is_awaited=True),)))
    assert all(known.loads_in for known in known_models(node.site) if known.is_default)


def test_the_version_before_a_broken_one_goes_when_it_is_idle_and_returns_for_a_request(world):
    node = world.nodes[1]
    node.refuses.add("2")
    wait_at(world, node)
    world.submit(node, replace(model("2"), published_ms=1), replace(ON_REQUEST, version="2", sites=("site-2",)))
    world.run(15)
    assert not node.site.site_models.items
    wait_at(world, node)
    assert serving(world) == {2}
    assert not any(isinstance(effect, NoHostFound) for effect in node.others)


@pytest.mark.parametrize("index", [0, 1])
def test_a_rollout_without_requests_neither_ends_nor_keeps_its_copy_and_goes_on_with_the_next(world, index):
    first = world.nodes[0]
    wait_at(world, first)
    world.submit(first, IN_WAVES)
    world.run(30)
    assert not serving(world) | serving(world, "2")

    node = world.nodes[index]
    wait_at(world, node)
    keep_busy(world, [node], 3)
    assert node.site.site_blobs.rollouts.parts["m"].state.stage is Stage.TRYING
    keep_busy(world, [node], 30)
    assert (serving(world), serving(world, "2")) == (set(), {node.number})


def test_a_new_version_with_a_narrower_residency_ends_the_copy_abroad_at_once(world):
    abroad = world.nodes[2]
    wait_at(world, abroad)
    world.submit(abroad, model("2", residency=("DE",)), replace(ON_REQUEST, version="2"))
    assert not serving(world)
    wait_at(world, abroad)
    assert serving(world, "2") in ({1}, {2})


def test_an_idle_minimum_copy_does_not_pass_a_version_for_all_later_ones(world):
    world.submit(world.nodes[0], replace(ON_REQUEST, replicas_min=1))
    world.run(8)
    (number,) = serving(world)
    world.submit(world.nodes[0], replace(IN_WAVES, replicas_min=1))
    world.run(40)
    assert world.nodes[number - 1].site.site_blobs.rollouts.parts["m"].why_held == "it has had no request yet"


def test_a_site_without_the_machine_declines_a_copy():
    world = World()
    world.machines = ()
    first, other = world.fleet("DE", "DE")
    world.feed(first, BlobStored(model().manifest))
    world.submit(first, model(), replace(ON_REQUEST, replicas_min=1))
    world.run(10)
    assert serving(world) == set()
    assert not any(known.follows_demand for known in known_models(first.site))
    effects = first.site.step(CallReceived(7, other.site.me, ReplicaClaims(())), world.now)
    assert effects == [SendReply(7, Declined("this site does not scale models with demand"))]


class GpuWorld(World):
    """The GPUs of the sites in ``full`` have no room."""

    full = ()

    def _carry_out(self, node, effect):
        if isinstance(effect, LoadModel) and node.number in self.full:
            self._queue.append((node, ModelFailed(effect.key, "it waits", is_temporary=True, lacks_room=True)))
        else:
            super()._carry_out(node, effect)


@pytest.mark.parametrize(("accelerators", "full", "expected"), [(1, (), {2}), (1, (2,), {1}), (0, (), set())])
def test_a_model_in_an_engine_needs_room_on_the_gpus_and_not_in_the_host(accelerators, full, expected):
    world = GpuWorld()
    world.full = full
    abilities = SiteResources(accelerators, engines=frozenset({"transformers"}))
    first, second = (world.add(abilities=abilities) for _ in range(2))
    world.meet(second, first)
    world.run(5)
    world.feed(first, BlobStored(model().manifest))
    world.submit(first, replace(model(), bytes=40 << 30).as_kind(FOLDER_KINDS["transformers"]), ON_REQUEST)
    world.run(3)
    wait_at(world, second)
    wait_at(world, second)
    assert serving(world) == expected
