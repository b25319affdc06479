"""An adapter is served where its base model is, and nowhere else."""

import cProfile
import pstats
from collections import Counter
from dataclasses import replace

import pytest

from agent.foundation.errors import Refused
from agent.logic.catalog.deployment_site_matching import SiteResources
from agent.logic.routing.view import View
from agent.logic.site.gateway_view import known_models, remote_site, view_of
from agent.logic.site.models.handovers import LINGER_S
from agent.logic.site.site_events_and_effects import (
    AdapterLoadTimes,
    BlobFailed,
    BlobStored,
    LoadMeasured,
    ModelOverridden,
    ModelReleased,
    Submitted,
    UnloadModel,
)
from agent.wire.catalog_documents import Rollout
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Stage
from tests.unit.logic.site.adapter_fleet import EVERYWHERE, WITH_ENGINE, WITHOUT_ADAPTERS, Fleet, adapter, base, base_at
from tests.unit.logic.site.sites_of_one_cluster import deployment, remembered


@pytest.fixture
def fleet():
    fleet = Fleet(WITH_ENGINE, WITH_ENGINE, WITH_ENGINE)
    fleet.publish(base(), base_at(1), adapter(), EVERYWHERE)
    return fleet


def reason(node, version="a1"):
    return node.site.site_models.items[model_key("tuned", version)].reason


def test_only_sites_with_the_base_fetch_an_adapter(fleet):
    first, second, _ = fleet.nodes
    assert fleet.stages("a1") == fleet.stages("b1") == ["ready", "", ""]
    assert [load.version.name for load in first.loaded] == ["base", "tuned"]
    assert not second.site.held
    assert second.site.versions.baseless == {model_key("tuned", "a1")}
    with pytest.raises(Refused, match="does not serve its base model base"):
        second.site.site_blobs.check_loadable("tuned", "")

    fleet.feed(second, ModelOverridden(1, "base", "", True, "the operator"))
    assert second.stage("a1") == "ready"
    fleet.feed(second, ModelOverridden(2, "base", "", False, "the operator"))
    unloaded = [effect.key for effect in second.others if isinstance(effect, UnloadModel)]
    assert unloaded == [model_key("tuned", "a1"), model_key("base", "b1")]


@pytest.mark.parametrize("numbers", [{"replicas": 1}, {"replicas": 1, "replicas_min": 0, "replicas_max": 1}])
def test_its_own_deployment_narrows_the_sites_but_has_no_replicas(fleet, numbers):
    fleet.publish(base_at(), replace(EVERYWHERE, sites=("site-1", "site-2"), **numbers), wait_s=15)
    assert fleet.stages("a1") == ["ready", "ready", ""]


def test_it_keeps_its_base_version_which_is_not_the_default(fleet):
    fleet.publish(base("b2"), base_at(1, 2, version="b2"))
    assert fleet.stages("a1") == fleet.stages("b1") == fleet.stages("b2") == ["ready", "ready", ""]
    versions = fleet.nodes[1].site.versions
    assert versions.defaults(versions.all_versions().values())["base"] == "b2"

    fleet.publish(replace(EVERYWHERE, is_active=False))
    assert fleet.stages("b1") == ["", "", ""]


def test_the_files_of_its_base_version_are_looked_after_while_no_site_serves_it(fleet):
    fleet.publish(base("b2"), base_at(1, version="b2", is_active=False))
    assert {version.version for version in fleet.nodes[0].site.versions.in_use().values()} == {"a1", "b1"}


def test_only_sites_with_the_base_are_expected_to_pass_its_file_on(fleet):
    fleet.publish(base_at(1, 3))
    first, _, third = fleet.nodes
    assert set(third.site.site_blobs.leads.of_model(adapter()).fetchers) == {first.site.me, third.site.me}


def test_it_does_not_keep_a_base_model_that_was_withdrawn(fleet):
    fleet.publish(base_at(1, is_active=False))
    assert not fleet.nodes[0].site.site_models.items


@pytest.mark.parametrize(
    ("changed", "why"), [(base(is_retired=True), "was removed"), (base(residency=("FR",)), "its residency is FR")]
)
def test_it_is_refused_if_its_base_version_must_go(fleet, changed, why):
    fleet.publish(base("b2"), base_at(1, version="b2"))
    fleet.publish(changed)
    assert (fleet.stages("a1")[0], fleet.stages("b1")[0]) == ("refused", "")
    assert why in reason(fleet.nodes[0])


def test_it_is_refused_as_long_as_its_base_is(fleet):
    second = fleet.nodes[1]
    second.refuses.add("b1")
    fleet.publish(base_at(1, 2))
    assert reason(second) == "its base base:b1 is refused here: it is broken"
    second.refuses.clear()
    fleet.feed(second, ModelReleased(model_key("base", "b1")))
    fleet.run(2)
    assert second.stage("a1") == "ready"


def test_a_fetch_that_fails_while_the_base_is_refused_is_repeated(fleet):
    second = fleet.nodes[1]
    second.refuses.add("b1")
    second.site.held.discard(adapter().manifest)  # its spare copy
    fleet.slow.add(adapter().manifest)
    fleet.publish(base_at(1, 2))
    for _ in range(10):  # from each site that it tries
        fleet.feed(second, BlobFailed(adapter().manifest, "the link is down"))
        fleet.run(1)
    fleet.slow.clear()
    second.refuses.clear()
    fleet.feed(second, ModelReleased(model_key("base", "b1")))
    fleet.run(5)
    assert second.stage("a1") == "ready"


def test_a_site_without_the_engine_or_without_adapters_fetches_nothing():
    fleet = Fleet(SiteResources(), WITHOUT_ADAPTERS)
    fleet.publish(base(), base_at(), adapter(), EVERYWHERE)
    assert fleet.stages("a1") == ["", "refused"]
    assert "adapters = 0" in reason(fleet.nodes[1])
    assert not any(adapter().manifest in node.site.held for node in fleet.nodes)


def test_a_move_of_the_base_ends_only_when_the_new_site_has_the_adapters(fleet):
    fleet.slow.add(adapter().manifest)
    fleet.publish(base_at(2), wait_s=LINGER_S)
    assert fleet.stages("b1") == ["ready", "ready", ""]
    assert fleet.stages("a1") == ["ready", "fetching", ""]
    fleet.feed(fleet.nodes[1], BlobStored(adapter().manifest))
    fleet.run(10)
    assert fleet.stages("a1") == fleet.stages("b1") == ["", "ready", ""]


def test_a_drain_waits_for_the_adapters():
    fleet = Fleet(WITH_ENGINE, WITH_ENGINE)
    fleet.publish(base(), base_at(replicas=1), adapter(), EVERYWHERE)
    old, new = sorted(fleet.nodes, key=lambda node: node.stage("a1") != "ready")
    fleet.slow.add(adapter().manifest)
    new.site.held.discard(adapter().manifest)  # its spare copy
    old.site.site_blobs.announce_drain(fleet.now, is_drained=True)
    fleet.run(10)
    assert new.stage("b1") == "ready"
    assert old.site.site_blobs.list_awaiting_successor() == ["tuned"]
    fleet.feed(new, BlobStored(adapter().manifest))
    fleet.run(10)
    assert not old.site.site_blobs.list_awaiting_successor()


ROLLOUT = replace(EVERYWHERE, version="a2", rollout=Rollout("a1", 1, (50.0,), observe_s=10.0))


def test_the_waves_of_a_rollout_have_only_the_sites_with_the_base():
    fleet = Fleet(*[WITH_ENGINE] * 5)
    fleet.publish(base(), base_at(2, 4), adapter(), EVERYWHERE)
    fleet.publish(adapter("a2"), ROLLOUT, wait_s=8)
    assert fleet.stages("a2").count("ready") == 1
    trying = next(node for node in fleet.nodes if node.stage("a2"))
    trying = fleet.add(stored=remembered(trying), again=trying, abilities=WITH_ENGINE)
    assert trying.site.site_blobs.rollouts.parts["tuned"].state.stage is Stage.TRYING
    fleet.run(40)
    assert fleet.stages("a2") == ["", "ready", "", "ready", ""]
    assert fleet.stages("a1") == [""] * 5
    assert sum(bool(node.site.swim.record.trials) for node in fleet.nodes) == 2


def test_a_broken_version_is_rolled_back(fleet):
    fleet.nodes[0].refuses.add("a2")
    fleet.publish(adapter("a2"), ROLLOUT)
    assert fleet.nodes[0].site.site_blobs.rollouts.parts["tuned"].state.stage is Stage.FAILED
    assert fleet.stages("a1") == ["ready", "", ""]


def test_a_rollout_tries_a_broken_base_version_only_once(fleet):
    first = fleet.nodes[0]
    first.refuses.add("b0")
    fleet.publish(base("b0"), adapter("a2", of="base:b0"), ROLLOUT, wait_s=20)
    assert [load.version.version for load in first.loaded].count("b0") == 1
    assert first.site.site_blobs.rollouts.parts["tuned"].state.stage is Stage.UNABLE
    assert first.stage("a1") == "ready"


def test_the_former_version_answers_until_the_new_one_is_here(fleet):
    fleet.slow.add(adapter("a2").manifest)
    fleet.publish(adapter("a2"), deployment("a2", "tuned"))
    assert (fleet.stages("a1")[0], fleet.stages("a2")[0]) == ("ready", "fetching")
    fleet.feed(fleet.nodes[0], BlobStored(adapter("a2").manifest))
    fleet.run(1)
    assert (fleet.stages("a1")[0], fleet.stages("a2")[0]) == ("", "ready")


def test_a_move_does_not_wait_for_an_adapter_that_the_new_site_has_unloaded(fleet):
    fleet.feed(fleet.nodes[1], ModelOverridden(1, "tuned", "", False, "the operator"))
    fleet.publish(base_at(2), wait_s=10)
    assert fleet.stages("b1") == ["", "ready", ""]


def test_requests_get_the_residency_of_both(fleet):
    fleet.publish(base(residency=("DE", "FR")), adapter(residency=("DE", "US")))
    assert [model.residency for model in known_models(fleet.nodes[2].site)] == [("DE", "FR"), ("DE",)]


def test_others_hear_the_times_of_the_base_and_nothing_of_adapters_that_come_and_go(fleet):
    first, second, _ = fleet.nodes
    names = [f"tuned{number}" for number in range(30)]
    fleet.publish(*(body for name in names for body in (adapter(name=name), deployment("a1", name))))
    keys = list(first.site.site_models.items)
    fleet.feed(first, LoadMeasured(0.0, dict.fromkeys(keys, 900_000), {}, dict.fromkeys(keys, (30, 7000))))
    fleet.run(15)
    tuned = next(model for model in known_models(second.site) if model.name == "tuned29")
    remote = remote_site(second.site, first.site.me)
    assert remote.times_of(tuned).answer_token_us == 7000
    assert remote.served(tuned.key).service_us < 1000

    serving = first.site.swim.record.inventory
    fleet.feed(first, AdapterLoadTimes(dict.fromkeys(keys[1:], 500_000)))
    fleet.run(15)
    assert first.site.swim.record.inventory == serving


def count_calls(adapters):
    """Count the calls with which a site takes the base of so many adapters, and later those for its view."""
    fleet = Fleet(WITH_ENGINE)
    (node,) = fleet.nodes
    node.refuses.add("broken")
    versions = [adapter("broken" if number % 2 else "a1", f"tuned{number}") for number in range(adapters)]
    for version in versions:
        fleet.submit(node, version, deployment(version.version, version.name))
    fleet.submit(node, base())
    submitted = Submitted(1, (fleet.keys.document(base_at()),))
    with cProfile.Profile() as first:
        effects = node.site.step(submitted, fleet.now)
        node.site.site_blobs.update_models(fleet.now)
    for effect in effects:
        fleet._carry_out(node, effect)
    fleet.run(5)
    assert Counter(item.stage for item in node.site.site_models.items.values())["refused"] == adapters // 2
    with cProfile.Profile() as later:
        node.site.site_blobs.update_models(fleet.now)
        View(view_of(node.site))
    return [pstats.Stats(profile).total_calls for profile in (first, later)]


def test_the_work_grows_only_in_proportion_to_the_adapters():
    assert all(many < 4.2 * few for few, many in zip(count_calls(50), count_calls(200), strict=True))
